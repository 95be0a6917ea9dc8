"""Baselines: the cost of a commit's I/O on this machine without rayraft, using Ray calls and synced writes.

- A *call* is a round trip from the driver to an actor.
- A *relay* goes from the driver to an actor, on to a second actor, and back. Neither actor does any work.
- A *replicated write* has no consensus. A leader actor sends the payload to follower actors and writes it concurrently.
  Each actor syncs it to its own RocksDB, and the leader replies once a majority has it. There is no ordering, term or
  log, and nothing is decoded or applied.

rayraft's links are faster than Ray remote calls, so rayraft can beat a baseline.
"""

import contextlib
import itertools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import ray
from rocksdict import Options, Rdict, WriteOptions

from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.load.loops import pipelined_throughput
from rayraft.raft.quorum import majority
from rayraft.ray.process.priority import NICENESS, set_niceness
from rayraft.ray.wire import join, split
from rayraft.storage.log.rocks_open import options

# Definitions printed below the tables that use these terms.
BASELINE_FOOTNOTE = "baseline: the same I/O without rayraft, using plain Ray calls and synced writes"
CALL_BASELINE_FOOTNOTE = "call: a Ray round trip from the driver to a no-op actor"
RELAY_BASELINE_FOOTNOTE = "relay: a Ray round trip from the driver through one no-op actor to a second"
REPLICATED_WRITE_FOOTNOTE = (
    "replicated write: Ray calls to each node and a synced RocksDB write there, but without Raft"
)


def start_baseline_actor(cls: type, *arguments: Any, threads: int = 1) -> contextlib.AbstractContextManager[Any]:
    """Start an actor. Ray spreads these actors across machines, like the nodes of a group."""
    return temporary_actor(cls, *arguments, scheduling_strategy="SPREAD", max_concurrency=threads)


class EchoActor:
    """A Ray actor that does no work: it replies at once or forwards the call. It runs at a node's CPU priority."""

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
def relay_baseline() -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that sends a payload through one actor to a second and waits for the reply."""
    with start_baseline_actor(EchoActor) as follower, start_baseline_actor(EchoActor, follower) as leader:
        yield lambda payload: ray.get(leader.forward.remote(payload))


@contextlib.contextmanager
def actor_call_baseline() -> Iterator[Callable[[bytes], Any]]:
    """Yield a function that sends a payload to an actor and waits for the reply."""
    with start_baseline_actor(EchoActor) as actor:
        yield lambda payload: ray.get(actor.echo.remote(payload))


def large_reply_throughput(size: int, in_flight: int, seconds: float) -> float:
    """Return the calls per second of an actor that replies with ``size`` bytes: the baseline for large queries."""
    with start_baseline_actor(EchoActor, threads=in_flight) as actor:
        ray.get(actor.echo.remote(b""))  # wait for the actor to start
        return pipelined_throughput(lambda: actor.answer.remote(size), ray.get, in_flight, seconds)


@contextlib.contextmanager
def synced_writer(directory: Path) -> Iterator[Callable[[bytes], None]]:
    """Yield a function that writes a value to a dedicated RocksDB and returns once the write is durable."""
    db = Rdict(str(directory / "floor"), Options(raw_mode=True))
    durable = WriteOptions()
    durable.sync = True
    count = itertools.count()
    try:
        yield lambda value: db.put(next(count).to_bytes(8, "big"), value, write_opt=durable)
    finally:
        db.close()


# --- the replicated write ---------------------------------------------------------------------------------------------


class DurableWriteActor:
    """A Ray actor that writes payloads to RocksDB like a node, but without Raft, to measure the I/O cost alone."""

    def __init__(self, directory: str, fsync: bool = True, threads: int = 1, followers: Sequence[Any] = ()) -> None:
        set_niceness(NICENESS)
        self._fsync, self._followers = fsync, followers
        self._max_concurrency, self._free_call_slots = threads, threading.Semaphore(threads)
        os.makedirs(directory, exist_ok=True)
        self._db = Rdict(os.path.join(directory, "rocksdb"), options(create=True))
        self._write_count = 0

    def store(self, *parts: bytes) -> bytes:
        self._write_count += 1  # racy, but overwriting another thread's payload costs the same
        with self._free_call_slots:
            self._db.put(self._write_count.to_bytes(8, "big"), join(parts))
            if self._fsync:
                self._db.flush_wal(True)  # as in a node, this releases the GIL
        return b""

    def submit(self, *parts: bytes) -> bytes:
        others = [follower.store.remote(*parts) for follower in self._followers]
        self.store(*parts)
        needed = majority(len(others) + 1) - 1
        if needed:
            ray.wait(others, num_returns=needed)
        return b""

    def close(self) -> None:
        # Wait for writes beyond the majority, since a database in use cannot be closed.
        for _ in range(self._max_concurrency):
            self._free_call_slots.acquire()
        self._db.close()


class ReplicatedWriteBaseline(NamedTuple):
    leader: Any

    def put(self, payload: bytes) -> None:
        ray.get(self.leader.submit.remote(*split(payload)))

    def throughput(self, size: int, in_flight: int, seconds: float) -> float:
        """Return the throughput, in calls per second, for payloads of this size."""
        parts = split(os.urandom(size))
        return pipelined_throughput(lambda: self.leader.submit.remote(*parts), ray.get, in_flight, seconds)


@contextlib.contextmanager
def replicated_write_baseline(
    directory: Path, nodes: int, threads: int, *, fsync: bool = True
) -> Iterator[ReplicatedWriteBaseline]:
    """Start the actors for the baseline that replicates writes without Raft, one actor per node.

    Each actor accepts ``threads`` concurrent calls, matching the number of calls in flight.
    """
    with contextlib.ExitStack() as stack:

        def start(node: int, *followers: Any) -> Any:
            arguments = (str(directory / f"pipe-{node}"), fsync, threads, followers)
            return stack.enter_context(start_baseline_actor(DurableWriteActor, *arguments, threads=threads))

        followers = [start(node) for node in range(2, nodes + 1)]
        leader = start(1, *followers)
        try:
            yield ReplicatedWriteBaseline(leader)
        finally:
            with contextlib.suppress(ray.exceptions.RayError):
                ray.get([actor.close.remote() for actor in (leader, *followers)])  # before the directory is removed
