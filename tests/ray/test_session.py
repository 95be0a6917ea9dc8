"""How a command connects to Ray, and what it says if it cannot."""

from typing import Any

import pytest
import ray
from ray._private import ray_constants

import rayraft
from rayraft.ray import session


@pytest.fixture(autouse=True)
def _disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(session, "is_connected", lambda: False)
    monkeypatch.setattr(session, "_refuse_fallback", lambda: None)
    monkeypatch.setattr(ray, "shutdown", lambda: None)


@pytest.mark.parametrize(
    ("options", "uploads"), [({}, False), ({"starts_actors": True}, True), ({"runtime_env": {}}, True)]
)
def test_command_uploads_a_uv_project_only_for_nodes(
    options: dict[str, Any], uploads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[bool] = []
    monkeypatch.setattr(ray_constants, "RAY_ENABLE_UV_RUN_RUNTIME_ENV", True)
    monkeypatch.setattr(session, "init_ray", lambda **_: seen.append(ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV))
    with session.ray_session(local=False, **options):
        assert seen == [uploads]
    assert ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV


@pytest.mark.parametrize("error", [ConnectionError("why"), RuntimeError("why"), ValueError("why"), OSError("why")])
def test_only_a_connection_error_means_that_the_cluster_is_missing(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(**_: Any) -> None:
        raise error

    monkeypatch.setattr(session, "init_ray", fail)
    monkeypatch.setenv("UV_RUN_RECURSION_DEPTH", "1")
    is_missing, reason = isinstance(error, ConnectionError), "ray.init failed: why. Under `uv run`"
    with pytest.raises(session.NoRayCluster, match="ray start --head" if is_missing else reason):
        session.ray_session(local=False).__enter__()
    with pytest.raises(rayraft.NoSuchGroup, match="not connected" if is_missing else reason):
        session.connect_to_ray("kv")
