"""Holds back a workflow's new calls until its completed steps have been replayed."""

import threading
import time
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from rayraft.client.waiting import WaitableFuture
from rayraft.machine.coordination.runs import QUERY
from rayraft.workflows.engine.activity import ActiveBranches
from rayraft.workflows.engine.branch import THREAD_BRANCH_PREFIX, Branch
from rayraft.workflows.engine.history import DROPPED_STEP_PREFIX, History, HistoryEntry

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

POLL_SECONDS: Final = 0.005
# These apply only while threads or unrecorded awaits may still advance the replay. Otherwise a stall is certain.
STALL_SECONDS = 2.0  # without progress, before a replay tries to fill a gap that a retry has left
MISMATCH_SECONDS = 30.0  # without progress, before it halts
BUSY_THREAD_FACTOR: Final = 20  # extends that while an ``asyncio.to_thread`` call is being repeated


class ReplayGate:
    """The completed steps that one execution has yet to replay, and the new calls that wait for them.

    1. A call is held only while a completed step is unreplayed, or a release that the `ReleaseTracker` has added.
    2. A held call is admitted early only if the replay has stalled and the history explains why: a retry dropped the
       call, or the unreplayed steps belong to concurrent branches that wait for it. Any other stall halts the run.
    """

    def __init__(self, history: History, branches: ActiveBranches, run: RunExecution) -> None:
        self._history, self._branches, self._run = history, branches, run
        entries = () if history.has_legacy_keys else map(history.entries.__getitem__, history.unreplayed_keys)
        self.unreplayed = {entry.key: entry for entry in entries if entry.is_step and entry.succeeded}
        self.held: dict[str, HistorySlot] = {}
        self._callbacks: dict[str, list[Callable[[], None]]] = {}  # by held key; "" stands for the end of the replay
        self._blocked_keys: dict[int, str] = {}  # by thread
        self._progress = (0, 0), 0.0

    @property
    def unreplayed_steps(self) -> list[str]:
        return [key for key, entry in [*self.unreplayed.items()] if entry.is_step]

    def expect(self, key: str, entry: HistoryEntry) -> None:
        """Hold new calls until this entry is replayed too. Call it with the history's lock held."""
        self.unreplayed[key] = entry

    def mark_replayed(self, key: str) -> None:
        """Call it with the history's lock held."""
        if self.unreplayed.pop(key, None) is not None and not self.unreplayed:
            self.release(["", *self.held])

    def on_claim(self, claim: HistorySlot) -> None:
        """Note a call that the workflow makes during the replay."""
        with self._history.lock:
            self.mark_replayed(claim.key)
            if not self.unreplayed:
                return
            if claim.key.startswith(QUERY) and not self._follows_held_call(claim.branch):
                return  # it has no side effect, and the replay may need its result to go on
            if claim.entry is None and (running_loop() is None or running_loop() in self._branches.event_loops):
                self.held[claim.key] = claim  # other event loops do not replay the order of their tasks

    def _follows_held_call(self, branch: Branch) -> bool:
        return any(f"{branch.path}/".startswith(f"{each.branch.path}/") for each in self.held.values())

    def release(self, keys: Iterable[str]) -> None:
        with self._history.lock:
            for key in keys:
                self.held.pop(key, None)
                for callback in self._callbacks.pop(key, ()):
                    callback()
            self._history.notify()

    def call_when_admitted(self, key: str, callback: Callable[[], None]) -> None:
        """Call a function, in any thread, once a call may start. An empty key stands for the end of the replay.

        The function is also called if the execution stops.
        """
        with self._history.lock:
            if (key in self.held if key else self.unreplayed) and self._run.stop_exception is None:
                self._callbacks.setdefault(key, []).append(callback)
                return
        callback()

    async def admission(self, key: str) -> None:
        """Wait in the background loop until a call may start."""
        if key in self.held:
            admitted = WaitableFuture()
            self.call_when_admitted(key, lambda: admitted.resolve(None))
            await admitted
        if self._run.stop_exception is not None:
            raise self._run.stop_execution()

    def block(self, claim: HistorySlot) -> None:
        """Block this thread until a call may start. May raise `StopExecution`."""
        history, thread = self._history, threading.get_ident()
        self._blocked_keys[thread] = claim.key
        try:
            while claim.key in self.held:
                version = history.version
                self.on_blocked(claim.branch)
                history.wait_for_change(version, POLL_SECONDS)
        finally:
            del self._blocked_keys[thread]
        self._run.raise_if_stopped()

    # --- stalls -------------------------------------------------------------------------------------------------------

    def on_blocked(self, branch: Branch) -> None:
        """Handle a thread that cannot go on without a held call."""
        is_certain = self.is_alone(branch)
        if self.has_stalled(is_certain) and not self.admit_into_gaps():
            self.halt_if_overdue(is_certain)

    def is_alone(self, branch: Branch) -> bool:
        """Return whether no other thread can advance the replay."""
        with self._history.lock:
            return not (
                threading.get_ident() in self._branches.in_executors
                or self._has_busy_jobs()
                or any(THREAD_BRANCH_PREFIX in path for path in (branch.path, *self.unreplayed))
            )

    def has_stalled(self, is_certain: bool) -> bool:
        return is_certain or self._idle_seconds() > STALL_SECONDS

    def admit_into_gaps(self) -> bool:
        """Admit the held calls that a retry has made necessary. Return whether there are any."""
        with self._history.lock:
            if not self._history.has_gaps:
                return False
            claims = [*self.held.values()]
            keys = [each.key for each in claims if self._was_dropped(each)]
            if keys := keys or [each.key for each in claims if self.waits_for_others(each.branch)]:
                self.release(keys)
            return bool(keys)

    def waits_for_others(self, branch: Branch, *, threads_only: bool = False) -> bool:
        """Return whether each unreplayed step is in or below an unfinished branch other than this one's ancestors."""
        others = self._branches.unfinished(threads_only=threads_only)
        paths = [each.path for each in others if not f"{branch.path}/".startswith(f"{each.path}/")]
        prefixes = tuple(path + separator for path in paths for separator in ":/")
        return all(key.startswith(prefixes) for key in [*self.unreplayed])

    def halt_if_overdue(self, is_certain: bool) -> None:
        """Halt a stalled replay, unless an admitted call or another thread may still advance it."""
        with self._history.lock:
            if not self.unreplayed or self._run.has_running_calls():
                return
            if not is_certain:
                if self._idle_seconds() <= MISMATCH_SECONDS:
                    return
                # The order in which threads take a lock is not recorded, so its holder may be ahead of the others.
                claims = [each for each in self.held.values() if self.waits_for_others(each.branch, threads_only=True)]
                if keys := [each.key for each in claims if not self._is_duplicate(each)]:
                    self.release(keys)
                    return
                if self._has_busy_jobs() and self._idle_seconds() <= MISMATCH_SECONDS * BUSY_THREAD_FACTOR:
                    return
            call = next((each.call for each in reversed(self.held.values())), "")
            problem = f"calls {call} without reaching it" if call else "waits without reaching it"
            raise self._run.stop_stalled_replay(next(iter(self.unreplayed.values())), problem)

    def _was_dropped(self, claim: HistorySlot) -> bool:
        history = self._history
        if not history.rules.marks_dropped_steps:
            return not self._is_duplicate(claim)
        marker = history.entries.get(DROPPED_STEP_PREFIX + claim.key)
        return marker is not None and (marker.hash == claim.hash or not self._is_duplicate(claim))

    def _is_duplicate(self, claim: HistorySlot) -> bool:
        return any(entry.hash == claim.hash for entry in self.unreplayed.values())

    def _has_busy_jobs(self) -> bool:
        blocked = sum(self._blocked_keys.get(thread) in self.held for thread in [*self._branches.in_executors])
        return sum(len(loop.jobs) for loop in [*self._branches.event_loops.values()]) > blocked

    def _idle_seconds(self) -> float:
        progress = len(self._history.unreplayed_keys), self._history.last_seq
        if progress != self._progress[0]:
            self._progress = progress, time.monotonic()
        return time.monotonic() - self._progress[1]

    def check_invariants(self) -> None:
        assert self.unreplayed or not self.held, "1: held only during the replay"
