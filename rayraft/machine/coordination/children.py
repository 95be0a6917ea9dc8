"""The links between workflow runs: which runs a parent needs, waits for, and retries with its own code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from rayraft.machine.coordination.flows import Scheduling
from rayraft.machine.coordination.runs import CANCELLED, DONE, LEFT, NO_STORED_CODE

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator


class Parenting(Scheduling):
    """Extends `Scheduling` with the links between runs.

    1. ``children`` and ``dependents`` mirror each other, and name only runs that exist.
    2. A run that waits for other runs is suspended only while all of them are unfinished and claimed.
    3. A held run is suspended, and the parent that holds it is unfinished.
    """

    def _link(self, parent: str, child: str, position: int | None = None) -> None:
        if position is not None or child not in self.runs[parent].children:
            self.runs[parent].children[child] = position
        self.runs[child].dependents[parent] = None

    def _unlink(self, parent: str, child: str) -> None:
        del self.runs[parent].children[child], self.runs[child].dependents[parent]

    def _children(self, name: str) -> list[str]:
        """Return the children that are cancelled with a run."""
        return [each for each in self.runs[name].children if self.runs[each].parent == name]

    def _created_by(self, name: str) -> list[str]:
        """Return the children of a run, including the detached ones."""
        children = self.runs[name].children
        return [each for each, position in children.items() if position is not None or self.runs[each].parent == name]

    def leave_pool(self, former: str, key: str, prefix: str, exact: bool, coord: Coordinator) -> int:
        """Move the runs with this name or prefix, and their descendants, to another pool. Return their number."""
        self._open(key)
        names = [name for name in self.runs if (name == prefix if exact else name.startswith(prefix))]
        family = self._family(names, self._children)
        moved = [name for name in family if self.pool_of(name) == former and self.runs[name].outcome is None]
        for name in moved:
            self._move(name, key, coord)
        return len(moved)

    def _family(self, names: Sequence[str], children_of: Callable[[str], Sequence[str]]) -> list[str]:
        """Return runs and their descendants, parents first."""
        family, seen = [*names], {*names}
        for member in family:  # grows during iteration
            if self.runs[member].children:
                family += (found := [each for each in children_of(member) if each not in seen])
                seen.update(found)
        return family

    def needed_by(self, name: str, caller: str = "") -> str:
        """Return a run, other than ``caller``, whose replay may still read this run's outcome."""
        dependents = self.runs[name].dependents
        return next((each for each in dependents if each not in (caller, name) and self.state(each) != DONE), "")

    def forget(self, name: str, steps: int | None, coord: Coordinator) -> bool:
        run = self.runs.get(name)
        if steps is None and run is not None and not run.ticket:
            self._adopt_orphans(name, coord)
            self.drop(name, coord)  # wakes the runs that wait for it
            for each in [*run.children]:
                self._unlink(name, each)
            for each in [*run.dependents]:
                self._unlink(each, name)
        return super().forget(name, steps, coord)

    # --- waiting for other runs ---------------------------------------------------------------------------------------

    def _await_runs(self, name: str, others: Sequence[str], coord: Coordinator) -> None:
        """Resume a suspended run as soon as one of ``others`` finishes or needs a process to execute it."""
        if name not in self.resting:
            return
        if any(each not in self.runs or self.runs[each].outcome or self.state(each) == LEFT for each in others):
            self._wake_now(name, coord)
            return
        self.runs[name].awaits = dict.fromkeys(others)
        for each in others:
            self._link(name, each)

    def _wake_dependents(self, name: str, coord: Coordinator) -> None:
        for each in [each for each in self.runs[name].dependents if name in self.runs[each].awaits]:
            self._wake_now(each, coord)

    def _wake_now(self, name: str, coord: Coordinator) -> None:
        if self.resting.pop(name, None) is not None:
            self.runs[name].held_by = ""
            self._offer(name, coord)

    def interrupt_waits(self, name: str) -> bool:
        """Keep other runs from resuming this one. Return whether any could have, or a lock or job."""
        run = self.runs[name]
        was_waiting, run.awaits, run.held_by = bool(run.awaits or run.held_by or run.requests), {}, ""
        return was_waiting

    def _offer(self, name: str, coord: Coordinator) -> None:
        run = self.runs[name]
        if run.held_by:
            self._suspend(name, None, False)
            return
        if run.awaits:
            run.awaits = {}
        super()._offer(name, coord)
        if run.dependents and self.state(name) == LEFT:
            self._wake_dependents(name, coord)

    def _conclude(self, name: str, state: str, outcome: bytes, coord: Coordinator) -> None:
        self.interrupt_waits(name)
        # A cancellation that is under way decides what becomes of the children that it has marked.
        if (run := self.runs[name]).children:
            self._adopt_orphans(name, coord, [each for each in run.children if self.runs[each].cancel])
        super()._conclude(name, state, outcome, coord)
        if run.again_children or run.children:
            self._release_children(name, coord)
        if run.dependents:
            self._wake_dependents(name, coord)

    # --- children that their parent no longer executes ----------------------------------------------------------------

    def orphans(self, name: str) -> list[str]:
        """Return the unfinished children that were never started, so that only this run would execute them."""
        return [each for each in self._created_by(name) if not (self.runs[each].kept or self.runs[each].outcome)]

    def _adopt_orphans(self, name: str, coord: Coordinator, excluded: Sequence[str] = ()) -> None:
        """Hand a run's `orphans` to the worker pool that executes the run, if there is one."""
        if not self.runs[name].children or not (orphans := self.orphans(name)):
            return
        ancestors, skipped = self._family([name], self._creators), {*excluded}
        started = next((each for each in ancestors if self.runs[each].kept and self.state(each) != DONE), None)
        if started is None:
            return
        for each in orphans:
            if each not in skipped and not self.runs[each].code.startswith(NO_STORED_CODE):
                self.plan(each, b"", True, 0.0, coord, self.pool_of(started), False)

    def _creators(self, name: str) -> list[str]:
        run = self.runs[name]
        return [each for each in run.dependents if each == run.parent or self.runs[each].children[name] is not None]

    def _lineage(self, name: str) -> set[str]:
        """Return a run and the runs that have created it, directly or not."""
        lineage = [name]
        for member in lineage:  # grows during iteration
            lineage += [each for each in self._creators(member) if each not in lineage]
        return {*lineage}

    # --- cleanup that a rewind would skip -----------------------------------------------------------------------------

    def _created_since(self, name: str, entries: int) -> list[str]:
        children = self.runs[name].children
        return [each for each, position in children.items() if position is not None and position >= entries]

    def _has_failed_cleanup(self, name: str) -> bool:
        return self.state(name) == CANCELLED and bool(self.failures.get(name, (0, ""))[1])

    def rewind_blockers(self, name: str, entries: int) -> list[str]:
        """Return the runs that have begun and not cleaned up, and that a rewind would interrupt or delete."""
        later = [each for each in self._family(self._created_since(name, entries), self._created_by) if each != name]
        pending = [each for each in later if self.runs[each].outcome is None or self._has_failed_cleanup(each)]
        return [each for each in pending if self.runs[each].token] + ([name] if self.runs[name].is_cleaning_up else [])

    # --- holding a retried child until its parent has its locks and has supplied the current code ---------------------

    def held_children(self, name: str) -> list[str]:
        if (run := self.runs.get(name)) is None:
            return []
        retried = dict.fromkeys([*run.again_children, *run.children])
        return [each for each in retried if each in self.runs and self.runs[each].held_by == name]

    def _release_children(self, name: str, coord: Coordinator) -> None:
        for each in self.held_children(name):
            self._release(each, coord)

    def _release(self, name: str, coord: Coordinator) -> None:
        self._wake_now(name, coord)

    def rebuild_indexes(self) -> None:
        super().rebuild_indexes()
        for name, run in self.runs.items():
            run.children = {each: position for each, position in run.children.items() if each in self.runs}
            for each in run.children:
                self.runs[each].dependents[name] = None

    def check(self) -> None:
        super().check()
        links = {(name, child) for name, run in self.runs.items() for child in run.children}
        assert links == {(parent, name) for name, run in self.runs.items() for parent in run.dependents}, "1: mirrored"
        for name, run in self.runs.items():
            assert not (run.awaits or run.held_by) or name in self.resting, "2, 3: it is suspended"
            assert all(not self.runs[each].outcome and self.state(each) != LEFT for each in run.awaits), "2: it waits"
            assert not run.held_by or self.runs[run.held_by].outcome is None, "3: its parent can release it"
