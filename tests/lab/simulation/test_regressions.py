"""Bugs of rayraft that the simulator has found, each with a test of its own."""

import msgspec

from rayraft.lab.simulation.objects import Notebook
from rayraft.machine.calls import encode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Consistency, Status, encode_queries, pack_calls
from rayraft.raft.membership import ChangeKind, MembershipChange, encode_configuration
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import (
    AnyMessage,
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    ReadIndexRequest,
    ReadIndexResponse,
    SnapshotMeta,
    StateDigest,
)
from rayraft.replica import ReplicaConfig
from rayraft.replica.faults.divergence import Verdict
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from tests.harness import Group, entries_of
from tests.replica.support import Group as Replicas
from tests.replica.support import Outbox, start_replica

WITH_WITNESS = Configuration((1, 2, 3), witnesses=(3,), highest_id=3)


class Process:
    """Node 3, on an empty disk, with the messages that it sends and the answers that it gives."""

    def __init__(self, founders: Configuration, **settings: int) -> None:
        self.wire, self.answers = Outbox(), list[bytes]()
        config, machine = ReplicaConfig(RaftConfig(3), **settings), ReplicatedMachine(ObjectMachine(Notebook))
        self.replica = start_replica(config, MemoryLogStore(founders), MemorySnapshotStore(), machine, self.wire)

    def get(self, *messages: AnyMessage) -> None:
        for message in messages:
            self.replica.receive(message)
        self.replica.turn(0.0)

    def query(self, consistency: Consistency, max_age: float = 0.0) -> None:
        queries = encode_queries(pack_calls([encode_call("get", ("x",), {})]), consistency, max_age)
        self.replica.query(queries, self.answers.append)
        self.replica.turn(0.0)


def heartbeat(process: Process, commit: int) -> Heartbeat:
    return Heartbeat(1, 1, 3, commit, 0, 0.0, process.replica.raft.new_timestamp(), 0.0, commit)


def test_witness_rejects_stale_reads() -> None:
    """Its object stays empty for ever, although its log is fresh."""
    witness = Process(WITH_WITNESS)
    witness.get(AppendEntries(1, 1, 3, 0, 0, 0, (Entry(1, 1, EntryKind.COMMAND),)), heartbeat(witness, 1))
    witness.query(Consistency.STALE, max_age=60.0)
    assert [answer[0] for answer in witness.answers] == [Status.FAILED]


def test_pending_follower_read_fails_when_the_node_learns_it_is_a_witness() -> None:
    """While the read waits, a snapshot without data tells the node that it is a witness."""
    witness = Process(Configuration())
    witness.get(Heartbeat(1, 1, 3, 0))
    witness.query(Consistency.FOLLOWER)
    (request,) = [message for message in witness.wire.messages if isinstance(message, ReadIndexRequest)]
    witness.get(InstallSnapshot(1, 1, 3, SnapshotMeta(5, 1, WITH_WITNESS)), ReadIndexResponse(1, 1, 3, request.id, 5))
    assert witness.replica.raft.log.applied == 5
    assert [answer[0] for answer in witness.answers] == [Status.FAILED]


def test_new_witness_installs_a_snapshot_that_predates_its_membership() -> None:
    """The snapshot does not name the witness as a member, but it is sent without data all the same."""
    witness = Process(Configuration())
    witness.get(InstallSnapshot(1, 1, 3, SnapshotMeta(5, 1, Configuration((1, 2)))))
    change = Entry(6, 1, EntryKind.CONFIGURATION, encode_configuration(WITH_WITNESS))
    witness.get(AppendEntries(1, 1, 3, 5, 1, 6, (change,)))
    assert witness.replica.raft.log.applied == 6
    assert witness.replica.raft.is_witness


def test_new_witness_does_not_halt_on_a_digest_check_before_learning_its_role() -> None:
    """Its object is empty, and the log compares states before it names the witness."""
    witness = Process(Configuration())
    verdict = msgspec.msgpack.encode(Verdict(6, (1, 2), {1: b"right", 2: b"right"}))
    mark, judged = Entry(6, 1, EntryKind.DIGEST), Entry(7, 1, EntryKind.DIGEST, verdict)
    witness.get(
        InstallSnapshot(1, 1, 3, SnapshotMeta(5, 1, Configuration((1, 2)))), AppendEntries(1, 1, 3, 5, 1, 6, (mark,))
    )
    witness.get(AppendEntries(1, 1, 3, 6, 1, 7, (judged,)))
    assert witness.replica.raft.log.applied == 7
    assert not witness.replica.halted


def test_leader_ignores_the_state_digest_of_a_witness() -> None:
    """The leader knows that it is a witness before the witness does."""
    group = Replicas(digest_entries=1000, witnesses=(3,))
    leader = group.elect()
    index = leader.raft.propose_digest()
    group.lose = lambda message: isinstance(message, StateDigest)  # the verdict waits for that of node 2
    group.until(lambda: leader.checks.divergence_check.latest_digest_index == index)
    leader.receive(StateDigest(leader.raft.term, 3, leader.raft.id, index, b"of nothing"))
    group.lose = lambda message: False
    group.until(lambda: leader.checks.divergence_check.last_decided_index >= index)
    assert leader.status().divergence is None


def test_witness_removed_by_a_snapshot_rejects_stale_reads() -> None:
    """The configuration of a snapshot is in force a moment before the snapshot is installed."""
    witness = Process(WITH_WITNESS)
    witness.get(AppendEntries(1, 1, 3, 0, 0, 0, (Entry(1, 1, EntryKind.COMMAND),)), heartbeat(witness, 1))
    witness.replica.receive(InstallSnapshot(1, 1, 3, SnapshotMeta(5, 1, Configuration((1, 2), highest_id=3))))
    witness.query(Consistency.STALE, max_age=60.0)
    assert [answer[0] for answer in witness.answers] == [Status.FAILED]


def test_removed_witness_is_sent_no_command_payloads() -> None:
    """It is still sent entries when the configuration does not name it any more."""
    group = Group(configuration=WITH_WITNESS)
    group.elect(1)
    group.settle()
    group.cut(1, 3)
    group.change(MembershipChange(ChangeKind.REMOVE, 3), at=1)
    group.settle()
    group.heal()
    group.propose(b"secret", at=1)
    group.run(0.5)
    assert group.count_sent(AppendEntries, dst=3) > 0
    assert all(not entry.data for entry in entries_of(group[3]) if entry.kind is EntryKind.COMMAND)
    assert all(not e.data for m in group.sent if isinstance(m, AppendEntries) and m.dst == 3 for e in m.entries
               if e.kind is EntryKind.COMMAND)  # fmt: skip


def test_joining_node_takes_no_snapshot_before_it_knows_the_membership() -> None:
    """The node replays the log from its first entry, and only a later entry names the members.

    A snapshot taken before that entry would make a founder who receives it forget that it is a voter.
    """
    node = Process(Configuration(), snapshot_entries=2, snapshot_trailing=0)
    node.get(AppendEntries(1, 1, 3, 0, 0, 4, tuple(Entry(i, 1, EntryKind.NOOP) for i in range(1, 5))))
    assert node.replica.raft.log.applied == 4
    assert node.replica.counters.snapshots == 0
    change = Entry(5, 1, EntryKind.CONFIGURATION, encode_configuration(Configuration((1, 2, 3))))
    node.get(AppendEntries(1, 1, 3, 4, 1, 5, (change,)))
    node.replica.turn(1.0)
    assert node.replica.counters.snapshots == 1
    assert node.replica._store.snapshot().configuration.voters == (1, 2, 3)
