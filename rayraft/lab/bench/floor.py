"""The floors: what the steps of a commit cost on this machine without rayraft, by plain Ray calls and synced writes.

- The *call* goes from the driver to an actor and back.
- The *relay* goes from the driver to an actor, from there to another one, and back. Neither does any work.
- The *pipe* is a replicated write without consensus. An actor in the leader's place sends the payload to those in the
  followers' places, and writes it itself meanwhile. Each syncs it to a RocksDB of its own. The answer leaves when a
  majority has it. There is no order, term or log; nothing is decoded or applied.

rayraft's own connections are faster than Ray's remote calls, so it may beat a floor.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import ray
from rocksdict import Options, Rdict, WriteOptions

from rayraft.lab.bench.figures import Latency
from rayraft.lab.bench.stats import clock
from rayraft.machine.calls import encode_call
from rayraft.raft.quorum import majority
from rayraft.ray.process.priority import NICENESS, set_niceness
from rayraft.ray.wire import join, split
from rayraft.storage.rocks_open import options

WARM_UP = 20  # calls of each kind before any is measured
# Explanations, printed below the tables that use the words.
FLOOR = "floor: what the same steps take without rayraft, by plain Ray calls and synced writes"
CALL = "call: a Ray call from the driver to an actor and back; the actor does no work"
RELAY = "relay: a Ray call from the driver to an actor, on to another one, and back; the actors do no work"
PIPE = "pipe: the Ray calls of a replicated write, with a synced RocksDB write on each node, but without Raft"


class NodeLike:
    """An actor whose process has the priority of a node's."""

    def __init__(self) -> None:
        set_niceness(NICENESS)


class End(NodeLike):
    """Stands for a follower: it only answers."""

    def echo(self, _: bytes) -> bytes:
        return b""

    def answer(self, size: int) -> bytes:
        return bytes(size)


class Middle(NodeLike):
    """Stands for the leader: it calls another actor and passes its answer on."""

    def __init__(self, end: Any) -> None:
        super().__init__()
        self._end = end

    def forward(self, payload: bytes) -> bytes:
        answer: bytes = ray.get(self._end.echo.remote(payload))
        return answer


@contextlib.contextmanager
def _ending(*actors: Any) -> Iterator[None]:
    try:
        yield
    finally:
        for actor in actors:
            ray.kill(actor)


@contextlib.contextmanager
def relay() -> Iterator[Callable[[bytes], Any]]:
    """Give a function that sends a payload from the driver to an actor, on to another one, and waits for the answer."""
    end = _plain(End).remote()
    middle = _plain(Middle).remote(end)
    with _ending(middle, end):
        yield lambda payload: ray.get(middle.forward.remote(payload))


@contextlib.contextmanager
def call() -> Iterator[Callable[[bytes], Any]]:
    """Give a function that sends a payload from the driver to an actor and waits for the answer."""
    end = _plain(End).remote()
    with _ending(end):
        yield lambda payload: ray.get(end.echo.remote(payload))


@contextlib.contextmanager
def answers(in_flight: int) -> Iterator[Callable[[int, float], float]]:
    """Give a function that measures calls of an actor with answers of a given size: the floor of large queries."""
    end = _actor(End, in_flight)
    with _ending(end):
        ray.get(end.echo.remote(b""))  # until it runs
        yield lambda size, seconds: flow(lambda: end.answer.remote(size), ray.get, in_flight, seconds)


@contextlib.contextmanager
def synced_writer(directory: Path) -> Iterator[Callable[[bytes], None]]:
    """Give a function that writes a value to a RocksDB of its own and returns when it is on the disk."""
    db = Rdict(str(directory / "floor"), Options(raw_mode=True))
    durable = WriteOptions()
    durable.sync = True
    count = iter(range(1 << 62))
    try:
        yield lambda value: db.put(next(count).to_bytes(8, "big"), value, write_opt=durable)
    finally:
        db.close()


# --- the pipe ---------------------------------------------------------------------------------------------------------


