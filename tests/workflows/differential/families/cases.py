"""One case: a generated family, one scenario, and crashes, restarts, retention and polling at random points."""

import random
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import rayraft
from rayraft.machine.coordination.runs import CANCELLED, DONE, FAILED, INTERNAL, Run
from rayraft.workflows.engine import suspension
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.flow import count_entries_before_step
from tests.workflows.differential.families import plain
from tests.workflows.differential.families.cluster import Cluster
from tests.workflows.differential.families.ledger import CALL, Ledger, Outage
from tests.workflows.differential.families.programs import ROOT, RUN_TIMEOUT, Family, cleanup_of, parent_of
from tests.workflows.differential.families.world import MESSAGE, world

LIBRARY = Path(__file__).with_name("library.py")
MODULE = "users_family"
SCENARIOS = "cancel", "timeout", "edit", "rewind", "cancel", "rerun", "terminate", "edit", "timeout", "retry", "none"
MAX_WAITS = 100
POINTS_PER_PLACE = 4  # an estimate


@cache
def _library(is_plain: bool) -> Any:
    text = LIBRARY.read_text()
    return compile(text.replace("import rayraft\n", "\n") if is_plain else text, str(LIBRARY), "exec")


def load(family: Family, *, bug: str = "", is_plain: bool = False) -> Any:
    """Import the user's module anew, as each start of a program does, and return the root's function."""
    module = sys.modules[MODULE] = ModuleType(MODULE)
    vars(module).update(__file__=str(LIBRARY), rayraft=plain)
    exec(_library(is_plain), vars(module))
    exec(compile(family.source, "<family>", "exec"), vars(module))
    vars(module).update(BUG=bug)
    if is_plain:
        vars(module).update(give_up=lambda: plain.Finished(0))
    return vars(module)[ROOT]


def state_of(run: Run | None) -> str:
    return "missing" if run is None else "unfinished" if run.outcome is None else run.outcome[0]


@contextmanager
def eager_suspension() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(suspension, "SUSPEND_AFTER_SECONDS", 0.0)
        patch.setattr(suspension, "REPLAY_STEPS_PER_SECOND", 1e9)
        yield


