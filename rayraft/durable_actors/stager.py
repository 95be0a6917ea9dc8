"""Pickle the state at a moment when it is consistent, and stage with it what the retry of each call must get."""

import math
import time
from contextlib import suppress
from contextvars import ContextVar
from weakref import WeakSet

from rayraft.durable_actors import hosting
from rayraft.durable_actors.attributes import SavedAttributes
from rayraft.durable_actors.call import Call, Staged
from rayraft.durable_actors.outcomes import Outcome, OutcomeLog, count_items, dump_interruption
from rayraft.durable_actors.saver import Saver
from rayraft.durable_actors.turns import Position, Turns
from rayraft.durable_actors.user_lock import UserLock
from rayraft.durable_actors.values import Codec
from rayraft.errors import BadCall

ATTEMPTS = 5  # to pickle a state that a thread changes meanwhile
LOCK_ATTEMPT_SECONDS = 0.05  # for which calls are held back
CHEAP_SECONDS = 0.001  # for one pickle
PROBE_SHARE = 0.2  # of the actor's time
PROBE_BURST_SECONDS = 0.5
# Tasks inherit this, so a method that a background task calls does not count as a new call either.
is_inside: ContextVar[bool] = ContextVar("rayraft_is_inside_durable_call", default=False)


class Stager:
    """A change is blamed on every call that has run since the save before. A *probe* is a save that narrows this.

    1. A blamed call has an entry in the outcome log, in the same commit as the change: its outcome, or an interruption.
    2. The user's lock is acquired before the saver's, and never awaited for long while calls are held back.
    """

    def __init__(
        self,
        attributes: SavedAttributes,
        saver: Saver,
        outcomes: OutcomeLog,
        codec: Codec,
        turns: Turns,
        lock: UserLock,
    ) -> None:
        self._attributes = attributes
        self._saver = saver
        self._outcomes = outcomes
        self._codec = codec
        self._turns = turns
        self._lock = lock
        self._blamed: WeakSet[Call] = WeakSet()  # and still running
        self.has_failed = False  # at the last attempt, so memory has changes that the store lacks
        self._durations = (0.0, 0.0)  # of the last two pickles
        self._next_probe_at = -math.inf

    @property
    def usual_seconds(self) -> float:
        """How long a pickle takes, leaving out a single slow one."""
        return min(self._durations)

    @property
    def is_cheap(self) -> bool:
        return self.usual_seconds < CHEAP_SECONDS

    def nothing_new(self) -> Staged:
        return Staged(self._saver.saved, self._saver.revision, is_new=False)

    def stage(self, call: Call | None = None) -> Staged:
        """Save, unless another thread's save has the outcome of this call by then."""
        has_lock = self._lock.name is not None
        with self._lock.held(), self._turns.holding_back():
            if not has_lock:
                self._turns.wait_for_rest(is_background=False)
            with self._saver.changed:
                return (call and call.staged) or self._stage()

    def stage_alone(self, call: Call) -> Staged:
        """Like `stage`, for an actor that runs one call at a time and has no lock, so there is nothing to wait for."""
        with self._saver.changed:
            return call.staged or self._stage()

    def stage_in_background(self) -> Staged:
        """Save between turns even with ``lock=``. A turn may need that lock, and its holder may need a turn."""
        while True:
            with self._turns.holding_back():
                self._turns.wait_for_rest(is_background=True)
                with self._lock.attempt(LOCK_ATTEMPT_SECONDS) as is_held:
                    if is_held:
                        return self._stage_unless_crashed()
            with self._lock.held(), self._turns.holding_back():
                if self._turns.are_at_rest(is_background=True):
                    return self._stage_unless_crashed()

    def _stage_unless_crashed(self) -> Staged:
        with self._saver.changed:
            return self.nothing_new() if self._turns.has_crashed else self._stage()

    def probe(self) -> None:
        """Save if that needs no waiting, and probes have not used up their share of the time."""
        started = time.monotonic()
        if started < self._next_probe_at:
            return
        with self._lock.attempt(0) as is_held, self._turns.holding_back():
            if is_held and (self._lock.name is not None or self._turns.are_at_rest(is_background=False)):
                with self._saver.changed, suppress(BadCall):  # a call may repair the state before it ends
                    self._stage()
        earliest = max(self._next_probe_at, started - PROBE_BURST_SECONDS / PROBE_SHARE)
        self._next_probe_at = earliest + (time.monotonic() - started) / PROBE_SHARE

    def _stage(self) -> Staged:
        saved = self._saver.saved
        revision = self._saver.revision
        ran = self._turns.ran()
        ended = [call for call in ran if call.outcome is not None]
        deferred = self._outcomes.deferred()
        with is_inside.set(True):  # a property or ``__reduce__`` may call the actor's methods
            self.has_failed = True
            positions = self._pickle()
            self.has_failed = False
            has_changed = revision != self._saver.revision
            entries = {}
            if has_changed:
                self._blame([*self._turns.moving(), *self._turns.ran()], ended)
                # Further calls may have ended during the pickling.
                late = self._outcomes.deferred()
                entries = {task: dump_interruption(count_items(late[task])) for task in late.keys() - deferred.keys()}
            entries |= deferred
            entries |= self._outcomes_of(ended, has_changed)
        self._saver.stage_keys(self._outcomes.add(entries))
        self._stage_interruptions(ended)
        self._turns.note_save(ran, positions)
        staged = Staged(self._saver.saved, self._saver.revision, saved != self._saver.saved)
        for call in ended:
            call.staged = staged
        return staged

    def _pickle(self) -> dict[Call, Position]:
        """Stage the state, and return where the running calls were."""
        staged_at = None
        for attempts_left in reversed(range(ATTEMPTS)):
            positions = self._turns.positions()
            started = time.monotonic()
            try:
                self._saver.stage_state(self._attributes.collect())
            except BadCall as error:
                if not attempts_left or type(error.__cause__) is not RuntimeError:  # "changed size during iteration"
                    if staged_at is None:
                        raise
                    return staged_at
            else:
                staged_at = positions
                self._durations = self._durations[1], time.monotonic() - started
                if self._lock.name is not None or not self._has_any_woken(positions):
                    break
            if self._lock.name is None:
                self._turns.wait_for_rest(is_background=False)
        return positions

    def _has_any_woken(self, before: dict[Call, Position]) -> bool:
        after = self._turns.positions()
        return any(position.is_waiting and position != after.get(call) for call, position in before.items())

    def _blame(self, calls: list[Call], ended: list[Call]) -> None:
        for call in calls:
            if call.is_presumed_to_read:
                call.has_changed = True
                if call not in ended:
                    self._blamed.add(call)

    def _stage_interruptions(self, ended: list[Call]) -> None:
        for call in ended:
            self._blamed.discard(call)
        for _ in range(ATTEMPTS):  # each addition to the log may push older entries out
            if not (entries := self._interruptions()):
                return
            self._saver.stage_keys(self._outcomes.add(entries))

    def _interruptions(self) -> dict[str, bytes]:
        """Return the entries of the blamed calls that the log lacks. A long call outlasts its entry."""
        entries = {}
        for call in [*self._blamed] if self._blamed else []:
            if call.is_deferred:
                self._blamed.discard(call)
                continue
            if call.items > call.stored_items:
                call.stored_items = 2 * call.items  # so that few items need a commit
            entry = dump_interruption(call.stored_items)
            if call.task is not None and self._outcomes.find(call.task) != entry:
                entries[call.task] = entry
        return entries

    def _outcomes_of(self, ended: list[Call], has_changed: bool) -> dict[str, bytes]:
        entries = {}
        # Several calls can undo each other's changes, and a query can be wrong about itself.
        may_have_changed = has_changed or sum(not call.is_query for call in ended) > 1
        for call in ended:
            if call.task is None or call.outcome is None:
                continue
            is_suspect = has_changed if call.is_query else may_have_changed
            if call.has_changed or (is_suspect and call.outcome.is_storable and call.outcome.is_small):
                entries[call.task] = self._dump(call, call.outcome)
        return entries

    def _dump(self, call: Call, outcome: Outcome) -> bytes:
        if not outcome.is_storable or (call.items and not hosting.retries_exception(call.method, outcome.value)):
            return dump_interruption(call.items)
        call.frozen = outcome.dump(self._codec)
        return call.frozen or outcome.dump_dropped()
