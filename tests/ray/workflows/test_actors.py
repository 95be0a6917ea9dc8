"""The workflow actors' use of Ray's runtime context, without a cluster."""

from __future__ import annotations

import sys
import warnings
from types import SimpleNamespace

import pytest
import ray
from ray.runtime_context import RuntimeContext

from rayraft.ray.workflows.actors import was_restarted


@pytest.mark.parametrize("restarts", [0, 1])
def test_checking_whether_an_actor_was_restarted_emits_no_python_warning(
    monkeypatch: pytest.MonkeyPatch, restarts: int
) -> None:
    worker = SimpleNamespace(mode=ray.WORKER_MODE, actor_id=ray.ActorID(b"a" * ray.ActorID.size()))
    monkeypatch.setattr(ray, "get_runtime_context", lambda: RuntimeContext(worker))
    for module in ("ray.runtime_context", "ray._private.state", "ray.state"):  # it depends on Ray's version
        if module in sys.modules:
            monkeypatch.setattr(sys.modules[module], "actors", lambda *_, **__: {"NumRestarts": restarts}, False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert was_restarted() is bool(restarts)
    assert not caught
