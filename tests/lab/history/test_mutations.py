"""Bugs that are planted in the checker and the readers. Checks that the other tests use, too, must catch each."""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from hypothesis import Phase, given, settings

from rayraft.lab.history import History, Kind, Limits, Operation, Verdict, check, checker, formats, jepsen, models
from rayraft.lab.history.checker import _Configuration, _Search
from rayraft.lab.history.models import KeyValueEntry
from rayraft.lab.history.operations import Recording
from tests.lab.history import test_checker
from tests.lab.history.anomalies import PAIRS
from tests.lab.history.support import brute_force, histories

pytestmark = [pytest.mark.long, pytest.mark.release]

Patch = pytest.MonkeyPatch


def every_pair() -> None:
    for pair in PAIRS.values():
        assert check(History(pair.bad), pair.model).verdict is Verdict.VIOLATED
        assert check(History(pair.good), pair.model).verdict is Verdict.LINEARIZABLE


@settings(max_examples=800, deadline=None, derandomize=True, database=None, phases=[Phase.generate])
@given(histories(5))
def many_histories(history: History) -> None:
    found = check(history, KeyValueEntry(), Limits(max_transitions=2_000)).verdict
    assert found is (Verdict.LINEARIZABLE if brute_force(history) else Verdict.VIOLATED)


# --- the search -------------------------------------------------------------------------------------------------------


def real_time_is_ignored(patch: Patch) -> None:
    def mutant(self: _Search, here: _Configuration) -> Iterator[tuple[int, Operation]]:
        rest = enumerate(self._completed_operations[here.prefix_length :])
        return ((place, one) for place, one in rest if not here.linearized_bitset >> place & 1)

    patch.setattr(_Search, "_candidates", mutant)


def real_time_is_that_of_invocations(patch: Patch) -> None:
    """Only the operation that began first may come next."""
    candidates = _Search._candidates
    patch.setattr(_Search, "_candidates", lambda self, here: iter(list(candidates(self, here))[:1]))


def the_cache_forgets_the_state(patch: Patch) -> None:
    is_new = _Search._is_new
    patch.setattr(_Search, "_is_new", lambda self, here: is_new(self, here._replace(state=None)))


def the_cache_forgets_the_operations(patch: Patch) -> None:
    is_new = _Search._is_new
    patch.setattr(_Search, "_is_new", lambda self, here: is_new(self, here._replace(linearized_bitset=0)))


def the_cache_forgets_what_was_used(patch: Patch) -> None:
    is_new = _Search._is_new
    patch.setattr(_Search, "_is_new", lambda self, here: is_new(self, here._replace(linearized_indeterminate_bitset=0)))


def unknown_operations_certainly_happened(patch: Patch) -> None:
    """They are taken to have happened at the end of time, but never not at all."""
    init = _Search.__init__

    def mutant(self: _Search, operations: list[Operation], *rest: Any) -> None:
        late = {Kind.CAS: True, Kind.INCREMENT: 1}
        init(
            self,
            [
                msgspec.structs.replace(one, returned=1e9, output=late.get(one.kind))
                if one.is_open and one.kind is not Kind.READ
                else one
                for one in operations
            ],
            *rest,
        )

    patch.setattr(_Search, "__init__", mutant)


def unknown_operations_never_happened(patch: Patch) -> None:
    patch.setattr(_Search, "_unknown_successors", lambda self, here, bound: iter(()))


def unknown_operations_happen_again_and_again(patch: Patch) -> None:
    with_unknown = _Search._unknown_successors

    def mutant(self: _Search, here: _Configuration, bound: float) -> Iterator[_Configuration]:
        return (
            found._replace(linearized_indeterminate_bitset=here.linearized_indeterminate_bitset)
            for found in with_unknown(self, here, bound)
        )

    patch.setattr(_Search, "_unknown_successors", mutant)


def unknown_operations_precede_their_invocation(patch: Patch) -> None:
    with_unknown = _Search._unknown_successors
    patch.setattr(_Search, "_unknown_successors", lambda self, here, _: with_unknown(self, here, float("inf")))


def unknown_reads_count(patch: Patch) -> None:
    patch.setattr(Operation, "is_open", property(lambda self: self.returned is None and self.kind is not Kind.READ))


def writes_do_not_wait_for_each_other(patch: Patch) -> None:
    """Writes are treated like reads: the first one that fits is taken, and no other choice is tried."""
    patch.setattr(Operation, "is_read_only", property(lambda self: self.kind in (Kind.READ, Kind.WRITE)))