class Store(NodeLike):
    """Stands for a follower in the pipe: the payload is on its disk when it answers.

    The database has the settings of a node's.
    """

    def __init__(self, directory: str, fsync: bool = True, threads: int = 1) -> None:
        super().__init__()
        self._fsync = fsync
        self._threads, self._free = threads, threading.Semaphore(threads)
        os.makedirs(directory, exist_ok=True)
        self._db = Rdict(os.path.join(directory, "rocksdb"), options(create=True))
        self._count = 0

    def store(self, *parts: bytes) -> bytes:
        self._count += 1  # threads may get the same number: one payload then replaces the other, which costs the same
        with self._free:
            self._db.put(self._count.to_bytes(8, "big"), join(parts))
            if self._fsync:
                self._db.flush_wal(True)  # like a node: this releases the interpreter lock
        return b""

    def close(self) -> None:
        for _ in range(self._threads):  # wait for followers beyond the majority: a database in use cannot be closed
            self._free.acquire()
        self._db.close()


class Front(Store):
    """Stands for the leader in the pipe."""

    def __init__(self, directory: str, fsync: bool, threads: int, followers: list[Any]) -> None:
        super().__init__(directory, fsync, threads)
        self._followers = followers

    def submit(self, *parts: bytes) -> bytes:
        others = [follower.store.remote(*parts) for follower in self._followers]
        self.store(*parts)
        needed = majority(len(others) + 1) - 1
        if needed:
            ray.wait(others, num_returns=needed)
        return b""


class Pipe:
    def __init__(self, front: Any) -> None:
        self._front = front

    def __call__(self, payload: bytes) -> None:
        ray.get(self._front.submit.remote(*split(payload)))

    def flow(self, payload: int, in_flight: int, seconds: float) -> float:
        """Return how many calls a second it carries."""
        parts = split(os.urandom(payload))
        return flow(lambda: self._front.submit.remote(*parts), ray.get, in_flight, seconds)


@contextlib.contextmanager
def pipe(directory: Path, nodes: int = 3, threads: int = 8, *, fsync: bool = True) -> Iterator[Pipe]:
    """Start actors in the place of nodes. Each takes ``threads`` calls at once, as many as the bench has under way."""
    threads = max(1, threads)
    stores = [_actor(Store, threads, str(directory / f"pipe-{node}"), fsync, threads) for node in range(2, nodes + 1)]
    front = _actor(Front, threads, str(directory / "pipe-1"), fsync, threads, stores)
    with _ending(front, *stores):
        try:
            yield Pipe(front)
        finally:
            with contextlib.suppress(ray.exceptions.RayError):
                ray.get([actor.close.remote() for actor in (front, *stores)])  # before the directory is removed


def _plain(kind: type) -> Any:
    """Return an actor class whose actors Ray spreads over the machines, as the nodes of a group are."""
    return ray.remote(num_cpus=0, scheduling_strategy="SPREAD")(kind)


def _actor(kind: type, threads: int, *arguments: Any) -> Any:
    return _plain(kind).options(max_concurrency=max(1, threads)).remote(*arguments)


def put_bytes(value_size: int, key: str) -> int:
    """Return the size of one encoded put, as a client sends it."""
    return len(encode_call("put", (key, bytes(value_size)), {}))


# --- measuring --------------------------------------------------------------------------------------------------------


def flow(send: Callable[[], Any], take: Callable[[Any], Any], in_flight: int, seconds: float) -> float:
    """Keep calls under way for some seconds, and return how many a second were answered.

    ``take`` gets what ``send`` has returned, in the order of the calls, and waits for the answer.
    """
    flight, count, begin = deque[Any](), 0, clock()
    while (goes_on := clock() - begin < seconds) or flight:
        if goes_on and len(flight) < in_flight:
            flight.append(send())
        else:
            take(flight.popleft())
            count += 1
    return count / (clock() - begin)


def interleave(
    calls: Sequence[Callable[[], Any]], *, blocks: int, per_block: int, on_block: Callable[[int], None]
) -> list[Latency]:
    """Measure the latency of each call. They take turns in blocks, so that the machine's noise affects all alike."""
    found: list[list[float]] = [[] for _ in calls]
    for call in calls:  # actors that are still starting would slow down the first measurements
        for _ in range(WARM_UP):
            call()
    for block in range(blocks):
        for call, latencies in zip(calls, found, strict=True):
            call()  # not measured: the first of a block finds cold caches
            for _ in range(per_block):
                begin = clock()
                call()
                latencies.append(clock() - begin)
        on_block((block + 1) * per_block * len(calls))
    return [Latency.of(latencies) for latencies in found]
