"""A leader takes a snapshot only once its snapshotter is ready. A follower does not wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from rayraft.replica import Replica
from rayraft.replica.snapshots.compaction import Compaction
from tests.replica.support import Caller, Group, compare, corrupt, no_snapshots, write


def unprepared(*copiers: Any) -> Callable[[], None]:
    """Make these nodes unprepared until the returned function is called."""
    for copier in copiers:
        vars(copier)["prepare"] = lambda: False

    def prepared() -> None:
        for copier in copiers:
            vars(copier)["prepare"] = lambda: True

    return prepared


def check_the_leader_prepares(**settings: Any) -> None:
    group = Group(digest_entries=0, **settings)
    caller = Caller(group, group.elect())
    prepared = unprepared(*group.snapshotters.values())
    write(group, caller, 12)
    if not settings:
        for replica in group.replicas.values():
            replica.compaction.request_snapshot()
            assert replica.status().saving
    group.rest()
    leader = group.elect()
    assert all(follower.status().snapshot for follower in group.followers())
    assert leader.status().snapshot == 0
    assert leader.next_deadline <= group.now + 0.02  # it soon checks again
    prepared()
    group.until(lambda: leader.status().snapshot)
    group.rest()
    assert not any(replica.status().saving for replica in group.replicas.values())
    assert group.elect() is leader


def test_leader_prepares_to_fork_before_a_requested_snapshot() -> None:
    check_the_leader_prepares()


def test_leader_prepares_to_fork_before_an_automatic_snapshot() -> None:
    check_the_leader_prepares(snapshot_entries=10)


def test_diverged_node_ignores_snapshot_requests() -> None:
    group = Group(digest_entries=1000)
    write(group, Caller(group, group.elect()), 3)
    wrong = group.followers()[0]
    wrong.compaction.request_snapshot()
    corrupt(group, wrong.raft.id)
    group.lose = no_snapshots
    unprepared(*group.snapshotters.values())
    compare(group)
    group.until(lambda: wrong.halted)
    assert not wrong.status().saving
    wrong.compaction.request_snapshot()
    assert not wrong.status().saving
    assert not wrong.compaction._needs_snapshot()


# --- bugs planted on purpose ------------------------------------------------------------------------------------------


def it_is_copied_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Compaction, "_may_start_snapshot", lambda self: not self._snapshotter.busy)


def everyone_prepares(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Compaction, "_may_start_snapshot", lambda self: not self._snapshotter.busy and self._snapshotter.prepare()
    )


def nobody_looks_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replica, "next_deadline", property(lambda self: self.raft.next_deadline))


@pytest.mark.parametrize("plant", [it_is_copied_at_once, everyone_prepares, nobody_looks_again])
def test_fork_preparation_check_catches_each_planted_bug(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        check_the_leader_prepares()
