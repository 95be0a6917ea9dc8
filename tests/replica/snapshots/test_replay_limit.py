"""A state in memory takes snapshots early, so that a replay is short however long its commands have run."""

from typing import Any

import pytest

import rayraft
from rayraft.replica.memory.forked import fork
from rayraft.replica.memory.stopwatch import Stopwatch
from rayraft.storage.memory import MemorySnapshotStore
from tests.replica.support import Clock
from tests.replica.test_agreement import Agreeing

COMMAND_SECONDS = 0.25


class Catalog:
    def __init__(self) -> None:
        self.reads = 0

    def __getstate__(self) -> dict[str, Any]:
        Timed.current.now += Timed.current.pickling_seconds
        return {"reads": self.reads}

    @rayraft.command
    def read(self) -> None:
        Timed.current.now += COMMAND_SECONDS
        Timed.current.executions += 1
        self.reads += 1

    @rayraft.query
    def state(self) -> int:
        return self.reads


class Timed(Agreeing):
    """Its clock moves while a `Catalog` runs a command or is pickled."""

    current: Timed

    def __init__(self, **settings: Any) -> None:
        Timed.current = self
        self.executions = 0
        self.pickling_seconds = 0.0
        super().__init__(Catalog, **settings)

    def read(self, count: int) -> None:
        for _ in range(count):
            self.call("read")


@pytest.mark.parametrize(("limit", "replayed"), [(1.0, 10), (None, 70)])
def test_replay_repeats_only_the_last_seconds_of_commands(limit: float | None, replayed: int) -> None:
    group = Timed(voters=(1,), max_replay_time=limit)
    group.read(70)
    group.executions = 0
    group.restart_all()
    assert group.state() == 70
    assert replayed - 3 <= group.executions <= replayed


def test_every_node_bounds_its_replay() -> None:
    group = Timed(max_replay_time=1.0, election_timeout=10.0)
    group.read(50)
    group.rest()
    assert [replica.counters.snapshots for replica in group.replicas.values()] == [2, 2, 2]


def test_costly_snapshot_is_taken_less_often() -> None:
    group = Timed(voters=(1,), max_replay_time=1.0)
    group.read(15)
    group.pickling_seconds = 0.5
    group.read(10)
    assert group[1].counters.snapshots == 1
    cost = group[1].snapshots.compaction.snapshot_seconds
    assert cost >= 2 * group.pickling_seconds, "it is saved and hashed"
    group.read(round(8 * cost / COMMAND_SECONDS) - 10)
    assert group[1].counters.snapshots == 1
    group.read(round(3 * cost / COMMAND_SECONDS) + 10)
    assert group[1].counters.snapshots == 2


@pytest.mark.parametrize(("free_bytes", "snapshots"), [(0, 10), (1 << 30, 1)])
def test_large_state_is_saved_less_often_if_the_disk_has_room(
    monkeypatch: pytest.MonkeyPatch, free_bytes: int, snapshots: int
) -> None:
    monkeypatch.setattr("rayraft.replica.snapshots.compaction_policy.DEFAULT_SNAPSHOT_BYTES", 10_000)
    monkeypatch.setattr(MemorySnapshotStore, "free_bytes", lambda store: free_bytes)
    group = Agreeing(rayraft.KeyValue, voters=(1,), snapshot_bytes=10_000, max_replay_time=1.0)
    group.call("put", "large", bytes(30_000))
    group.rest()
    before = group[1].counters.snapshots
    for _ in range(10):
        group.call("put", "small", bytes(10_000))
        group.rest()
    assert group[1].counters.snapshots - before == snapshots


def test_stopwatch_counts_the_work_of_a_child(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.replica.memory.forked.FORK_UNSAFE_MODULES", ())  # other tests may have loaded one
    clock = Clock()
    clock.step = 2.0
    stopwatch = Stopwatch(clock.monotonic)
    assert fork(stopwatch.timed(lambda: b"done"), background=False).wait(60) == b"done"
    assert stopwatch.seconds == 2.0
