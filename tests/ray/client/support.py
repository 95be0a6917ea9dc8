"""A Ray Client server on loopback, and the checks of large and slow queries that both transports must pass."""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import rayraft
from rayraft.lab.ports import reserve_port
from rayraft.machine.wire.large_results import MAX_INLINE_RESULT_BYTES
from rayraft.ray.admin.deadlines import poll
from tests.client.support import as_another_caller
from tests.support import HANG_TIMEOUT, until

MIB = 1 << 20


@contextlib.contextmanager
def client_server(address: str) -> Iterator[str]:
    """Run a Ray Client server for the cluster at ``address``, and yield its port."""
    pytest.importorskip("grpc")
    port = reserve_port()
    command = [sys.executable, "-m", "ray.util.client.server", "--address", address, "--host", "127.0.0.1"]
    with subprocess.Popen([*command, "--port", str(port), "--mode", "legacy"], stderr=subprocess.DEVNULL) as server:
        try:
            for _ in poll(120):
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
            yield str(port)
        finally:
            server.kill()


class Parts(rayraft.KeyValue):
    @rayraft.command
    def fill(self, mebibytes: int) -> None:
        self.put_many({f"part{number:03}": bytes([number]) * MIB for number in range(mebibytes)})

    @rayraft.query
    def count_when_open(self, gate: str) -> int:
        Path(f"{gate}.begun").touch()
        while not os.path.exists(gate):
            pass
        return self.count()


def check_large_and_slow_queries(store: rayraft.Handle, gate: Path) -> None:
    """``store`` hosts `Parts`. It is left as it was found."""
    others, parts = store.count(), MAX_INLINE_RESULT_BYTES // MIB + 1
    store.fill(parts)
    expected = [(f"part{number:03}", bytes([number]) * MIB) for number in range(parts)]
    assert store.scan("part") == expected
    assert store.options(read="follower").scan_range("part", "paru") == expected
    with rayraft.watch(store, "part") as watch:
        assert [watch.next(HANG_TIMEOUT)[1:3] for _ in expected] == expected

    slow = as_another_caller(store.count_when_open.remote, str(gate))  # no put awaits it
    until(Path(f"{gate}.begun").exists)
    store.put("part000", "written meanwhile")
    assert store.get("part000") == "written meanwhile"
    assert not slow.done()
    gate.touch()
    assert slow.result() == others + parts
    for key, _ in expected:
        store.delete(key)
