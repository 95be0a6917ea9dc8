"""A small object gets a snapshot when it goes idle. `tests.ray.admin.test_stop_snapshots` covers planned stops."""

from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import NodeId
from rayraft.replica.faults.divergence_check import DivergenceCheck
from rayraft.replica.faults.health import HaltReason
from rayraft.replica.snapshots import compaction_policy, planned_snapshots
from rayraft.replica.snapshots.compaction import Compaction
from tests.replica.support import Caller, Group, no_snapshots


class Tally:
    def __init__(self) -> None:
        self.count = 0

    @rayraft.command
    def add(self) -> None:
        self.count += 1

    @rayraft.command
    def add_tomorrow(self) -> None:
        rayraft.after(86_400, self.add)


class Idling(Group):
    def __init__(self, delay: float | None = 3.0, **settings: Any) -> None:
        super().__init__(
            Tally, digest_entries=1000, idle_snapshot_delay=delay, idle_after=5, idle_heartbeat_interval=2, **settings
        )
        self.caller = Caller(self, self.elect())

    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages({}))
        return machine

    def snapshots_after(self, command: str | None, seconds: int) -> list[int]:
        if command:
            self.caller.run(self.elect(), command)
        for _ in range(seconds * 10):
            self.step(0.1)
        return [replica.counters.snapshots for replica in self.replicas.values()]


def test_idle_group_takes_one_snapshot_and_quiesces() -> None:
    group = Idling()
    assert group.snapshots_after("add", 6) == [1, 1, 1]
    last = group.elect().raft.log.last
    assert group.snapshots_after(None, 130) == [1, 1, 1]
    assert group.elect().raft.log.last == last
    assert all(follower.raft.elections.quiesced for follower in group.followers())


def test_entries_that_only_advance_time_cause_no_snapshot() -> None:
    assert Idling().snapshots_after("add_tomorrow", 130) == [1, 1, 1]


def test_busy_group_takes_none_and_a_sporadic_one_takes_one_after_each_command() -> None:
    group = Idling()
    assert [group.snapshots_after("add", 2) for _ in range(5)][-1] == [0, 0, 0]
    assert [group.snapshots_after("add", 6)[0] for _ in range(3)] == [1, 2, 3]
    assert group.snapshots_after(None, 20) == [3, 3, 3]


def test_costly_idle_snapshots_keep_to_their_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Compaction, "snapshot_seconds", 30 * planned_snapshots.MAX_IDLE_SNAPSHOT_TIME_SHARE)
    group = Idling()
    assert [group.snapshots_after("add", 6)[0] for _ in range(5)] == [1, 2, 3, 3, 3], "a minute's share was saved up"
    assert group.snapshots_after(None, 6) == [4, 4, 4]
    assert group.snapshots_after("add", 20) == [4, 4, 4]


@pytest.mark.parametrize(("digest_seconds", "expected"), [(0.01, 1), (5.0, 0)])
def test_node_that_cannot_fork_goes_by_its_digest_and_not_by_its_heap(
    digest_seconds: float, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Importing Polars both rules out a fork and makes the heap large."""
    monkeypatch.setattr(DivergenceCheck, "digest_seconds", digest_seconds)
    group = Idling()
    for snapshotter in group.snapshotters.values():
        monkeypatch.setattr(snapshotter, "would_pause_long", lambda: True)
    assert group.snapshots_after("add", 6) == [expected] * 3


def test_snapshots_that_an_archive_must_upload_are_a_minute_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Idling()
    for replica in group.replicas.values():
        monkeypatch.setattr(replica.snapshots.planned, "_archive", SimpleNamespace(attachment=object()))
        replica.snapshots.compaction.reloaded_index = 1
    assert [group.snapshots_after("add", 10) for _ in range(5)][-1] == [1, 1, 1]
    assert group.snapshots_after(None, 20) == [2, 2, 2]


def test_large_object_takes_no_further_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planned_snapshots, "MAX_IDLE_SNAPSHOT_BYTES", 10)
    group = Idling()
    assert group.snapshots_after("add", 6) == group.snapshots_after("add", 70)


def test_halted_node_takes_no_snapshot() -> None:
    group = Idling()
    group.snapshots_after("add", 1)
    halted, group.lose = group.followers()[0], no_snapshots
    halted.snapshots.compaction.request_snapshot()
    halted.halt(HaltReason.DIVERGED, halted.raft.log.applied)
    assert not halted.status().saving
    halted.snapshots.compaction.request_snapshot()
    assert not halted.status().saving
    group.snapshots_after(None, 6)
    assert halted.recorded_snapshot.index == halted.snapshots.compaction.unverified_snapshot_index == 0


def test_idle_snapshots_can_be_disabled() -> None:
    assert Idling(None).snapshots_after("add", 10) == [0, 0, 0]


def test_idle_snapshot_keeps_the_log_and_a_requested_one_compacts_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction_policy, "DEFAULT_SNAPSHOT_TRAILING", 2)
    group = Idling(snapshot_trailing=2)
    for _ in range(5):
        group.snapshots_after("add", 0)
    assert group.snapshots_after("add", 6) == [1, 1, 1]
    leader = group.elect()
    assert leader.raft.log.first_index() == 1
    group.snapshots_after("add", 0)
    leader.snapshots.compaction.request_snapshot()
    group.snapshots_after(None, 6)
    assert leader.raft.log.first_index() == leader.recorded_snapshot.index - 1
