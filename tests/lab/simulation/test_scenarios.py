"""Rare moments that random runs seldom reach. Each has revealed a bug of rayraft."""

import pytest

from rayraft.lab.simulation.effects import Crash
from rayraft.lab.simulation.objects import Notebook
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import NEW_SESSION, encode_request
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import (
    AppendEntries,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    SnapshotMeta,
)
from rayraft.replica import Replica, ReplicaConfig
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from tests.harness import Group
from tests.replica.support import Outbox, start_replica

GROUP = Configuration((1, 2, 3))


class DiesAfterInstall(MemoryLogStore):
    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        super().install(snapshot, hard_state)
        raise Crash


def test_crash_after_a_snapshot_install_leaves_a_consistent_log_store() -> None:
    """A snapshot and the committed entry after it arrive in one turn, and the process dies between the two writes."""
    meta = SnapshotMeta(10, 1, GROUP)
    machine, snapshots = ReplicatedMachine(ObjectMachine(Notebook)), MemorySnapshotStore()
    snapshots.save(meta, machine.save)
    content = snapshots.read(meta, 0, 1 << 20)

    store, machine = DiesAfterInstall(GROUP), ReplicatedMachine(ObjectMachine(Notebook))
    replica = start_replica(ReplicaConfig(RaftConfig(2)), store, MemorySnapshotStore(), machine, Outbox())
    replica.receive(InstallSnapshot(1, 1, 2, meta, 0, len(content), content))
    replica.receive(AppendEntries(1, 1, 2, 10, 1, 11, (Entry(11, 1, EntryKind.NOOP),)))
    with pytest.raises(Crash):
        replica.turn(0.0)
    store.crash()
    store.check()  # RocksDB refuses to open what fails this
    assert store.hard_state() == HardState(1, 0, 10)


class DiesBeforeCompact(MemoryLogStore):
    """From the second compaction on, the process dies before the log is cut."""

    cuts = 0

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        self.cuts += 1
        if self.cuts > 1:
            raise Crash
        super().compact(snapshot, first_index)


def alone(store: MemoryLogStore, snapshots: MemorySnapshotStore, now: float) -> Replica:
    """Return the only node of a group, with a snapshot every ten entries."""
    config = ReplicaConfig(RaftConfig(1), snapshot_entries=10, snapshot_trailing=0)
    return start_replica(config, store, snapshots, ReplicatedMachine(ObjectMachine(Notebook)), Outbox(), lambda: now)


def open_sessions(replica: Replica, count: int) -> None:
    for number in range(count):
        replica.submit(encode_request(NEW_SESSION, number, 0, []), lambda answer: None)
        replica.turn(5.0 + number)


def test_crash_before_a_snapshot_is_recorded_recovers_from_the_previous_one() -> None:
    """The new snapshot is durable, but the log does not refer to it yet, so a restart needs the old one."""
    store, snapshots = DiesBeforeCompact(Configuration((1,))), MemorySnapshotStore()
    replica = alone(store, snapshots, 0.0)
    with pytest.raises(Crash):
        open_sessions(replica, 60)
    first = store.snapshot()
    assert first.index >= 10
    store.crash()
    snapshots.crash()
    assert snapshots.size(first), "it is there"
    again = alone(store, snapshots, 100.0)
    assert again.raft.log.applied == first.index
    again.turn(102.0)
    assert again.machine.digest() == replica.machine.digest()


def test_append_response_from_an_older_term_does_not_commit() -> None:
    """Node 1 leads again, and a late message from two terms ago acknowledges entries that were replaced since.

    Several hundred random runs did not show this, because one node must lead twice while a message is on its way.
    """
    group = Group(3)
    group.elect(1)
    group.settle()
    group.elect(2)
    group.settle()
    group.elect(1)
    group.settle()
    leader = group[1]
    committed = leader.log.commit
    group.isolate(1)
    group.propose(b"seen by nobody else", at=1)
    leader.step(AppendResponse(leader.term - 2, 2, 1, True, leader.log.last_index()))
    assert leader.log.last_index() > leader.log.commit == committed
