"""Checks each side effect as it happens, against what the coordinator has committed and what the operator has done."""

import re
import threading
from collections import Counter
from collections.abc import Callable, Collection

import rayraft
from rayraft.machine.coordination.runs import DONE, INTERNAL, Run
from tests.workflows.differential.families.programs import ROOT, Family
from tests.workflows.differential.families.world import result_of

CALL = re.compile(r"([\w.]+)\('([^']*)'")
MAX_RESULT_ENTRIES = 2  # per child: one for all calls of `wait_first`, and one for `result`


class Outage(Exception):
    pass


class Ledger:
    """The side effects of one case.

    1. A completed step never runs again, unless the operator rewinds past it.
    2. After a cancellation, only the executions that were under way start steps, at most one in each branch.
    3. A history has a bounded number of entries per child.
    """

    def __init__(self, family: Family) -> None:
        self._family, self._lock = family, threading.Lock()
        self.pass_point: Callable[[], None] = lambda: None
        self.group = ""
        self.violations: list[str] = []
        self.effects: list[tuple[str, int]] = []
        self.completed: set[str] = set()  # the labels of recorded steps, and the names of recorded children
        self.cleanups: dict[str, str] = {}  # the run that has begun each cleanup step
        self.killed: set[str] = set()  # the fences of crashed executions
        self.outage = self.corrected = ""  # the labels of a step that fails, and of one whose data has changed
        self._cancelled: dict[str, str] = {}  # the fence suffix of each run's execution at its cancellation, or ""
        self._late_steps: Counter[object] = Counter()
        self._performed: set[tuple[str, str]] = set()
        self._failed: set[str] = set()  # ``fetch`` always raises, and is completed unless it is among these
        self._scanned: dict[str, object] = {}

    def run_of(self, label: str) -> str:
        return self._family.places[label].run if label in self._family.places else ROOT

    # --- called by workflows ------------------------------------------------------------------------------------------

    def perform(self, label: str, x: int, bug: str) -> int:
        with self._lock:
            if fence := self._begin(label):
                self.effects.append((label, x))
                self._check_cancellation(label, fence)
        self.pass_point()
        if label in (bug, self.outage):
            self._failed.add(label)
            raise Outage(label)
        return result_of(label, x, self.corrected)

    def clean_up(self, label: str) -> None:
        with self._lock:
            if self._begin(label):
                self.cleanups[label] = rayraft.this_step().run
        self.pass_point()

    def _begin(self, label: str) -> str:
        """Return the fence of the calling execution, or nothing if its process counts as dead."""
        fence = rayraft.this_step().fence
        if fence in self.killed or not fence.startswith(f"{self.group}/"):
            return ""
        if label in self.completed or (label, fence) in self._performed:
            self.violations.append(f"the completed step {label} ran again")
        self._performed.add((label, fence))
        return fence

    def _check_cancellation(self, label: str, fence: str) -> None:
        if (suffix := self._cancelled.get(self.run_of(label))) is not None:
            self._late_steps[branch := self._family.places[label][:2]] += 1
            if not (suffix and fence.endswith(suffix)) or self._late_steps[branch] > 1:
                self.violations.append(f"the step {label} started after the cancellation")

    # --- called by the test -------------------------------------------------------------------------------------------

    def observe(self, runs: dict[str, Run]) -> None:
        """Note what the coordinator has committed."""
        with self._lock:
            for name, run in runs.items():
                is_done = run.outcome is not None and run.outcome[0] == DONE
                if self._scanned.get(name) != (version := (run.token, len(run.steps), is_done)):
                    self._scanned[name] = version
                    self._scan(name, run, is_done)

    def _scan(self, name: str, run: Run, is_done: bool) -> None:
        results: Counter[str] = Counter()
        for key, (call, _, succeeded, *_) in run.steps.items():
            if key.startswith(INTERNAL) or not (match := CALL.match(call)):
                continue
            if succeeded or (match[1] == "fetch" and match[2] not in self._failed):
                self.completed.add(match[2])
                results[match[2]] += match[1] == "Flow.result"
        if max(results.values(), default=0) > MAX_RESULT_ENTRIES:
            self.violations.append(f"the history of {name} has several entries per child: {results}")
        if is_done:
            self.completed.update(label for label, _ in self.effects if self.run_of(label) == name)
            self.completed.update(label for label, owner in self.cleanups.items() if owner == name)

    def forbid_steps(self, names: Collection[str], tokens: dict[str, int]) -> None:
        """Note that these runs are cancelled. ``tokens`` identifies the executions that may not know that yet."""
        with self._lock:
            self._cancelled = {name: f":{tokens[name]}" if name in tokens else "" for name in names}

    def allow_steps(self) -> None:
        self._cancelled = {}

    def rewind(self, labels: Collection[str]) -> None:
        """Expect these steps to run again."""
        with self._lock:
            self.effects = [each for each in self.effects if each[0] not in labels]
            self.completed -= {*labels}
