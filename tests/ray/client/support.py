"""A Ray Client server on loopback."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from rayraft.ray.operate.deadlines import poll


@contextlib.contextmanager
def client_server(address: str) -> Iterator[str]:
    """Run a Ray Client server for the cluster at ``address``, and yield its port."""
    pytest.importorskip("grpc")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "ray.util.client.server", "--address", address, "--host", "127.0.0.1"]
    with subprocess.Popen([*command, "--port", str(port), "--mode", "legacy"], stderr=subprocess.DEVNULL) as server:
        try:
            for _ in poll(120):
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
            yield str(port)
        finally:
            server.kill()
