"""Workflows with children keep their rules under cancellation, timeouts, retention, retries, rewinds and edits.

``python -m tests.workflows.differential.families FIRST COUNT`` checks other seeds.
"""

import itertools
from collections.abc import Callable

import pytest

from rayraft.machine.coordination.children import Parenting
from rayraft.workflows.effects.children import ChildResult
from rayraft.workflows.flow import Flow
from tests.soak import Seeds
from tests.workflows.differential.families.cases import Case

# A generated function creates its coroutines before the loop that a crash keeps from running them.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
INTERRUPTIONS = "cancel", "timeout", "terminate"
SMALL_FAMILY = 200  # the seed of a family with few points


def check_every_point(seed: int, scenario: str) -> int:
    """Interrupt a family at each of its points in turn. Return how many there are."""
    for point in itertools.count():
        (case := Case(seed, scenario, point)).check()
        if not case.reached_point:
            break
    return point


@pytest.mark.long
def test_generated_parent_child_workflows_keep_their_invariants(seeds: Seeds) -> None:
    for seed in seeds(33, soak=275):
        Case(seed).check()


@pytest.mark.long
def test_parent_child_invariants_hold_when_interrupted_at_every_point(seeds: Seeds) -> None:
    assert sum(check_every_point(SMALL_FAMILY + seed, INTERRUPTIONS[seed % 3]) for seed in seeds(1, soak=3)) > 30


# --- the test can fail ------------------------------------------------------------------------------------------------


def detached_children_expire(patch: pytest.MonkeyPatch) -> None:
    needed_by = Parenting.needed_by
    patch.setattr(
        Parenting, "needed_by", lambda self, name, *rest: self.runs[name].parent and needed_by(self, name, *rest)
    )


def names_are_reused_with_other_arguments(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Flow, "_refuse_conflict", lambda self, parent: iter(()))


def each_wait_records_every_child(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChildResult, "of", ChildResult)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "seed", "message"),
    [
        (detached_children_expire, 1, "deleted before"),
        (names_are_reused_with_other_arguments, 16, "plain function|effects differ"),
        (each_wait_records_every_child, 24, "several entries per child"),
    ],
)
def test_parent_child_workflow_check_detects_a_planted_bug(
    plant: Callable[..., None], seed: int, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each seed generates a family that the bug affects, so a change of the generator may need other seeds."""
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=f"^seed {seed}, none: .*({message})"):
        Case(seed, "none").check()
