"""A node keeps serving during a background sync, and promises nothing that the sync has not yet made durable."""

from typing import Any

import pytest

from rayraft.raft.types import (
    AnyMessage,
    AppendEntries,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    NodeId,
    RequestVote,
    SnapshotMeta,
    VoteResponse,
)
from rayraft.replica import Replica
from rayraft.replica.faults.disk_guard import DiskGuard
from rayraft.replica.log_sync import BACKGROUND_SCORE, LARGE_WRITE_BYTES, PROBE_INTERVAL_SYNCS, SyncPolicy
from tests.replica.support import Caller, Group, ask, result_of

FAST, MEDIUM, SLOW = 0.0004, 0.0012, 0.004


class Disk:
    """Background syncs that last until the test ends them, or the node waits for them."""

    def __init__(self, group: Group, node: NodeId) -> None:
        self._group, self._node = group, node
        self.is_syncing = self.was_awaited = False
        self._started_at = 0.0

    def start_sync(self) -> None:
        self.is_syncing, self._started_at = True, self._group.now

    def finish_sync(self) -> float:
        self.was_awaited, self.is_syncing = self.is_syncing, False
        self._group.logs[self._node].sync()
        return max(self._group.now - self._started_at, SLOW)


class SyncingGroup(Group):
    def __init__(self) -> None:
        self.disks: dict[NodeId, Disk] = {}
        self.sent: list[AnyMessage] = []
        super().__init__()
        self.leader = self.elect()
        self.caller = Caller(self, self.leader)
        self.caller.run(self.leader, "put", "k", "old")
        self.rest(0.2)
        self.sent.clear()

    def start(self, node: NodeId, **more: Any) -> None:
        self.disks[node] = Disk(self, node)
        super().start(node, background_store=self.disks[node], **more)

    def send(self, messages: list[AnyMessage]) -> None:
        self.sent += messages
        super().send(messages)

    def put(self, *slow: Replica, value: object = "new") -> list[bytes]:
        for replica in slow * BACKGROUND_SCORE:
            replica.writes.sync_policy.record(SLOW)
        answers = self.caller.submit(self.leader, "put", "k", value)
        self.step()
        return answers

    def end_syncs(self) -> None:
        for disk in self.disks.values():
            disk.is_syncing = False
        self.step()
        for replica in self.replicas.values():
            replica.check()

    def count(self, kind: type) -> int:
        return sum(type(message) is kind for message in self.sent)


@pytest.mark.parametrize("slow", ["leader", "followers"])
def test_read_is_served_while_a_write_waits_for_a_sync(slow: str) -> None:
    group = SyncingGroup()
    written = group.put(*([group.leader] if slow == "leader" else group.followers()))
    read = ask(group.leader, "get", "k")
    group.step()
    assert (result_of(read), written) == ("old", [])
    group.end_syncs()
    assert written


def test_entries_that_arrive_during_a_sync_share_the_next_one() -> None:
    group = SyncingGroup()
    answers = [group.put(*group.replicas.values()) for _ in range(3)]
    assert [log.unsynced_write_count for log in group.logs.values()] == [1, 1, 1]
    group.end_syncs()
    assert list(map(len, answers)) == [1, 0, 0]
    group.end_syncs()
    assert all(answers)


def test_unsynced_append_is_not_resent_and_its_duplicate_is_not_acknowledged() -> None:
    group = SyncingGroup()
    group.put(*group.followers())
    group.wire += group.sent
    group.rest(0.6)
    assert (group.count(AppendEntries), group.count(AppendResponse)) == (2, 0)


@pytest.mark.parametrize("is_restored", [False, True])
def test_sync_of_replaced_entries_counts_for_nothing(is_restored: bool) -> None:
    group = SyncingGroup()
    follower, other = group.followers()
    group.put(follower, other)
    raft = follower.raft
    [entry] = raft.log.entries(raft.log.last, 0)
    for each in [Entry(entry.index, entry.term + 1, EntryKind.NOOP), *[entry] * is_restored]:
        raft.step(AppendEntries(raft.term + 1, other.raft.id, raft.id, entry.index - 1, entry.term, 0, (each,)))
    assert raft.ready() is None
    assert (raft.on_synced(), raft.log.durable_index) == ([], entry.index - 1)
    assert (ready := raft.ready()) is not None
    assert not ready.may_defer_sync
    assert [message.term for message in ready.messages_after] == [raft.term]


