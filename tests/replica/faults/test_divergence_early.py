"""A young or quiet group compares its states early, and then less and less often."""

import pytest

from rayraft.machine.api.decorators import command
from rayraft.replica.faults import divergence_check
from rayraft.replica.faults.divergence_check import MAX_DIGEST_TIME_SHARE
from tests.replica.dice import Dice
from tests.replica.support import Caller, Group, write

OFTEN = 50_000  # what `Settings` has


def marks(group: Group) -> list[int]:
    """Return the entries at which states were compared."""
    log = group.elect().raft.log
    return [entry.index for entry in log.entries(1, 1 << 30) if entry.is_digest_point]


@pytest.mark.long
def test_new_group_compares_digests_after_10_100_and_1000_entries() -> None:
    group = Group(digest_entries=OFTEN, snapshot_entries=OFTEN)
    write(group, Caller(group, group.elect()), 1200)
    assert [len(str(index)) for index in marks(group)] == [2, 3, 4]
    assert all(str(index).startswith("1") for index in marks(group))


def test_state_digests_continue_at_the_regular_interval_after_the_first_early_check() -> None:
    group = Group(digest_entries=50, snapshot_entries=OFTEN)
    write(group, Caller(group, group.elect()), 200)
    first, *later = marks(group)
    assert first in (10, 11)
    assert len(later) >= 2


def test_nondeterministic_command_is_detected_within_a_dozen_commands() -> None:
    class Desks(Dice):
        @command
        def take(self) -> None:
            self.roll(10**9)

    group = Group(Desks, digest_entries=OFTEN)
    caller = Caller(group, group.elect())
    for _ in range(12):
        caller.run(group.elect(), "take")
    group.until(lambda: all(replica.status().divergence for replica in group.replicas.values()))


@pytest.fixture
def soon(monkeypatch: pytest.MonkeyPatch) -> float:
    monkeypatch.setattr(divergence_check, "CHECK_INTERVAL_SECONDS", 3.0)
    return 3.0


def test_periodic_digest_runs_only_if_the_state_has_changed(soon: float) -> None:
    group = Group(digest_entries=OFTEN)
    caller = Caller(group, group.elect())
    write(group, caller, 12)
    group.rest(2 * soon)
    known = marks(group)
    write(group, caller, 1, "one more")
    group.rest(soon / 3)
    assert len(marks(group)) == len(known) + 1
    write(group, caller, 1, "and one")
    group.rest(soon / 3)
    assert len(marks(group)) == len(known) + 1, "it was too soon"
    group.rest(10 * soon)
    assert len(marks(group)) == len(known) + 2


def test_slow_digest_lengthens_the_periodic_check_interval(soon: float) -> None:
    group = Group(digest_entries=OFTEN)
    write(group, Caller(group, group.elect()), 12)
    group.rest(2 * soon)
    known = marks(group)
    for replica in group.replicas.values():
        check = replica.checks.divergence_check
        check._last_digest_seconds = 5 * soon * MAX_DIGEST_TIME_SHARE
        check._schedule_next_check(check._interval_start_index)
    write(group, Caller(group, group.elect()), 1, "one more")
    group.rest(2 * soon)
    assert marks(group) == known
    group.rest(4 * soon)
    assert len(marks(group)) == len(known) + 1
