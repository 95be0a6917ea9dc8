"""A state on disk takes snapshots early, to keep the replay after a crash short, and they cost no leadership."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rayraft.replica.durations import ReplicaLatencies
from tests.replica.disk.support import DiskGroup
from tests.replica.disk.test_cost import with_an_empty_follower

NewGroup = Callable[..., DiskGroup]
APPLY_SECONDS = 10.0  # far more than a snapshot takes on the simulated clock


@pytest.fixture(autouse=True)
def slow_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaLatencies, "on_applied", lambda self, index, begin: APPLY_SECONDS)


def write_and_settle(group: DiskGroup, commands: int) -> None:
    for first in range(commands):
        group.write(range(first, first + 10))
        group.until(lambda: not any(replica.compaction.busy for replica in group.replicas.values()))


@pytest.mark.parametrize("limit", [5 * APPLY_SECONDS, None])
def test_the_log_to_replay_stays_within_the_limit(new_group: NewGroup, limit: float | None) -> None:
    group = new_group(voters=(1,), max_replay_time=limit)
    write_and_settle(group, 22)
    replica = group[1]
    if limit is None:
        assert replica.counters.snapshots == 0
    else:
        assert replica.counters.snapshots == 4
        assert replica.raft.log.applied - replica.recorded_snapshot.index < 5
    group.kill(1)
    group.start(1)
    group.assert_matches_model()


def test_an_early_snapshot_never_replaces_an_unverified_one(new_group: NewGroup) -> None:
    group = new_group(max_replay_time=APPLY_SECONDS, digest_entries=1000)
    group.lose = lambda message: type(message).__name__ == "StateDigest"
    write_and_settle(group, 10)
    assert all(replica.compaction.unverified_snapshot_index for replica in group.replicas.values())
    assert all(r.recorded_snapshot.index <= r.divergence_check.verified_index for r in group.replicas.values())


def test_no_early_snapshot_is_taken_during_a_transfer(new_group: NewGroup) -> None:
    group, _, _ = with_an_empty_follower(lambda **settings: new_group(max_replay_time=100 * APPLY_SECONDS, **settings))
    leader = group.elect()
    group.until(lambda: leader.snapshot_sender.transfers_by_follower)
    snapshots = leader.counters.snapshots
    leader.compaction._interval.replay_seconds = 100 * APPLY_SECONDS
    group.write([1])
    assert leader.snapshot_sender.transfers_by_follower
    assert not leader.compaction.is_saving_snapshot
    group.assert_matches_model()
    group.write([2])
    group.until(lambda: leader.counters.snapshots > snapshots)


@pytest.mark.parametrize("is_large", [False, True], ids=["small attributes", "large attributes"])
def test_a_leader_that_cannot_fork_steps_down_only_for_a_large_state_in_memory(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    if is_large:
        monkeypatch.setattr("rayraft.replica.checkpointer.LARGE_PICKLE_BYTES", 1)
    group = new_group(snapshot_entries=10)
    write_and_settle(group, 12)
    term = group.elect().raft.term
    monkeypatch.setattr("rayraft.replica.snapshotter.state_bytes", lambda: 1 << 30)
    write_and_settle(group, 12)
    assert (group.elect().raft.term > term) == is_large
