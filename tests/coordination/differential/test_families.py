"""Workflows with children keep their rules under cancellation, timeouts, retention, retries, rewinds and edits.

``python -m tests.coordination.differential.families FIRST COUNT`` checks other seeds.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from rayraft.client.waiting import SyncOrAsync
from rayraft.coordination.flow import Flow
from rayraft.coordination.replay import calls
from rayraft.coordination.replay.children import ChildResult, ParentCall
from rayraft.coordination.replay.gate import ReplayGate
from rayraft.coordination.replay.loop import ReplayLoop
from rayraft.machine.coordination.children import Parenting
from rayraft.machine.coordination.runs import DONE, FAILED
from rayraft.machine.coordination.workflows import Workflows
from tests.coordination.differential.families import cluster
from tests.coordination.differential.families.cases import Case

# A generated function creates its coroutines before the loop that a crash keeps from running them.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
CHUNK = 250


def check(seeds: range) -> None:
    for seed in seeds:
        Case(seed).check()


def check_every_point(seed: int, scenario: str) -> int:
    """Interrupt a family at each of its points in turn. Return how many there are."""
    for point in itertools.count():
        (case := Case(seed, scenario, point)).check()
        if not case.reached_point:
            break
    return point


@pytest.mark.long
def test_generated_parent_child_workflows_keep_their_invariants() -> None:
    check(range(44))


@pytest.mark.slow
def test_more_generated_parent_child_workflows_keep_their_invariants() -> None:
    check(range(44, 176))


@pytest.mark.slow
def test_parent_child_invariants_hold_when_cancelled_at_every_point() -> None:
    assert check_every_point(200, "cancel") > 30


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("scenario", ["cancel", "timeout", "terminate"])
def test_parent_child_invariants_hold_when_interrupted_at_every_point(scenario: str) -> None:
    assert sum(check_every_point(seed, scenario) for seed in range(10)) > 300


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", range(0, 10_000, CHUNK))
def test_ten_thousand_parent_child_workflows_keep_their_invariants(first: int) -> None:
    check(range(first, first + CHUNK))


# --- the test can fail ------------------------------------------------------------------------------------------------


class Symptom(NamedTuple):
    scenario: str
    message: str  # a regular expression
    source: str = ""  # a regular expression for the programs that the bug can affect; the others are skipped
    first_seed: int = 0  # shortens the search for a bug that few cases show


def busy_tasks_go_on(patch: pytest.MonkeyPatch) -> Symptom:
    async def at_once() -> bool:
        return True

    may_start = calls.InlineStepCall._may_start
    patch.setattr(calls.InlineStepCall, "_may_start", lambda self: SyncOrAsync(may_start(self).result, at_once))
    return Symptom("cancel", "started after the cancellation", r"work_async\(f")


def late_children_escape(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(Workflows, "_is_late", lambda *_: False)
    return Symptom("cancel", "after the cancellation", "for child in")


def cancellation_stops_at_finished_children(patch: pytest.MonkeyPatch) -> Symptom:
    children = Parenting._children
    patch.setattr(Parenting, "_children", lambda self, name: [] if self.state(name) == DONE else children(self, name))
    return Symptom("cancel", "after the cancellation", r"main_\d+_\d+, x\)\.start", first_seed=746)


def returning_runs_end_as_cancelled(patch: pytest.MonkeyPatch) -> Symptom:
    finish = Workflows.finish

    def discarding(self: Any, ticket: str, well: bool, *rest: Any) -> Any:
        return finish(self, ticket, well and not (ticket in self.taken and self.runs[self.taken[ticket]].cancel), *rest)

    patch.setattr(Workflows, "finish", discarding)
    return Symptom("cancel", "cancelled without its cleanup", "for child in")


def new_steps_overtake_the_replay(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(ReplayGate, "on_claim", lambda self, claim: self.unreplayed.clear())
    return Symptom("edit", "ran again|ran before", "async def task")


def detached_children_expire(patch: pytest.MonkeyPatch) -> Symptom:
    needed_by = Parenting.needed_by
    patch.setattr(
        Parenting, "needed_by", lambda self, name, *rest: self.runs[name].parent and needed_by(self, name, *rest)
    )
    return Symptom("none", "deleted before", "detached")


def names_are_reused_with_other_arguments(patch: pytest.MonkeyPatch) -> Symptom:
    report = Flow._report_conflict
    patch.setattr(Flow, "_report_conflict", lambda self, parent: report(self, None))
    return Symptom("none", "plain function|effects differ", "except BadCall")


def rewinds_keep_later_children(patch: pytest.MonkeyPatch) -> Symptom:
    link = Parenting._link
    patch.setattr(Parenting, "_link", lambda self, parent, child, position=None: link(self, parent, child))
    return Symptom("rewind", "effects differ|do not finish", "main/")


def retried_children_keep_their_code(patch: pytest.MonkeyPatch) -> Symptom:
    takes_code = Workflows._takes_code
    patch.setattr(Workflows, "_takes_code", lambda self, name, *rest: "/" not in name and takes_code(self, name, *rest))
    return Symptom("rerun", "do not finish", r"x \+= .*child")


def timed_out_children_are_not_retried(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(Workflows, "_is_retried_with_parent", lambda self, name, told: self.is_in(name, [FAILED]))
    return Symptom("timeout", "do not finish", r"timeout=")


def waiting_parents_keep_their_workers(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(ParentCall, "may_suspend", lambda *_: False)
    patch.setattr(cluster, "WAIT_TIMEOUT", 1.0)
    return Symptom("none", "is suspended", r"x \+= .*child")


def each_wait_records_every_child(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(ChildResult, "of", ChildResult)
    return Symptom("none", "several entries per child", "wait_first")


def waiting_restores_old_code(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(Workflows, "_takes_code", lambda *_: True)
    return Symptom("edit", "waiting for a result changes nothing")


def large_errors_are_truncated(patch: pytest.MonkeyPatch) -> Symptom:
    pack = calls.pack_step_error

    def truncating(error: Any, *rest: Any) -> bytes:
        if hasattr(error, "page"):
            error = type(error)(str(error), page=error.page[:1000])
        return pack(error, *rest)

    patch.setattr(calls, "pack_step_error", truncating)
    return Symptom("none", "do not finish|plain function|effects differ", "fetch")


def timers_advance_the_clock_of_steps(patch: pytest.MonkeyPatch) -> Symptom:
    patch.setattr(ReplayLoop, "_caller_skew", lambda self: self._clock_skew)
    return Symptom("none", "do not finish", "upload_later")


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        busy_tasks_go_on,
        late_children_escape,
        cancellation_stops_at_finished_children,
        returning_runs_end_as_cancelled,
        new_steps_overtake_the_replay,
        detached_children_expire,
        names_are_reused_with_other_arguments,
        rewinds_keep_later_children,
        retried_children_keep_their_code,
        timed_out_children_are_not_retried,
        waiting_parents_keep_their_workers,
        each_wait_records_every_child,
        waiting_restores_old_code,
        large_errors_are_truncated,
        timers_advance_the_clock_of_steps,
    ],
)
def test_parent_child_workflow_check_detects_a_planted_bug(
    plant: Callable[..., Symptom], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "WAIT_TIMEOUT", 5.0)  # a case that hangs only delays the search
    symptom = plant(monkeypatch)
    cases = (Case(seed, symptom.scenario) for seed in range(symptom.first_seed, 5000))
    assert any(shows(case, symptom) for case in cases if re.search(symptom.source, case.family.source))


def shows(case: Case, symptom: Symptom) -> bool:
    try:
        case.check()
    except AssertionError as error:
        return bool(re.search(symptom.message, str(error).partition("\n")[0]))
    return False
