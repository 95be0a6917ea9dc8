"""The checker is compared with trying every order. It also finds planted anomalies, and keeps to its limits."""

import random
from collections import Counter

import pytest
from hypothesis import given, settings

from rayraft.errors import BadHistory
from rayraft.lab.history import History, Limits, Verdict, check
from rayraft.lab.history.models import KeyValueEntry, Register, Text
from tests.lab.history.anomalies import PAIRS
from tests.lab.history.support import OPEN, append, brute_force, histories, increment, read, write
from tests.seeded import check_examples
from tests.soak import Seeds


@pytest.mark.long
def test_checker_agrees_with_brute_force_search(seeds: Seeds) -> None:
    def compare(history: History) -> None:
        assert (check(history, KeyValueEntry()).verdict is Verdict.LINEARIZABLE) == brute_force(history)

    check_examples(compare, histories(5), seeds(300, soak=2_000))


@pytest.mark.long
def test_history_generator_yields_valid_and_invalid_histories_with_and_without_open_calls() -> None:
    """There are many with each verdict, also with operations whose outcome is unknown."""
    found: list[tuple[bool, bool]] = []

    @settings(max_examples=300, deadline=None, derandomize=True, database=None)
    @given(histories(4))
    def judge(history: History) -> None:
        found.append((brute_force(history), any(one.is_open for one in history.operations)))

    judge()
    counted = Counter(found)
    assert len(counted) == 4
    assert min(counted.values()) >= 15


@pytest.mark.parametrize("name", PAIRS)
def test_checker_rejects_each_anomaly_and_accepts_its_valid_counterpart(name: str) -> None:
    pair = PAIRS[name]
    assert check(History(pair.bad), pair.model).verdict is Verdict.VIOLATED
    assert check(History(pair.good), pair.model).verdict is Verdict.LINEARIZABLE


def test_violation_report_shows_the_blocked_operation_and_expected_value() -> None:
    history = History([write(1, 0, 1), write(2, 2, 3), read(2, 4, 5), read(1, 6, 7), read(2, 6, 9), read(5, 0, 2, "y")])
    report = check(history, Register())
    assert str(report) == "no (6 operations, 2 keys)"
    one, two = report.violations
    assert (one.key, one.linearized_prefix, one.state, one.unlinearized_count) == (
        "x",
        (*history.operations[:3], history.operations[4]),
        2,
        1,
    )
    assert [str(stuck) for stuck in one.blocked_operations] == ["client 6: read => 1  [6 .. 7]"]
    assert one.expected_outputs == (2,)
    assert two.key == "y"
    assert two.expected_outputs == (None,)
    text = report.explain()
    assert "key 'x': client 6: read => 1  [6 .. 7]\n  cannot be linearized; expected 2\n" in text
    assert "longest linearization: 4 operations (1 remaining)" in text
    assert "after which the value is 2" in text


def test_violation_lists_every_value_that_the_read_could_have_returned() -> None:
    history = History([write(1, 0, 5), write(2, 0, 6), read(3, 7, 8)])
    (violation,) = check(history, Register()).violations
    assert sorted(violation.expected_outputs) == [1, 2]


def test_explanation_truncates_a_long_list_of_violations() -> None:
    history = History([read(1, 0, 1, f"key {number}") for number in range(10)])
    assert check(history, Register()).explain().endswith("and 7 more keys that are not linearizable")


def test_an_empty_history_is_linearizable() -> None:
    report = check(History(), Register())
    assert str(report) == "yes (0 operations, 0 keys)"
    assert report.explain() == ""


def crowd(clients: int, wrong: bool) -> History:
    """Return concurrent writes, two of them equal, and a read of another value: every order must be tried."""
    writes = [write(client, 0, 1) for client in (0, *range(clients))]
    return History([*writes, read(-1 if wrong else clients - 1, 2, 3)])


