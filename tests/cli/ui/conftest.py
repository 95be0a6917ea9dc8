from collections.abc import Iterator

import pytest

import rayraft
from rayraft.workflows.engine import runtime
from tests.coordination.support import Processes, solo


@pytest.fixture
def coord(monkeypatch: pytest.MonkeyPatch) -> Iterator[rayraft.Handle]:
    """A coordinator without Ray, whose runs get no workers."""
    monkeypatch.setattr(runtime.workflow_runtime.backend, "ensure_workers", lambda *_: "")
    monkeypatch.setattr(runtime.workflow_runtime.backend, "restore_workers", lambda _: None)
    with solo() as group:
        yield Processes(group, monkeypatch).new()[1]