def test_new_term_waits_for_the_running_sync_and_is_answered_at_once() -> None:
    group = SyncingGroup()
    follower, candidate = group.followers()
    group.put(follower, candidate)
    raft = follower.raft
    follower.receive(RequestVote(raft.term + 1, candidate.raft.id, raft.id, raft.log.last, raft.term, transfer=True))
    follower.turn(group.now)
    assert (group.disks[raft.id].was_awaited, group.count(VoteResponse)) == (True, 1)


def test_snapshot_that_is_not_installed_yet_releases_no_acknowledgment() -> None:
    group = SyncingGroup()
    for _ in range(2):
        group.put(*group.followers())
    raft = group.followers()[0].raft
    raft.step(InstallSnapshot(raft.term, raft.leader, raft.id, SnapshotMeta(99, raft.term, Configuration((1, 2, 3)))))
    assert raft.on_synced() == []


@pytest.mark.parametrize("size", [10, LARGE_WRITE_BYTES])
def test_fast_disk_syncs_only_large_writes_in_the_background(size: int) -> None:
    group = SyncingGroup()
    fragmenter = group.leader.writes.fragmenter
    fragmenter.window.piece_bytes = fragmenter.window.max_bytes  # as on a fast network, so the request stays whole
    fragmenter.measure()
    group.put(value=bytes(size))
    assert group.leader.raft.syncing == (size == LARGE_WRITE_BYTES)


def test_leader_with_a_hung_sync_blocks_and_so_stops_its_heartbeats() -> None:
    group = SyncingGroup()
    group.put(group.leader)
    group.until(lambda: group.disks[group.leader.raft.id].was_awaited, seconds=1.1)


def test_leader_transfers_leadership_after_three_slow_syncs() -> None:
    group = SyncingGroup()
    for _ in range(3):
        assert not group.leader.counters.handed_over
        group.put(group.leader)
        group.rest(0.4)
        group.end_syncs()
    group.until(lambda: not group.leader.raft.is_leader, seconds=0.5)


def test_long_turn_during_a_sync_is_not_blamed_on_the_disk() -> None:
    group = SyncingGroup()
    group.put(group.leader)
    group.now += 0.5
    group.leader.turn(group.now - 0.5)
    group.end_syncs()
    assert len(group.leader.writes.watchdog.slow_turns) == 1


def test_disk_position_excludes_entries_that_are_being_synced() -> None:
    group, guard = SyncingGroup(), object.__new__(DiskGuard)
    guard._raft = group.leader.raft
    before = guard._durable_position()
    group.put(group.leader)
    assert guard._durable_position() == before
    group.end_syncs()
    assert guard._durable_position() > before


def test_latency_spans_include_background_syncs() -> None:
    group = SyncingGroup()
    group.leader.enable_latency_sampling(10.0)
    group.put(*group.replicas.values())
    group.rest(0.1)
    group.end_syncs()
    assert (spans := group.leader.status().steps) is not None
    assert spans.follower is not None
    assert min(spans.sync, spans.follower.sync) >= 0.1


@pytest.mark.parametrize(
    ("durations", "in_background"),
    [
        ([FAST, SLOW, 0.5] * 20, False),
        ([MEDIUM] * 20, False),
        ([SLOW] * 8, True),
        ([SLOW] * 8 + [FAST] + [MEDIUM] * 20, True),
        ([SLOW] * 50 + [FAST] * 3, False),
        ([SLOW] * (8 + PROBE_INTERVAL_SYNCS), False),
        ([SLOW] * (9 + PROBE_INTERVAL_SYNCS), True),
        ([0.1] * (8 + PROBE_INTERVAL_SYNCS), True),
    ],
)
def test_policy_follows_the_disk_with_hysteresis(durations: list[float], in_background: bool) -> None:
    policy = SyncPolicy()
    for seconds in durations:
        policy.record(seconds)
    assert policy.prefers_background == in_background
