"""The simulator detects every planted bug, at about the rate that `tests/museum.md` records.

A change of the code changes what each seed does, so a measured rate varies by chance. The limits leave room for that.
If a rate has fallen for a good reason, record it with `python -m tests.simulation.museum NAME`.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import isfunction, signature
from math import ceil
from statistics import geometric_mean
from typing import Any

import pytest

from rayraft.lab.simulation import simulate
from tests.simulation.museum import PAGE, Rate, measure, page, recorded_rates
from tests.simulation.named_tests import CORE_TESTS, NAMED_TESTS
from tests.simulation.support import PLANTED_BUGS, first_failure

pytestmark = pytest.mark.long

DETECTIONS = 3
MAX_FALL, MAX_MEAN_FALL = 6, 2  # the factors by which one rate, and the mean of a group of rates, may fall
GROUPS = 8
RARE = 0.05  # a lower rate takes long to measure, so it gets a test of its own
RATES = recorded_rates()
MEASURED = [name for name, rate in RATES.items() if rate.detections >= DETECTIONS]
COMMON = [name for name in MEASURED if RATES[name].value >= RARE]
CAUGHT = (AssertionError, LookupError, pytest.fail.Exception)


def check_rates(recorded: Mapping[str, Rate]) -> None:
    rates = {name: measure(name, DETECTIONS, ceil(DETECTIONS * MAX_FALL / old.value)) for name, old in recorded.items()}
    fallen = {name: (recorded[name], rate) for name, rate in rates.items() if rate.detections < DETECTIONS}
    assert not fallen, f"these rates have fallen by more than a factor of {MAX_FALL}"
    fall = geometric_mean(recorded[name].value / rate.value for name, rate in rates.items())
    assert fall <= MAX_MEAN_FALL or len(rates) == 1, f"the mean rate has fallen by a factor of {fall:.1f}: {rates}"


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("group", range(GROUPS))
def test_detection_rates_of_planted_bugs_have_not_regressed(group: int) -> None:
    check_rates({name: RATES[name] for name in COMMON[group::GROUPS]})


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", [name for name in MEASURED if name not in COMMON])
def test_detection_rate_of_a_rarely_caught_bug_has_not_regressed(bug: str) -> None:
    check_rates({bug: RATES[bug]})


def test_regressed_detection_rate_fails_the_check() -> None:
    with pytest.raises(AssertionError, match="fallen by more than"):
        check_rates({"a_deposed_leader_is_obeyed": Rate(6, 1)})


@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_planted_bug_accepts_the_arguments_of_the_code_that_it_replaces(bug: str) -> None:
    class CheckingPatch(pytest.MonkeyPatch):
        def setattr(self, target: Any, name: Any, *value: Any, **options: Any) -> None:
            if value and isfunction(value[0]) and isfunction(original := vars(target).get(name)):
                parameters = signature(original).parameters.values()
                keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
                signature(value[0]).bind(*(each for each in parameters if each.kind < each.VAR_POSITIONAL), **keywords)
            super().setattr(target, name, *value, **options)

    with CheckingPatch.context() as patch:
        PLANTED_BUGS[bug].plant(patch)


def test_every_planted_bug_has_a_detection_rate_or_a_dedicated_test() -> None:
    assert list(RATES) == sorted(PLANTED_BUGS)
    assert [name for name, rate in RATES.items() if rate.detections < DETECTIONS and name not in NAMED_TESTS] == []
    assert PAGE.read_text() == page(RATES), "run python -m tests.simulation.museum"


@pytest.mark.slow
@pytest.mark.parametrize("bug", {bug.scenario: name for name, bug in PLANTED_BUGS.items()}.values())
def test_each_mutation_test_scenario_passes_on_unmodified_code(bug: str) -> None:
    assert all(PLANTED_BUGS[bug].scenario(seed).commits for seed in range(3))


@pytest.mark.parametrize("bug", [*NAMED_TESTS, *CORE_TESTS])
def test_planted_bug_is_caught_by_its_dedicated_test(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    named_test = (NAMED_TESTS | CORE_TESTS)[bug]
    named_test()
    PLANTED_BUGS[bug].plant(monkeypatch)
    with pytest.raises(CAUGHT):
        named_test()


def test_simulation_failure_message_names_the_seed_invariant_and_event_number(monkeypatch: pytest.MonkeyPatch) -> None:
    PLANTED_BUGS["answer_before_the_sync"].plant(monkeypatch)
    failure = first_failure(simulate, range(10))
    text = str(failure)
    assert f"seed {failure.seed}" in text
    assert failure.violation.name == "durable before ack"
    assert f"event {failure.violation.event_count}" in text
    assert "starts" in text