@pytest.mark.parametrize("limits", [Limits(max_transitions=1000), Limits(max_configurations=100)])
def test_verdict_is_undecided_if_the_search_exceeds_its_limits(limits: Limits) -> None:
    report = check(crowd(20, wrong=True), Register(), limits)
    assert report.verdict is Verdict.UNDECIDED
    assert report.undecided_keys == ["x"]
    assert "key 'x': undecided because the search reached its limits" in report.explain()
    assert check(crowd(8, wrong=True), Register()).verdict is Verdict.VIOLATED
    assert check(crowd(20, wrong=False), Register(), Limits(max_transitions=1000)).verdict is Verdict.LINEARIZABLE


def test_violation_on_one_key_fails_the_history_even_if_another_key_is_undecided() -> None:
    history = History([*crowd(20, wrong=True).operations, read(1, 0, 1, "y")])
    assert check(history, Register(), Limits(max_transitions=1000)).verdict is Verdict.VIOLATED


def long_history(operations: int, clients: int, unknown: float) -> History:
    """Return the history of a correct store with this many clients, each of which always has an operation under way."""
    rng, value, found = random.Random(7), None, []
    for number in range(operations):
        invoked, returned = number - rng.random() * clients, number + rng.random() * clients
        if rng.random() < 0.5:
            found.append(read(value, invoked, returned))
        elif rng.random() < unknown:
            found.append(write(rng.randrange(5), number, OPEN))
        else:
            value = rng.randrange(5)
            found.append(write(value, invoked, returned))
    return History(found)


@pytest.mark.long
def test_search_steps_grow_about_linearly_with_history_length() -> None:
    """This counts steps, not seconds. Ten times the history needs about ten times the steps."""
    short, long = (check(long_history(length, 10, 0.0), Register()) for length in (2_000, 20_000))
    assert short.verdict is long.verdict is Verdict.LINEARIZABLE
    assert long.transitions_tried < 30 * short.transitions_tried


def test_many_writes_with_unknown_outcome_stay_within_the_search_limit() -> None:
    """Two hundred writes never end. The checker tries only those that may explain something."""
    history = long_history(1_000, 5, 0.4)
    assert sum(one.is_open for one in history.operations) > 150
    report = check(history, Register(), Limits(max_transitions=20_000))
    assert report.verdict is Verdict.LINEARIZABLE
    spoilt = History([*history.operations, read(77, 2_000, 2_001)])
    assert check(spoilt, Register(), Limits(max_transitions=20_000)).verdict is not Verdict.LINEARIZABLE


def test_operation_unsupported_by_the_model_raises_bad_history() -> None:
    with pytest.raises(BadHistory, match="the register model does not support append"):
        check(History([append("a", None, 0, 1)]), Register())
    with pytest.raises(BadHistory, match="the text model does not support increment"):
        check(History([increment(1, 1, 0, 1)]), Text())
    with pytest.raises(BadHistory, match="only strings"):
        check(History([append(1, None, 0, 1)]), Text())


def test_operation_that_returns_before_its_invocation_is_rejected() -> None:
    with pytest.raises(ValueError, match="before it was invoked"):
        read(1, 2, 1)


def test_sequential_appends_are_checked_within_the_memory_limit() -> None:
    """The states add up to 200 MB, ten times the limit."""
    appends = [append("x" * 100, None, 2 * number, 2 * number + 1) for number in range(2000)]
    limits = Limits(max_state_bytes=20 << 20)
    assert check(History(appends), Text(), limits).verdict is Verdict.LINEARIZABLE
    [violation] = check(History([*appends, read("", 5000, 5001)]), Text(), limits).violations
    assert violation.linearized_prefix == tuple(appends)


def test_verdict_is_undecided_if_states_exceed_the_memory_limit() -> None:
    appends = [append(f"{number:100}", None, number, number + 1.5) for number in range(200)]
    assert check(History(appends), Text(), Limits(max_state_bytes=100_000)).verdict is Verdict.UNDECIDED