def a_refused_exchange_is_taken_for_an_exchange(patch: Patch) -> None:
    apply = models.Register.apply

    def mutant(self: models.Register, state: Any, operation: Operation) -> Any:
        if operation.kind is Kind.CAS and state != operation.input[0]:
            return operation.input[1], False
        return apply(self, state, operation)

    patch.setattr(models.Register, "apply", mutant)


def outputs_are_not_compared(patch: Patch) -> None:
    apply = models.KeyValueEntry.apply

    class Anything:
        def __eq__(self, _: object) -> bool:
            return True

        __hash__ = None  # type: ignore[assignment]

    patch.setattr(models.KeyValueEntry, "apply", lambda self, *given: (apply(self, *given)[0], Anything()))


def keys_are_thrown_together(patch: Patch) -> None:
    patch.setattr(History, "by_key", lambda self: {"all": self.operations})


def only_the_first_key_is_checked(patch: Patch) -> None:
    by_key = History.by_key
    patch.setattr(History, "by_key", lambda self: dict(list(by_key(self).items())[:1]))


# The known anomalies catch the other bugs.
SEARCH = [
    real_time_is_that_of_invocations,
    the_cache_forgets_the_operations,
    unknown_operations_certainly_happened,
    unknown_reads_count,
    writes_do_not_wait_for_each_other,
    a_refused_exchange_is_taken_for_an_exchange,
    outputs_are_not_compared,
    only_the_first_key_is_checked,
]


@pytest.mark.parametrize("plant", SEARCH)
def test_random_histories_catch_each_planted_checker_bug(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    plant(monkeypatch)
    with pytest.raises((AssertionError, TypeError)):
        many_histories()


def test_checks_used_for_mutation_testing_pass_on_the_unmodified_checker() -> None:
    many_histories()
    every_pair()


@pytest.mark.parametrize(
    "plant",
    [
        real_time_is_ignored,
        the_cache_forgets_the_state,
        the_cache_forgets_what_was_used,
        unknown_operations_never_happened,
        unknown_operations_happen_again_and_again,
        unknown_operations_precede_their_invocation,
        keys_are_thrown_together,
    ],
)
def test_known_anomalies_catch_each_planted_checker_bug(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    plant(monkeypatch)
    monkeypatch.setattr(checker, "check_zones", lambda operations, initial: None)  # which needs no search
    with pytest.raises(AssertionError):
        every_pair()


def test_planted_bug_that_reports_undecided_as_linearizable_is_caught(monkeypatch: Patch) -> None:
    monkeypatch.setattr(checker.Report, "verdict", property(lambda self: Verdict.LINEARIZABLE))
    with pytest.raises(AssertionError):
        test_checker.test_verdict_is_undecided_if_the_search_exceeds_its_limits(checker.Limits(max_transitions=1000))


# --- the readers ------------------------------------------------------------------------------------------------------

LATE = """INFO  jepsen.util - 0 :invoke :write 1
INFO  jepsen.util - 0 :info :write :timed-out
INFO  jepsen.util - 1 :invoke :read nil
INFO  jepsen.util - 1 :ok :read nil
INFO  jepsen.util - 1 :invoke :read nil
INFO  jepsen.util - 1 :ok :read 1
"""
FAILED = LATE.replace(":info", ":fail")


def the_log_is_understood() -> None:
    for text, verdict in ((LATE, Verdict.LINEARIZABLE), (FAILED, Verdict.VIOLATED)):
        recorded = formats.parse(text)
        assert check(recorded.history, recorded.model).verdict is verdict


def a_timeout_is_an_answer(patch: Patch) -> None:
    add = jepsen._Pairing.add

    def mutant(self: Any, event: Any, timestamp: int) -> None:
        add(self, event._replace(type=event.type.replace("info", "ok")), timestamp)

    patch.setattr(jepsen._Pairing, "add", mutant)


def a_failure_may_have_happened(patch: Patch) -> None:
    patch.setattr(Recording, "drop", lambda self, ticket: None)


def a_timeout_did_not_happen(patch: Patch) -> None:
    add = jepsen._Pairing.add

    def mutant(self: Any, event: Any, timestamp: int) -> None:
        add(self, event._replace(type=event.type.replace("info", "fail")), timestamp)

    patch.setattr(jepsen._Pairing, "add", mutant)


@pytest.mark.parametrize("plant", [a_timeout_is_an_answer, a_failure_may_have_happened, a_timeout_did_not_happen])
def test_sample_jepsen_logs_catch_each_planted_parser_bug(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    the_log_is_understood()
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        the_log_is_understood()
