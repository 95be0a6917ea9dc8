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
import itertools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import ray
from rocksdict import Options, Rdict, WriteOptions

from rayraft.lab.bench.loops import flow
from rayraft.raft.quorum import majority
from rayraft.ray.process.priority import NICENESS, set_niceness
from rayraft.ray.wire import join, split
from rayraft.storage.rocks_open import options

# Explanations, printed below the tables that use the words.
FLOOR = "floor: what the same steps take without rayraft, by plain Ray calls and synced writes"
CALL = "call: a Ray call from the driver to an actor and back; the actor does no work"
RELAY = "relay: a Ray call from the driver to an actor, on to another one, and back; the actors do no work"
PIPE = "pipe: the Ray calls of a replicated write, with a synced RocksDB write on each node, but without Raft"


@contextlib.contextmanager
def _actor(cls: type, *arguments: Any, threads: int = 1) -> Iterator[Any]:
    """Start an actor. Ray spreads them over the machines, as the nodes of a group are."""
    actor = ray.remote(num_cpus=0, scheduling_strategy="SPREAD", max_concurrency=threads)(cls).remote(*arguments)
    try:
        yield actor
    finally:
        ray.kill(actor)


class Echo:
    """Stands for a node, with its priority: it only answers, or passes a call on to its follower."""

    def __init__(self, follower: Any = None) -> None:
        set_niceness(NICENESS)
        self._follower = follower

    def echo(self, _: bytes) -> bytes:
        return b""

    def answer(self, size: int) -> bytes:
        return bytes(size)

    def forward(self, payload: bytes) -> Any:
        return ray.get(self._follower.echo.remote(payload))


@contextlib.contextmanager
def relay() -> Iterator[Callable[[bytes], Any]]:
    """Give a function that sends a payload from the driver to an actor, on to another one, and waits for the answer."""
    with _actor(Echo) as follower, _actor(Echo, follower) as leader:
        yield lambda payload: ray.get(leader.forward.remote(payload))


@contextlib.contextmanager
def call() -> Iterator[Callable[[bytes], Any]]:
    """Give a function that sends a payload from the driver to an actor and waits for the answer."""
    with _actor(Echo) as actor:
        yield lambda payload: ray.get(actor.echo.remote(payload))


def answers(size: int, in_flight: int, seconds: float) -> float:
    """Return how many calls a second an actor answers with ``size`` bytes: the floor of large queries."""
    with _actor(Echo, threads=in_flight) as actor:
        ray.get(actor.echo.remote(b""))  # until it runs
        return flow(lambda: actor.answer.remote(size), ray.get, in_flight, seconds)


@contextlib.contextmanager
def synced_writer(directory: Path) -> Iterator[Callable[[bytes], None]]:
    """Give a function that writes a value to a RocksDB of its own and returns when it is on the disk."""
    db = Rdict(str(directory / "floor"), Options(raw_mode=True))
    durable = WriteOptions()
    durable.sync = True
    count = itertools.count()
    try:
        yield lambda value: db.put(next(count).to_bytes(8, "big"), value, write_opt=durable)
    finally:
        db.close()


# --- the pipe ---------------------------------------------------------------------------------------------------------


class Store:
    """Stands for a node in the pipe, with its priority and the settings of its database. The leader has followers."""

    def __init__(self, directory: str, fsync: bool = True, threads: int = 1, followers: Sequence[Any] = ()) -> None:
        set_niceness(NICENESS)
        self._fsync, self._followers = fsync, followers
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

    def submit(self, *parts: bytes) -> bytes:
        others = [follower.store.remote(*parts) for follower in self._followers]
        self.store(*parts)
        needed = majority(len(others) + 1) - 1
        if needed:
            ray.wait(others, num_returns=needed)
        return b""

    def close(self) -> None:
        for _ in range(self._threads):  # wait for followers beyond the majority: a database in use cannot be closed
            self._free.acquire()
        self._db.close()


class Pipe(NamedTuple):
    leader: Any

    def put(self, payload: bytes) -> None:
        ray.get(self.leader.submit.remote(*split(payload)))

    def flow(self, size: int, in_flight: int, seconds: float) -> float:
        """Return how many calls of this size it carries a second."""
        parts = split(os.urandom(size))
        return flow(lambda: self.leader.submit.remote(*parts), ray.get, in_flight, seconds)


@contextlib.contextmanager
def pipe(directory: Path, nodes: int, threads: int, *, fsync: bool = True) -> Iterator[Pipe]:
    """Start actors in the place of nodes. Each takes ``threads`` calls at once, as many as the bench has under way."""
    with contextlib.ExitStack() as stack:

        def start(node: int, *followers: Any) -> Any:
            arguments = (str(directory / f"pipe-{node}"), fsync, threads, followers)
            return stack.enter_context(_actor(Store, *arguments, threads=threads))

        followers = [start(node) for node in range(2, nodes + 1)]
        leader = start(1, *followers)
        try:
            yield Pipe(leader)
        finally:
            with contextlib.suppress(ray.exceptions.RayError):
                ray.get([actor.close.remote() for actor in (leader, *followers)])  # before the directory is removed
