"""Registers with unique writes are decided by zones. The verdicts are those of the search and of trying every order."""

import random
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rayraft.lab.history import History, Operation, Verdict, check, checker
from rayraft.lab.history.checker import Limits, _Cluster, _Search, _zones_are_consistent, check_zones
from rayraft.lab.history.models import Register
from tests.lab.history.support import OPEN, brute_force, cas, read, write
from tests.seeded import check_examples
from tests.soak import Seeds

TIMES = st.integers(0, 12)


@st.composite
def registers(draw: st.DrawFn, most: int = 7) -> list[Operation]:
    """Draw writes of 1, 2, 3, … and reads at any times. Few would be linearizable, so some are made to be."""
    honest, value, found = draw(st.booleans()), None, list[Operation]()
    for moment in sorted(draw(st.lists(TIMES, min_size=1, max_size=most))):
        begin, end = moment - draw(st.integers(0, 4)), moment + draw(st.integers(0, 4))
        returned = OPEN if draw(st.integers(0, 5)) == 0 else end
        if draw(st.booleans()):
            number = len(found) + 1
            found.append(write(number, begin, returned))
            value = number if returned is not OPEN or draw(st.booleans()) else value
        else:
            seen = value if honest else draw(st.sampled_from([None, *range(1, most + 1)]))
            found.append(read(seen, begin, returned))
    return found


def by_search(operations: list[Operation]) -> bool:
    return _Search(operations, Register(), Limits()).run() is Verdict.LINEARIZABLE


def compare_with_the_search(operations: list[Operation]) -> None:
    assert check_zones(operations, None) == by_search(operations)


@pytest.mark.long
def test_fast_register_check_agrees_with_the_full_linearizability_search(seeds: Seeds) -> None:
    check_examples(compare_with_the_search, registers(), seeds(500, soak=3_000))


@settings(max_examples=150, deadline=None)
@given(registers(most=5))
def test_fast_register_check_agrees_with_brute_force(operations: list[Operation]) -> None:
    assert check_zones(operations, None) == brute_force(History(operations))


@pytest.mark.parametrize(
    "operations",
    [
        [write(1, 0, 1), write(1, 2, 3)],
        [write(None, 0, 1)],
        [write(1, 0, 1), cas(1, 2, True, 2, 3)],
        [Operation(1, write(1, 0, 1).kind, "x", 1, "a write has no output", 0, 1)],
    ],
)
def test_fast_register_check_gives_no_verdict_for_unsupported_histories(operations: list[Operation]) -> None:
    assert check_zones(operations, None) is None


def test_fast_register_check_decides_a_history_too_concurrent_for_the_full_search() -> None:
    """Hundreds of writers wait for an answer at the same time, as when the leader is lost, while others read."""
    rng, found = random.Random(1), list[Operation]()
    for stall in range(3):
        order = [rng.random() for _ in range(300)]
        for client, at in enumerate(order):
            found.append(write(stall * 1000 + client, stall * 10, stall * 10 + 9 + at / 2))
        last = stall * 1000 + rng.randrange(300)
        found += [read(last, stall * 10 + 9.6, stall * 10 + 9.9) for _ in range(20)]
        found += [read(stall * 1000 + rng.randrange(300), stall * 10, stall * 10 + 9) for _ in range(8)]
    history = History(found)
    limits = Limits(max_transitions=20_000)
    assert _Search(found, Register(), limits).run() is Verdict.UNDECIDED
    report = check(history, Register(), limits)
    assert report.verdict is Verdict.LINEARIZABLE
    stale = History([*found, read(5, 40, 41)])
    report = check(stale, Register(), limits)
    assert report.verdict is Verdict.VIOLATED
    assert "cannot be linearized" in report.explain()


# --- bugs planted on purpose ------------------------------------------------------------------------------------------


def forward_zones_may_overlap(patch: pytest.MonkeyPatch) -> None:
    def fit(clusters: list[_Cluster]) -> bool:
        backward = [each for each in clusters if each.earliest_return >= each.latest_invocation]
        forward = [each for each in clusters if each.earliest_return < each.latest_invocation]
        return all(_zones_are_consistent([one, *backward]) for one in forward) if forward else True

    patch.setattr(checker, "_zones_are_consistent", fit)


def backward_zones_may_lie_anywhere(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        checker,
        "_zones_are_consistent",
        lambda clusters: _zones_are_consistent(
            [each for each in clusters if each.earliest_return < each.latest_invocation]
        ),
    )


def a_read_may_precede_its_write(patch: pytest.MonkeyPatch) -> None:
    class Timeless(_Cluster):
        def __init__(self, written: float, returned: float, invoked: float) -> None:
            super().__init__(-float("inf"), returned, invoked)

    patch.setattr(checker, "_Cluster", Timeless)


def writes_without_an_answer_have_ended(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checker, "_return_time", lambda one: one.invoked if one.returned is None else one.returned)


@pytest.mark.parametrize(
    ("plant", "operations"),
    [
        (forward_zones_may_overlap, [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5), read(2, 6, 7)]),
        (backward_zones_may_lie_anywhere, [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)]),
        (a_read_may_precede_its_write, [read(1, 0, 1), write(1, 2, 3)]),
        (writes_without_an_answer_have_ended, [write(1, 0, OPEN), read(None, 2, 3)]),
    ],
)
def test_each_bug_planted_in_the_fast_register_check_is_caught_by_the_full_search(
    plant: Callable[[pytest.MonkeyPatch], None], operations: list[Operation], monkeypatch: pytest.MonkeyPatch
) -> None:
    compare_with_the_search(operations)
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        compare_with_the_search(operations)
