"""The recording that the tests on real clusters rely on. It must find errors, and raise no false alarm."""

import itertools
from typing import Any, cast

import pytest

import rayraft
from tests.ray.recorded import Recorded
from tests.ray.support import Ledger, Marker


def as_handle(machine: object) -> rayraft.Handle:
    return cast("rayraft.Handle", machine)


class Forgetful(Ledger):
    """A group that has lost an acknowledged command."""

    def mark(self, token: str) -> int:
        count = super().mark(token)
        if count == 7:
            del self.tokens[token]
        return count


class Doubling(Ledger):
    """A group that applies a retry twice."""

    def deposit(self, who: str, amount: int) -> int:
        first = super().deposit(who, amount)
        return super().deposit(who, amount) if first == 5 else first


class Slow(Ledger):
    """A group with a follower that answers reads from a state that lacks the last command."""

    def __init__(self) -> None:
        super().__init__()
        self.old = 0

    def deposit(self, who: str, amount: int) -> int:
        self.old = self.balance_of(who)
        return super().deposit(who, amount)

    def balance_of(self, who: str) -> int:
        return self.old if super().balance_of(who) == 3 else super().balance_of(who)


class Interrupted(Ledger):
    """A group that does not always report the outcome."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = itertools.count()

    def deposit(self, who: str, amount: int) -> int:
        call = next(self.calls)
        if call % 5 == 1:
            raise rayraft.CommandTimeout("lost before it was applied")
        balance = super().deposit(who, amount)
        if call % 5 == 3:
            raise rayraft.CommandTimeout("lost after it was applied")
        return balance


def use(ledger: Recorded, times: int = 10) -> None:
    for _ in range(times):
        try:
            ledger.deposit("ann", 1)
        except rayraft.CommandTimeout:
            continue
        ledger.balance_of("ann")


@pytest.mark.parametrize("machine", [Doubling, Slow])
def test_linearizability_check_detects_wrong_results(machine: type[Ledger]) -> None:
    ledger = Recorded(as_handle(machine()))
    use(ledger)
    with pytest.raises(AssertionError, match="cannot be linearized"):
        ledger.assert_linearizable()


@pytest.mark.parametrize("machine", [Ledger, Interrupted])
def test_linearizability_check_accepts_correct_and_unknown_outcomes(machine: type[Ledger]) -> None:
    ledger = Recorded(as_handle(machine()))
    use(ledger, 40)
    ledger.assert_linearizable(at_least=40)


def test_linearizability_check_rejects_an_empty_history() -> None:
    with pytest.raises(AssertionError, match="hardly anything"):
        Recorded(as_handle(Ledger())).assert_linearizable()


def test_linearizability_check_detects_state_lost_between_two_handles() -> None:
    """A state that was lost in between is found."""
    before = Recorded(as_handle(Ledger()))
    use(before)
    after = before.through(as_handle(Ledger()))
    assert after.balance_of("ann") == 0
    with pytest.raises(AssertionError, match="cannot be linearized"):
        after.assert_linearizable()


def test_handle_that_records_a_linearizability_history_rejects_the_max_staleness_option() -> None:
    with pytest.raises(ValueError, match="stale"):
        Recorded(as_handle(Ledger())).options(max_staleness_s=1.0)


@pytest.mark.parametrize("markers", [1, 2])
def test_background_writer_checks_linearizability_on_exit(markers: int) -> None:
    """So every test with a marker also tests that the group is linearizable."""

    def run(machine: Any) -> None:
        with Marker(as_handle(machine), "a") as one:
            one.wait_for_more(20)
            if markers == 2:
                with Marker(as_handle(machine), "b", one.recording) as two:
                    two.wait_for_more(20)

    run(Ledger())
    with pytest.raises(AssertionError, match="cannot be linearized"):
        run(Forgetful())
