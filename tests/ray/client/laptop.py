"""Programs that use Ray Client, for test_ray_client.py. Usage: laptop.py SCENARIO ARGUMENT..."""

import asyncio
import contextlib
import gc
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import ray

import rayraft

SHORT, WAIT_TIMEOUT = 0.2, 60.0
SENT = 2000


class Network:
    """A TCP relay to a port on loopback. It stalls while ``online`` is clear."""

    def __init__(self, port: str) -> None:
        self.online = threading.Event()
        self.online.set()
        self._target, self._listener = ("127.0.0.1", int(port)), socket.create_server(("127.0.0.1", 0))
        self.address = f"ray://127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets = [self._listener]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                pair = self._listener.accept()[0], socket.create_connection(self._target)
                self._sockets += pair
                for ends in (pair, pair[::-1]):
                    ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.online.wait()
                target.sendall(data)

    def cut(self) -> None:
        """Close all connections, and accept no more."""
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


def outage(port: str) -> None:
    """The network stays down until every call has returned, so a call that blocks hangs the program."""
    network = Network(port)
    ray.init(network.address, log_to_driver=False)
    kv, spare, dropped = (rayraft.connect("remote-kv", timeout=WAIT_TIMEOUT) for _ in range(3))
    coord = rayraft.connect("remote-coord", timeout=WAIT_TIMEOUT)
    quick = kv.options(timeout=SHORT)
    held = rayraft.Lock(coord, "held").acquire(timeout=WAIT_TIMEOUT)
    assert held is not None
    while True:
        with contextlib.suppress(rayraft.LockLost):  # a stall can outlast the TTL before the grant arrives
            expiring = rayraft.Lock(coord, "expiring", ttl=2.0).acquire(timeout=WAIT_TIMEOUT)
            break
    assert expiring is not None
    for handle in (kv, spare, dropped):
        handle.put("a", 1)
    changes = rayraft.watch(kv, key="a")
    assert next(changes).value == 1

    def batch() -> None:
        with quick.batch() as commands:
            commands.increment("count")

    async def awaited() -> None:
        await quick.increment.remote("count")

    network.online.clear()
    sent = 0  # the other commands are withdrawn when they time out
    for call in (lambda: quick.increment("count"), batch, lambda: asyncio.run(awaited())):
        with pytest.raises(rayraft.CommandTimeout) as timeout:
            call()
        sent += not timeout.value.outcome_known
    with pytest.raises(rayraft.CommandTimeout):
        quick.get("a")
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(anext(changes), SHORT))
    results = [kv.increment.remote("count") for _ in range(100)]
    with pytest.raises(rayraft.CommandTimeout):
        rayraft.Lock(coord.options(timeout=SHORT), "other").acquire(timeout=SHORT)
    with pytest.raises(rayraft.NoQuorum, match="rayraft gateway"):
        rayraft.connect("remote-kv", timeout=SHORT)
    with pytest.raises(rayraft.NoQuorum, match="rayraft gateway"):
        kv.cluster.status(timeout=SHORT)
    assert expiring.lost.wait(WAIT_TIMEOUT)
    spare.close()
    del dropped
    gc.collect()

    network.online.set()
    counts = [result.result() for result in results]
    assert counts == list(range(sent + 1, sent + 101)), (sent, counts)
    assert kv.get("count") == sent + 100
    kv.put("a", 2)
    assert next(changes).value == 2
    assert not held.lost.is_set()

    network.online.clear()
    quick.increment.remote("at exit")


def lost(port: str, data_dir: str) -> None:
    network = Network(port)
    ray.init(network.address, log_to_driver=False)
    kv = rayraft.connect("remote-kv", timeout=WAIT_TIMEOUT)
    kv.put("a", 1)
    network.cut()
    for _ in ("lost", "closed"):
        for call in (
            lambda: kv.get("a"),
            kv.cluster.status,
            kv.cluster.shutdown,
            lambda: rayraft.connect("remote-kv"),
            lambda: rayraft.start(rayraft.KeyValue, name="remote-kv", nodes=1, data_dir=data_dir),
        ):
            with pytest.raises(rayraft.ClientClosed):
                call()
        with pytest.raises(rayraft.ClientClosed, match="rayraft gateway"):
            rayraft.connect("remote-kv")
        ray.shutdown()
    assert not ray.is_initialized()
    ray.init(f"ray://127.0.0.1:{port}", log_to_driver=False)
    assert rayraft.connect("remote-kv", timeout=WAIT_TIMEOUT).get("a") == 1


def multiple(port: str) -> None:
    first, second = (ray.init(f"ray://127.0.0.1:{port}", allow_multiple=True, log_to_driver=False) for _ in range(2))
    with first:
        one, one_coord = (rayraft.connect(name, timeout=WAIT_TIMEOUT) for name in ("remote-kv", "remote-coord"))
    with second:
        two, two_coord = (rayraft.connect(name, timeout=WAIT_TIMEOUT) for name in ("remote-kv", "remote-coord"))
        one.put("owner", 1)
        two.put("owner", 2)
        with pytest.raises(rayraft.ClientClosed, match="allow_multiple"):
            one_coord.cluster.supervision()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(one.get, "owner").result() == 2
    with pytest.raises(rayraft.ClientClosed, match="allow_multiple"):
        rayraft.connect("remote-kv")

    released = rayraft.Lock(one_coord, "first").acquire(timeout=WAIT_TIMEOUT)
    kept = rayraft.Lock(two_coord, "second").acquire(timeout=WAIT_TIMEOUT)
    assert released is not None
    assert kept is not None
    for _ in range(SENT):
        one.increment.remote("drained")
    first.disconnect()
    with pytest.raises(rayraft.ClientClosed):
        one.get("owner")
    assert two.get("owner") == 2
    assert (released.lost.is_set(), kept.lost.is_set()) == (True, False)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
