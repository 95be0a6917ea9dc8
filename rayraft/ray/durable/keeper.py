"""Keep one actor's state: pickle it when a call ends, and commit it before the caller hears anything."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import FrozenInstanceError, dataclass
from typing import Any, NamedTuple

from rayraft.errors import BadCall, StaleFence, Unreadable
from rayraft.ray.durable.declaration import RESTORED_HOOK, Declaration
from rayraft.ray.durable.outcomes import Outcome, OutcomeLog
from rayraft.ray.durable.store import STATE_KEY, ActorStore
from rayraft.ray.durable.values import Codec

log = logging.getLogger("rayraft")
LARGE_STATE_BYTES = 1 << 20
MAX_STATE_BYTES = 256 << 20  # the limit of one call to the store
LOCK_WARNING_SECONDS = 10.0
_LARGE_STATE_ADVICE = (
    "Save fewer attributes, or keep the large data in a replicated object (rayraft.start), whose commands store only "
    "the change"
)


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
    """The state of one durable actor. A *save* adds changes to ``_pending``, and a *commit* sends all that are there.

    1. A call returns only when every save up to its end is committed, so no caller sees a saved state that can be lost.
    2. One commit is in flight at a time. A change stays pending until the store has confirmed it.
    3. A call's outcome is in the same commit as the state at its end, or in a later one.
    4. After the store has refused a commit, no call returns a result.
    5. The user's lock is acquired before ``_changed``, and never needed for a commit.
    """

    def __init__(self, actor: Any, declaration: Declaration, store: ActorStore, codec: Codec, is_actor: bool) -> None:
        self.is_actor = is_actor  # as opposed to a Serve replica
        self._actor = actor
        self._declaration = declaration
        self._store = store
        self._codec = codec
        self._outcomes = OutcomeLog({})
        self._unnamed: dict[str, Any] = {}  # stored attributes that the class no longer names
        self._changed = threading.Condition(threading.Lock())  # protects everything below
        self._state = b""  # as of the last save
        self._revision = 0  # counts the changes of ``_state``
        self._pending: dict[str, bytes | None] = {}  # by key; None deletes it
        self._saved = 0
        self._committed = 0
        self._is_committing = False
        self._is_unsaveable = False  # the last attempt to pickle failed, so even a query could see unsaved changes
        self._fence: StaleFence | None = None
        self._has_warned_of_size = False
        self._committer = ThreadPoolExecutor(1, "rayraft-durable")  # for coroutines
        self._commit_tasks: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}

    # --- loading ------------------------------------------------------------------------------------------------------

    def load(self) -> bool:
        """Take over the stored state, and return whether there was one."""
        # Code that cannot load the state must not take it from an actor that can.
        preview = self._store.read_state()
        values = self._unpickle(preview)
        stored = self._store.claim()
        self._state = stored.state
        if stored.state != preview:
            values = self._unpickle(stored.state)
        if stored.is_same_actor:
            self._outcomes = OutcomeLog(stored.outcome_pages)
        else:  # Ray never retries one actor's calls on another
            self._pending = dict.fromkeys(stored.outcome_pages)
            self._saved = int(bool(self._pending))
        with self._user_lock():
            for name, value in values.items():
                if name in self._declaration.attributes:
                    _set_attribute(self._actor, name, value)
                else:
                    self._unnamed[name] = value
        if self._unnamed:
            names = ", ".join(self._unnamed)
            log.warning("%s has attributes that durable no longer names. They stay stored: %s", self._store, names)
        return bool(stored.state)

    def _unpickle(self, state: bytes) -> dict[str, Any]:
        try:
            return self._codec.load_state(state) if state else {}
        except Exception as error:
            raise Unreadable(
                f"{self._store} cannot be loaded ({type(error).__name__}: {error}), so the actor has not started. The "
                "stored state is intact. Start the actor with the classes and packages that saved it. To discard it "
                f"instead, run: {self._store.delete_command}"
            ) from error

    def run_restored_hook(self) -> None:
        hook = getattr(self._actor, RESTORED_HOOK, None)
        if hook is not None:
            hook()

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin(self, task: str | None, is_query: bool) -> Call:
        self._raise_if_fenced()
        if is_query:
            return Call(self, None, True, self._revision)
        stored = None if task is None else self._outcomes.take(task)
        if stored is None:
            return Call(self, task, False, self._revision)
        return Call(self, None, True, self._revision, Outcome.load(stored, self._codec))

    def finish(self, call: Call, outcome: Outcome) -> Outcome:
        staged = self._stage(call, outcome)
        self._commit_up_to(staged.save)
        return self._as_it_was(outcome, staged)

    async def finish_async(self, call: Call, outcome: Outcome) -> Outcome:
        staged = self._stage(call, outcome)
        while staged.save > self._committed:
            await asyncio.shield(self._shared_commit())
        self._raise_if_fenced()
        return self._as_it_was(outcome, staged)

    def save(self) -> None:
        self.finish(self.begin(None, is_query=False), Outcome(None))

    def _as_it_was(self, outcome: Outcome, staged: Staged) -> Outcome:
        """Return a copy of a result if later calls have changed the state, to which the result may refer."""
        if staged.frozen is None or outcome.is_error or staged.revision == self._revision:
            return outcome
        return Outcome.load(staged.frozen, self._codec)

    # --- saving -------------------------------------------------------------------------------------------------------

    def _stage(self, call: Call, outcome: Outcome) -> Staged:
        frozen = None
        if call.is_query and not self._is_unsaveable:
            save = self._saved
            revision = self._revision
        else:
            with self._user_lock(), self._changed:
                self._stage_state()
                # Another call's save may have included this call's changes, so any change since its start counts.
                if call.task is not None and call.revision != self._revision and outcome.is_storable:
                    frozen = outcome.dump(self._codec)
                    self._pending |= self._outcomes.add(call.task, frozen or Outcome.dump_substitute(self._codec))
                    self._saved += 1
                save = self._saved
                revision = self._revision
        if frozen is None and save > self._committed and outcome.is_mutable:
            frozen = outcome.dump(self._codec)
        return Staged(save, revision, frozen if outcome.is_mutable else None)

    def _stage_state(self) -> None:
        self._is_unsaveable = True
        state = self._codec.dump_state(self._declaration.attributes, self._unnamed)
        if len(state) > LARGE_STATE_BYTES:
            self._check_size(len(state))
        if state != self._state:
            self._state = self._pending[STATE_KEY] = state
            self._revision += 1
            self._saved += 1
        self._is_unsaveable = False

    def _check_size(self, size: int) -> None:
        if size > MAX_STATE_BYTES:
            raise BadCall(
                f"{self._store} would have {size / (1 << 20):.0f} MiB, and the limit is {MAX_STATE_BYTES >> 20} MiB. "
                f"Nothing was saved, and calls fail until the state is smaller. {_LARGE_STATE_ADVICE}"
            )
        if not self._has_warned_of_size:
            self._has_warned_of_size = True
            text = "%s has %.1f MiB, and every call pickles all of it, so calls are getting slow. %s"
            log.warning(text, self._store, size / (1 << 20), _LARGE_STATE_ADVICE)

    @contextmanager
    def _user_lock(self) -> Iterator[None]:
        if self._declaration.lock is None:
            yield
            return
        lock = getattr(self._actor, self._declaration.lock)
        while not lock.acquire(timeout=LOCK_WARNING_SECONDS):
            log.warning(
                "saving %s is waiting for self.%s. If a thread calls rayraft.save while it holds that lock, move the "
                "call out of the with block, or use a threading.RLock",
                self._store,
                self._declaration.lock,
            )
        try:
            yield
        finally:
            lock.release()

    # --- committing ---------------------------------------------------------------------------------------------------

    def _shared_commit(self) -> asyncio.Task[None]:
        """Return the commit that the coroutines of this event loop wait for. Each concurrency group has a loop."""
        loop = asyncio.get_running_loop()
        task = self._commit_tasks.get(loop)
        if task is None or task.done():
            task = self._commit_tasks[loop] = loop.create_task(self._commit_in_thread())
        return task

    async def _commit_in_thread(self) -> None:
        await asyncio.sleep(0)  # lets the calls that have already arrived join
        await asyncio.get_running_loop().run_in_executor(self._committer, lambda: self._commit_up_to(self._saved))

    def _commit_up_to(self, save: int) -> None:
        """Wait for a commit that includes this save. The first thread that finds none in flight sends one for all."""
        if save > self._committed:
            with self._changed:
                self._changed.wait_for(lambda: save <= self._committed or not self._is_committing)
                must_commit = save > self._committed and self._fence is None
                if must_commit:
                    self._is_committing = True
                    changes = {**self._pending}
                    newest = self._saved
            if must_commit:
                self._commit(changes, newest)
        self._raise_if_fenced()

    def _commit(self, changes: dict[str, bytes | None], newest: int) -> None:
        try:
            self._store.commit(changes)
        except StaleFence as error:
            self._fence = error
        else:
            with self._changed:
                self._committed = newest
                for key, value in changes.items():
                    if self._pending[key] is value:
                        del self._pending[key]
        finally:
            with self._changed:
                self._is_committing = False
                self._changed.notify_all()

    def _raise_if_fenced(self) -> None:
        if self._fence is not None:
            raise StaleFence(str(self._fence))

    def check_invariants(self) -> None:
        with self._changed:
            assert self._committed <= self._saved, "1: only saves are committed"
            assert bool(self._pending) == (self._committed < self._saved), "2: unconfirmed changes are pending"
            assert self._pending.get(STATE_KEY, self._state) == self._state, "3: the newest state is the one to send"
            self._outcomes.check_invariants()


def _set_attribute(actor: Any, name: str, value: Any) -> None:
    try:
        setattr(actor, name, value)
    except FrozenInstanceError:
        object.__setattr__(actor, name, value)
