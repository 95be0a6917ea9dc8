"""A state on disk takes snapshots early, to keep the replay after a crash short, and they cost no leadership."""

from collections.abc import Callable

import pytest

from tests.replica.disk.support import DiskGroup, with_an_empty_follower

NewGroup = Callable[..., DiskGroup]
APPLY_SECONDS = 10.0  # far more than a snapshot takes on the simulated clock


@pytest.fixture(autouse=True)
def slow_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.replica.replica.apply_and_time", lambda apply, entry: (apply(entry), APPLY_SECONDS))


def write_and_settle(group: DiskGroup, commands: int) -> None:
    for first in range(commands):
        group.write(range(first, first + 10))
        group.until(lambda: not any(replica.snapshots.compaction.busy for replica in group.replicas.values()))


@pytest.mark.parametrize("limit", [5 * APPLY_SECONDS, None])
def test_snapshots_keep_log_replay_within_max_replay_time(new_group: NewGroup, limit: float | None) -> None:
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


def test_snapshot_taken_to_limit_replay_time_is_not_used_before_its_digest_is_verified(new_group: NewGroup) -> None:
    group = new_group(max_replay_time=APPLY_SECONDS, digest_entries=1000)
    group.lose = lambda message: type(message).__name__ == "StateDigest"
    write_and_settle(group, 10)
    assert all(replica.snapshots.compaction.unverified_snapshot_index for replica in group.replicas.values())
    assert all(r.recorded_snapshot.index <= r.checks.divergence_check.verified_index for r in group.replicas.values())


def test_snapshot_to_limit_replay_time_is_postponed_while_the_leader_sends_a_snapshot(new_group: NewGroup) -> None:
    group, _, _ = with_an_empty_follower(lambda **settings: new_group(max_replay_time=100 * APPLY_SECONDS, **settings))
    leader = group.elect()
    group.until(lambda: leader.snapshots.sender.transfers_by_follower)
    snapshots = leader.counters.snapshots
    leader.snapshots.compaction._interval.replay_seconds = 100 * APPLY_SECONDS
    group.write([1])
    assert leader.snapshots.sender.transfers_by_follower
    assert not leader.snapshots.compaction.is_saving_snapshot
    group.assert_matches_model()
    group.write([2])
    group.until(lambda: leader.counters.snapshots > snapshots)


@pytest.mark.parametrize("is_large", [False, True], ids=["small attributes", "large attributes"])
def test_leader_steps_down_for_a_snapshot_without_fork_only_if_in_memory_state_is_large(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    if is_large:
        monkeypatch.setattr("rayraft.replica.snapshots.checkpointer.LARGE_PICKLE_BYTES", 1)
    group = new_group(snapshot_entries=10)
    write_and_settle(group, 12)
    term = group.elect().raft.term
    monkeypatch.setattr("rayraft.replica.snapshots.snapshotter.state_bytes", lambda: 1 << 30)
    write_and_settle(group, 12)
    assert (group.elect().raft.term > term) == is_large
