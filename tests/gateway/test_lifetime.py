"""A foreground gateway exits with its Ray node."""

import socket
import threading
from typing import Any

import pytest

from rayraft.errors import RayraftError
from rayraft.gateway.actor import raylet_address, wait_while_ray_runs


class ClosedAfter(threading.Event):
    def __init__(self, checks: int) -> None:
        self.checks = checks

    def wait(self, timeout: float | None = None) -> bool:
        self.checks -= 1
        return self.checks < 0


def test_the_gateway_runs_until_the_raylet_exits() -> None:
    with socket.create_server(("127.0.0.1", 0)) as raylet:
        address = raylet.getsockname()
        wait_while_ray_runs(address, ClosedAfter(3))
    with pytest.raises(RayraftError, match="Ray has stopped"):
        wait_while_ray_runs(address, ClosedAfter(3))


def test_a_slow_raylet_does_not_stop_the_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(*_: Any) -> None:
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", time_out)
    wait_while_ray_runs(("127.0.0.1", 1), closed := ClosedAfter(3))
    assert closed.checks == -1


@pytest.mark.cluster
def test_liveness_check_detects_a_running_raylet(ray_cluster: None) -> None:
    wait_while_ray_runs(raylet_address(), closed := ClosedAfter(3))
    assert closed.checks == -1
