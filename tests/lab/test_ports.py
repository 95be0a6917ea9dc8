"""A reserved port stays free until its server binds it."""

import socket
import subprocess
import sys

import pytest

from rayraft.lab import ports
from rayraft.lab.ports import reserve_port


def test_a_server_can_bind_a_reserved_port_repeatedly() -> None:
    port = reserve_port()
    for _ in range(2):
        with socket.create_server(("127.0.0.1", port)) as server:
            assert server.getsockname()[1] == port


def test_a_reserved_port_is_not_returned_again_in_any_process(monkeypatch: pytest.MonkeyPatch) -> None:
    port = reserve_port()
    monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
    with pytest.raises(OSError, match=f"every port from {port} to {port} is in use"):
        reserve_port()
    code = f"from rayraft.lab import ports; ports.PORTS = {ports.PORTS}; ports.reserve_port()"
    assert "every port from" in subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stderr


def test_a_port_with_a_listening_server_is_not_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="every port from"):
            reserve_port()


def test_reserved_ports_lie_below_the_default_ephemeral_range() -> None:
    assert reserve_port() <= ports.PORTS[-1] < 32_768
