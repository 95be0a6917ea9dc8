"""The simulator's invariants can fail: it detects planted bugs. Named tests catch those that it rarely reaches."""

from inspect import isfunction, signature
from typing import Any

import pytest

from rayraft.lab.simulation import SimulationFailed, simulate
from tests.lab.simulation import actor_mutations, archive_mutations, mixed_mutations, mutations  # noqa: F401  # they register their bugs
from tests.lab.simulation.named_tests import CORE_TESTS, NAMED_TESTS
from tests.lab.simulation.support import PLANTED_BUGS, Plant, PlantedBug, first_failure

pytestmark = [pytest.mark.long, pytest.mark.release]

MAX_RUNS = 200  # a change of the code changes what each seed does, so the first seed may miss its bug
CAUGHT = (AssertionError, LookupError, pytest.fail.Exception)


class CheckingPatch(pytest.MonkeyPatch):
    """Rejects a replacement that does not accept the original's arguments, which any test would seem to catch."""

    def setattr(self, target: Any, name: Any, *value: Any, **options: Any) -> None:
        if value and isfunction(value[0]) and isfunction(original := vars(target).get(name)):
            parameters = signature(original).parameters.values()
            keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
            signature(value[0]).bind(*(each for each in parameters if each.kind < each.VAR_POSITIONAL), **keywords)
        super().setattr(target, name, *value, **options)


def violated_invariant(bug: PlantedBug, seed: int) -> str | None:
    try:
        bug.scenario(seed)
    except SimulationFailed as failure:
        if isinstance(failure.violation.__cause__, AttributeError | NameError | TypeError):
            raise AssertionError("the patch does not fit the code") from failure
        return failure.violation.name
    return None


@pytest.mark.parametrize("bug", PLANTED_BUGS, ids=lambda bug: bug.plant.__name__)
def test_simulator_detects_each_planted_bug(bug: PlantedBug) -> None:
    with CheckingPatch.context() as patch:
        bug.plant(patch)
        assert bug.invariant in (violated_invariant(bug, bug.first_seed + run) for run in range(MAX_RUNS))


@pytest.mark.parametrize("plant", [*NAMED_TESTS, *CORE_TESTS])
def test_planted_bug_is_caught_by_its_dedicated_test(plant: Plant) -> None:
    named_test = (NAMED_TESTS | CORE_TESTS)[plant]
    named_test()
    with CheckingPatch.context() as patch:
        plant(patch)
        with pytest.raises(CAUGHT):
            named_test()


def test_simulation_failure_message_names_the_seed_invariant_and_event_number(monkeypatch: pytest.MonkeyPatch) -> None:
    mutations.answer_before_the_sync(monkeypatch)
    failure = first_failure(simulate, range(10))
    text = str(failure)
    assert f"seed {failure.seed}" in text
    assert failure.violation.name == "durable before ack"
    assert f"event {failure.violation.event_count}" in text
    assert "starts" in text