class Case:
    """The seed fixes the program and the points. The operating system decides how the threads interleave."""

    def __init__(self, seed: int, scenario: str = "", point: int | None = None) -> None:
        self._seed, self._random = seed, random.Random(f"case {seed}")
        self.scenario = scenario or SCENARIOS[seed % len(SCENARIOS)]
        self._is_started = self._random.random() < 0.8 or self.scenario == "edit"
        self.family = Family(seed, self.scenario, is_started=self._is_started)
        self._target = self._random.choice([*self.family.members]) if self._random.random() < 0.4 else ROOT
        if self.scenario == "timeout":
            self.family = Family(seed, self.scenario, is_started=self._is_started, timed=self._target)
        self._span = POINTS_PER_PLACE * len(self.family.places) + 4 * len(self.family.members)
        self._point = self._random.randrange(self._span) if point is None else point
        self.reached_point = self._is_cancelled = False
        self._interrupted: list[str] = []  # the runs that the cancellation found unfinished or not yet created
        self._handle: rayraft.Flow | None = None  # of the first start
        self._log: list[str] = []

    def check(self) -> None:
        self._ledger = ledger = Ledger(self.family)
        self._cluster = cluster = Cluster(ledger.observe)
        self._operator = cluster.operator
        ledger.pass_point, ledger.group = cluster.network.pass_point, cluster.operator.name
        world.ledger, world.coordinator = ledger, cluster.coordinator
        try:
            with eager_suspension():
                disturbances = [self._crash] * 4 + [self._delete_children, self._poll, self._restart]
                for action in self._random.choices(disturbances, k=self._random.choice([0, 1, 2, 4, 8])):
                    cluster.at_point(self._random.randrange(2 * self._span), action)
                getattr(self, f"_scenario_{self.scenario}")()
                self._check_outcome()
        except Exception as error:
            states = {name: state_of(run) for name, run in cluster._runs().items()}
            about = "\n".join([*self._log, str(states), self.family.source])
            raise AssertionError(f"seed {self._seed}, {self.scenario}: {error!r}\n{about}") from error
        finally:
            cluster.close()
            sys.modules.pop(MODULE, None)

    def _note(self, event: str) -> None:
        self._log.append(f"point {self._cluster.network.points}: {event}")

    def _flow(self, name: str = ROOT) -> rayraft.Flow:
        return rayraft.Flow(self._operator, name)

    def _state(self, name: str) -> str:
        return state_of(self._cluster.runs().get(name))

    def _launch(self, family: Family, bug: str = "") -> None:
        """Run the user's program."""
        handle = self._operator if self._is_started else self._cluster.coordinator
        flow = rayraft.Flow(handle, ROOT, load(family, bug=bug), 1)
        if self.scenario == "timeout" and self._target == ROOT:
            flow = flow.options(timeout=RUN_TIMEOUT)

        def program() -> None:
            with suppress(Exception):  # the outcome is read from the coordinator
                flow.result()

        if self._is_started:
            flow.start()
            self._handle = self._handle or flow
        else:
            self._cluster.run_program(program)

    def _drive(self, until: Callable[[], Any] = lambda: False) -> None:
        """Whenever all runs are at rest, end the wait of one. Return if there is none."""
        for _ in range(MAX_WAITS):
            self._cluster.settle()
            assert not self._ledger.violations, self._ledger.violations[0]
            if until():
                return
            runs = self._cluster.suspended()
            waiting = [name for name, run in runs.items() if run.listens or run.until]
            if not waiting:
                return
            self._random.choice([self._delete_children, self._poll, lambda: None, lambda: None])()
            if runs[name := self._random.choice(waiting)].listens:
                self._note(f"send to {name}")
                self._flow(name).send(MESSAGE)
            else:
                self._note("two hours pass")
                self._cluster.pass_time(7200)
        raise AssertionError("a run waits again and again")

    def _drive_to_failure(self, name: str) -> None:
        """Leave the other runs waiting, or let them finish too."""
        is_eager = self._random.random() < 0.6
        self._drive(lambda: is_eager and self._state(name) in (FAILED, CANCELLED))
        assert self._state(name) in (FAILED, CANCELLED), f"the failure reaches {name}"
        self._poll()

    def _retry(self, name: str, step: int | None = None) -> None:
        self._note(f"retry {name}, step={step}")
        assert self._flow(name).retry(step)
        if name == ROOT and not self._is_started:
            self._launch(self.family)

    def _check_outcome(self) -> None:
        """Whatever has happened, the family ends with the result and the side effects of the plain functions."""
        self._drive()
        unfinished = [name for name, run in self._cluster.runs().items() if state_of(run) != DONE]
        assert not unfinished, f"{unfinished} do not finish"
        world.ledger = expected = plain.Ledger(self._ledger.corrected)
        result = plain.Flow(None, ROOT, load(self.family, is_plain=True), 1).result()
        assert self._flow().result() == result, "the result is that of the plain function"
        assert not (differences := {*self._ledger.effects} ^ expected.effects), f"the effects differ: {differences}"
        self._expire()
        assert not self._cluster.runs(), "every run expires in the end"

    # --- disturbances, which change nothing ---------------------------------------------------------------------------

    def _crash(self) -> None:
        executions = sorted(self._cluster.executions(), key=lambda run: run.name)
        for run in [run for run in executions if self._random.random() < 0.8]:
            self._note(f"crash {run.name}")
            self._ledger.killed.add(run.fence)
            run.abandon()

    def _restart(self) -> None:
        self._note("restart the coordinator")
        self._cluster.restart()

    def _expire(self) -> None:
        rayraft.Flows(self._operator).set_retention(1)
        for _ in range(5):
            self._cluster.pass_time(2)
        rayraft.Flows(self._operator).set_retention(None)

    def _delete_children(self) -> None:
        """Delete whatever can be deleted, by retention or by hand. A child stays until its parent is done."""
        runs = self._cluster.runs()
        states = {name: state_of(run) for name, run in runs.items()}
        owned = [name for name in runs if states.get(parent_of(name), DONE) != DONE]
        needs_retry = [name for name in {*runs} - {*owned} if states[name] in (FAILED, CANCELLED) or runs[name].cancel]
        if states.get(ROOT) != "unfinished" or needs_retry:
            return  # the scenario still needs these runs
        self._note(how := self._random.choice(["expire", "forget each", "forget all"]))
        if how == "expire":
            self._expire()
        elif how == "forget all":
            rayraft.Flows(self._operator).forget(state=(DONE, FAILED, CANCELLED))
        else:
            for name in [name for name in runs if name in owned or states[name] == DONE]:
                assert not (self._flow(name).forget() and name in owned), (
                    f"{name} was deleted before its parent was done"
                )
        assert not (lost := {*owned} - {*self._cluster.runs()}), f"{lost} were deleted before their parents were done"

    def _poll(self) -> None:
        """Wait for the result as the first version of the program does."""

        def snapshot() -> Any:
            return {
                name: (run.code, run.outcome, [*run.steps], run.token) for name, run in self._cluster.runs().items()
            }

        if (flow := self._handle) is not None:
            if self._state(ROOT) == "unfinished" and self._random.random() < 0.3 and flow._function is not None:
                flow = rayraft.Flow(self._operator, ROOT, flow._function[0], 1)
            self._note("poll")
            before = snapshot()
            with suppress(TimeoutError, CancelledError, Outage, rayraft.FlowStopped):
                flow.result(timeout=0)
            assert snapshot() == before, "waiting for a result changes nothing"

    # --- scenarios ----------------------------------------------------------------------------------------------------

    def _scenario_none(self) -> None:
        self._launch(self.family)

    def _interrupt(self) -> None:
        self.reached_point, target = True, self._target
        if self.scenario == "timeout":
            self._cluster.pass_time(7200)  # the sleeps end first, and a worker may take one of those runs
        runs = self._cluster.runs()
        if state_of(runs.get(target)) != "unfinished":
            return
        reached = self.family.cancelled_with(target)
        self._interrupted = [name for name in reached if state_of(runs.get(name)) != DONE]
        self._is_cancelled = True
        if is_late := self._random.random() < 0.6:
            self._cluster.network.delay_notifications()
        self._note(f"{self.scenario} {target}{', with late notifications' * is_late}")
        executing = {name: run.token for name, run in runs.items() if run.ticket}
        if self.scenario == "timeout":
            self._cluster.pass_time(RUN_TIMEOUT + 1)
        else:
            assert getattr(self._flow(target), self.scenario)()
        self._ledger.forbid_steps(reached, executing)
        if target == ROOT and self._random.random() < 0.25:
            self._cluster.at_point(self._cluster.network.points + self._random.randrange(12), self._retry_early)

    def _retry_early(self) -> None:
        """Retry the root before it has seen its cancellation, or while the family cleans up."""
        if self._is_cancelled and self._state(ROOT) != DONE:
            self._is_cancelled = False
            self._ledger.allow_steps()
            self._retry(ROOT)

    def _check_cancelled(self) -> None:
        ledger, family, runs = self._ledger, self.family, self._cluster.runs()
        states = {name: state_of(runs[name]) for name in self._interrupted if name in runs}
        allowed = (CANCELLED,) if self.scenario == "terminate" else (CANCELLED, DONE)
        assert all(state in allowed for state in states.values()), f"{states} after the cancellation"
        cancelled = [name for name, state in states.items() if state == CANCELLED and self.scenario != "terminate"]
        begun = {ledger.run_of(label) for label, _ in ledger.effects}
        for name in family.members:
            label = cleanup_of(name)
            assert name in cancelled or label not in ledger.cleanups, f"{name} cleaned up, but is not cancelled"
            if name in cancelled and (name in begun or label in ledger.cleanups):
                assert label in ledger.completed, f"{name} is cancelled without its cleanup"
        branches = {family.places[label][:2] for label in ledger.completed & family.places.keys()}
        for label, last in family.last_steps.items():
            if ledger.run_of(last) in cancelled and family.places[last][:2] in branches:
                assert ledger.completed & {last, label}, f"the {label} is missing"

    def _scenario_cancel(self) -> None:
        ledger, target = self._ledger, self._target
        self._cluster.at_point(self._point, self._interrupt)
        self._launch(self.family)
        self._drive(lambda: self._interrupted)
        if not self._is_cancelled:
            return
        self._is_cancelled = False
        self._check_cancelled()
        if self._state(target) == CANCELLED:
            self._drive_to_failure(top := self.family.last_to_fail(target))
            ledger.allow_steps()
            if top != target and self.scenario != "timeout":  # a retry does not overrule an operator
                self._retry(target)
            self._retry(top)
            return
        ledger.allow_steps()
        for name in self._interrupted:
            if self._state(name) == CANCELLED:
                self._retry(name)
                self._drive()

    _scenario_timeout = _scenario_terminate = _scenario_cancel

    def _fail(self, *, reaches_root: bool, in_code: bool = False) -> str:
        """Launch the family with a step that fails. Return the last run to fail."""
        tops = {label: self.family.last_to_fail(self.family.places[label].run) for label in self.family.steps}
        labels = [label for label, top in tops.items() if top == ROOT or not reaches_root]
        label = self._random.choice([*labels, *[each for each in labels if self._ledger.run_of(each) != ROOT] * 3])
        if self.scenario == "rewind" and self._random.random() < 0.6:
            label = labels[-1]
        self._note(f"{label} fails")
        self._ledger.outage = "" if in_code else label
        self._launch(self.family, label if in_code else "")
        self._drive_to_failure(tops[label])
        self._ledger.outage = ""
        return tops[label]

    def _scenario_retry(self) -> None:
        self._retry(self._fail(reaches_root=False))

    def _scenario_rerun(self) -> None:
        self._fail(reaches_root=True, in_code=True)
        self._note("rerun with fixed code")
        self._launch(self.family)

    def _scenario_rewind(self) -> None:
        self._fail(reaches_root=True)
        family, history = self.family, self._cluster.runs()[ROOT].steps
        calls = [CALL.match(step[0]) for key, step in history.items() if not key.startswith(INTERNAL)]
        numbers: dict[str, int] = {}
        for number, call in enumerate(calls, 1):
            if call and not family.places[call[2]].branch:
                numbers.setdefault(call[2], number)
        # All children of a window have the same place, so only its first one begins a statement.
        choices = [each for each in numbers if not each.endswith(tuple("bcde"))]
        if not choices:
            self._retry(ROOT)
            return
        first = family.places[label := self._random.choice(choices)].number
        if self._random.random() < 0.7:
            self._ledger.corrected = label
        self._note(f"rewind to {label}")
        run = self._flow(ROOT)
        entries = count_entries_before_step([HistoryEntry.load(*each) for each in history.items()], numbers[label])
        while blockers := run._coordinator.rewind_blockers(ROOT, entries):
            self._flow(blockers[0]).terminate()
        self._ledger.rewind({each for each in family.places if family.place_in_root(each).number >= first})
        self._retry(ROOT, numbers[label])

    def _scenario_edit(self) -> None:
        ledger, old = self._ledger, self.family
        self._launch(old)
        self._drive(lambda: self._cluster.runs()[ROOT].listens or self._random.random() < 0.5)
        if self._state(ROOT) != "unfinished":
            return
        place, kind = self._random.choice(old.edits)
        new = Family(self._seed, self.scenario, is_started=True, edit=(place.number, kind))
        self._note(f"edit: {kind} at statement {place.number}")
        completed, effects = {*ledger.completed}, len(ledger.effects)
        children = {name for name in self._cluster.runs() if parent_of(name) == ROOT}
        self._launch(new)
        self._poll()
        self._drive()
        if self._state(ROOT) == DONE:
            later = [each for each in completed if each in old.places and place.precedes(old.places[each])]
            assert not (kind == "insert" and later), f"a new step ran before {later} were replayed"
            self.family = new
            return
        with pytest.raises(
            (rayraft.FlowStopped, rayraft.BadCall), match=f"of the run '{ROOT}'|already exists"
        ) as raised:
            (self._handle or self._flow()).result(timeout=0)
        is_conflict = raised.type is rayraft.BadCall  # an inline child in flight has no history entry to mismatch
        assert kind == "change" or not is_conflict
        new_work = [label for label, _ in ledger.effects[effects:] if ledger.run_of(label) == ROOT]
        new_work += {name for name in self._cluster.runs() if parent_of(name) == ROOT} - children
        assert not new_work, f"{new_work} ran before the mismatch stopped the run"
        earlier = [each for each in old.steps if old.places[each].precedes(place)]
        assert {*earlier} <= completed, "an edit after the end of the history does not stop the run"
        self._note("restore the code")
        if self._random.random() < 0.5 or is_conflict:
            self._launch(old)
        else:
            with suppress(TimeoutError):
                self._flow().result(timeout=0)
