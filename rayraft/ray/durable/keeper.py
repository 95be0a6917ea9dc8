"""Save an actor's state when a call ends, and wait for the commit before the caller hears anything."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from rayraft.ray.durable.attributes import SavedAttributes
from rayraft.ray.durable.declaration import Declaration
from rayraft.ray.durable.outcomes import Outcome, OutcomeLog
from rayraft.ray.durable.saver import Saver
from rayraft.ray.durable.values import Codec

log = logging.getLogger("rayraft")
LOCK_WARNING_SECONDS = 10.0


@dataclass(slots=True)
class Call:
    """A remote call that is running."""

    keeper: Keeper
    task: str | None  # Ray's ID, which a retry repeats; None if the outcome is not to be stored
    is_query: bool
    revision: int  # of the state when the call began
    stored_outcome: Outcome | None = None  # from an earlier attempt

    def next_step(self) -> Call:
        """Return a call for one step of a generator."""
        return self.keeper.begin(None, self.is_query)


class Staged(NamedTuple):
    """What a call that has ended must wait for."""

    save: int  # the number of the save that has to be committed
    revision: int
    frozen: bytes | None  # the outcome as it was, since other calls may change its objects during the wait


class Keeper:
    """The calls of one durable actor.

    1. A call returns only when every save up to its end is committed, so no caller sees a saved state that can be lost.
    2. A call's outcome is in the same commit as the state at its end, or in a later one.
    3. After the store has refused a commit, no call returns a result.
    4. The user's lock is acquired before the saver's, and never needed for a commit.
    """

    def __init__(
        self,
        actor: Any,
        declaration: Declaration,
        attributes: SavedAttributes,
        saver: Saver,
        outcomes: OutcomeLog,
        codec: Codec,
        is_actor: bool,
    ) -> None:
        self.is_actor = is_actor  # as opposed to a Serve replica
        self._actor = actor
        self._declaration = declaration
        self._attributes = attributes
        self._saver = saver
        self._outcomes = outcomes
        self._codec = codec
        self._is_unsaveable = False  # the last attempt to pickle failed, so even a query could see unsaved changes

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin(self, task: str | None, is_query: bool) -> Call:
        self._saver.raise_if_fenced()
        if is_query:
            return Call(self, None, True, self._saver.revision)
        stored = None if task is None else self._outcomes.take(task)
        if stored is None:
            return Call(self, task, False, self._saver.revision)
        return Call(self, None, True, self._saver.revision, Outcome.load(stored, self._codec))

    def finish(self, call: Call, outcome: Outcome) -> Outcome:
        staged = self._stage(call, outcome)
        self._saver.commit_up_to(staged.save)
        return self._as_it_was(outcome, staged)

    async def finish_async(self, call: Call, outcome: Outcome) -> Outcome:
        staged = self._stage(call, outcome)
        await self._saver.commit_up_to_async(staged.save)
        return self._as_it_was(outcome, staged)

    def save(self) -> None:
        self.finish(self.begin(None, is_query=False), Outcome(None))

    def _as_it_was(self, outcome: Outcome, staged: Staged) -> Outcome:
        """Return a copy of a result if later calls have changed the state, to which the result may refer."""
        if staged.frozen is None or outcome.is_error or staged.revision == self._saver.revision:
            return outcome
        return Outcome.load(staged.frozen, self._codec)

    # --- saving -------------------------------------------------------------------------------------------------------

    def _stage(self, call: Call, outcome: Outcome) -> Staged:
        frozen = None
        if call.is_query and not self._is_unsaveable:
            save = self._saver.saved
            revision = self._saver.revision
        else:
            with self.user_lock(), self._saver.changed:
                self._stage_state()
                # Another call's save may have included this call's changes, so any change since its start counts.
                if call.task is not None and call.revision != self._saver.revision and outcome.is_storable:
                    frozen = outcome.dump(self._codec)
                    changes = self._outcomes.add(call.task, frozen or Outcome.dump_substitute(self._codec))
                    self._saver.stage_keys(changes)
                save = self._saver.saved
                revision = self._saver.revision
        if frozen is None and save > self._saver.committed and outcome.is_mutable:
            frozen = outcome.dump(self._codec)
        return Staged(save, revision, frozen if outcome.is_mutable else None)

    def _stage_state(self) -> None:
        self._is_unsaveable = True
        self._saver.stage_state(self._attributes.collect())
        self._is_unsaveable = False

    @contextmanager
    def user_lock(self) -> Iterator[None]:
        if self._declaration.lock is None:
            yield
            return
        lock = getattr(self._actor, self._declaration.lock)
        while not lock.acquire(timeout=LOCK_WARNING_SECONDS):
            log.warning(
                "saving %s is waiting for self.%s. If a thread calls rayraft.save while it holds that lock, move the "
                "call out of the with block, or use a threading.RLock",
                type(self._actor).__name__,
                self._declaration.lock,
            )
        try:
            yield
        finally:
            lock.release()

    def check_invariants(self) -> None:
        self._saver.check_invariants()
        with self._saver.changed:
            self._outcomes.check_invariants()
