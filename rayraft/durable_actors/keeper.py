"""Save an actor's state when a call ends, and wait for the commit before the caller hears anything."""

import asyncio
import logging
import sys
import threading
import types
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import wait
from contextlib import suppress
from typing import Any

from rayraft.durable_actors import hosting
from rayraft.durable_actors.attributes import SavedAttributes
from rayraft.durable_actors.background import BackgroundSaves
from rayraft.durable_actors.call import Call, Method, Staged
from rayraft.durable_actors.declaration import Declaration
from rayraft.durable_actors.outcomes import Outcome, OutcomeLog, count_items, dump_interruption
from rayraft.durable_actors.saver import Saver
from rayraft.durable_actors.stager import Stager
from rayraft.durable_actors.turns import Turns
from rayraft.durable_actors.user_lock import UserLock, locks_of
from rayraft.durable_actors.values import Codec
from rayraft.errors import BadCall, StaleFence

log = logging.getLogger("rayraft")
SLOW_SAVE_SECONDS = 0.1
LOOP_CHECK_SECONDS = 1.0  # an event loop may stop before it has run a background save


async def _awaiting(work: Callable[[], Awaitable[Any]]) -> Any:
    return await work()


class Keeper:
    """The calls of one durable actor. A call runs `begin`, `enter`, its code, and then `finish` or `abandon`.

    1. A call returns only when every save up to its end is committed, and the store has since shown that this process
       owns the state. With ``save_every``, it waits for neither, unless a save has failed.
    2. A call whose change may be saved runs again only for ``retry_exceptions``.
    3. After the store has refused a commit, no call returns a result.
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
        self.actor = actor
        self._attributes = attributes
        self._saver = saver
        self._outcomes = outcomes
        self._codec = codec
        self._turns = Turns(locks_of(actor))
        self._lock = UserLock(actor, declaration.lock)
        self._stager = Stager(attributes, saver, outcomes, codec, self._turns, self._lock)
        self._loop = asyncio._get_running_loop()
        self._background: BackgroundSaves | None = None
        if declaration.save_every is not None:
            self._background = BackgroundSaves(self._save_in_background, saver, declaration.save_every)
        self._has_waited: dict[Method | None, bool] = {}  # for each coroutine method that has run
        self._has_only_read: dict[Method | None, bool] = {}  # for each query that has run
        self._has_warned = False

    # --- starting a call ----------------------------------------------------------------------------------------------

    def begin(self, task: str | None, is_query: bool, method: Method | None = None) -> Call:
        self._saver.raise_if_fenced()
        self._turns.has_crashed = False  # Ray goes on, so the process is not ending
        stored = None if task is None else self._outcomes.find(task)
        if task is not None and stored is not None:
            outcome = Outcome.load(stored, self._codec)
            if not outcome.is_error or not self._is_retry_wanted(task, method, outcome.value):
                return Call(self, None, method, True, outcome, items=count_items(stored))
        return Call(self, task, method, is_query)

    def _is_retry_wanted(self, task: str, method: Method | None, error: BaseException) -> bool:
        return hosting.retries_exception(method, error) or self._outcomes.is_asked_again_and_again(task)

    def enter(self, call: Call) -> None:
        """Start a turn. If other threads are in calls, first find out whether they have changed anything so far."""
        if not call.is_query and any(other.is_presumed_to_read for other in self._turns.moving()):
            self._probe()
        self._turns.enter(call)

    def _probe(self) -> None:
        if self._background is None or self._stager.is_cheap:
            self._stager.probe()

    @types.coroutine
    def in_turns(self, call: Call, work: Callable[[], Awaitable[Any]]) -> Generator[Any, Any, Any]:
        """Await in turns, and stay in the last. Probes around a turn tell a call that waits from one that writes."""
        self._loop = self._loop or asyncio.get_running_loop()
        steps = _awaiting(work).__await__()
        resume: Any = steps.send
        value: Any = None
        while True:
            if call.is_presumed_to_read and self._has_waited.get(call.method, True):
                self._probe()
            self._turns.enter(call)
            self._has_waited.setdefault(call.method, False)
            try:
                future = resume(value)
            except StopIteration as stop:
                return stop.value
            self._turns.leave(call)
            self._has_waited[call.method] = True
            if call.is_presumed_to_read:
                self._probe()
            try:
                value = yield future
                resume = steps.send
            except GeneratorExit:
                steps.close()
                raise
            except BaseException as error:
                value = error
                resume = steps.throw

    # --- ending a call, or a step of its generator --------------------------------------------------------------------

    def finish(self, call: Call, outcome: Outcome, *, is_step: bool = False) -> Outcome:
        staged = self._stage(call, outcome, is_step)
        if staged is None:
            return outcome
        turns = self._freeze(call, outcome)
        self._commit(staged)
        return self._as_it_was(call, outcome, staged, turns)

    async def finish_async(self, call: Call, outcome: Outcome, *, is_step: bool = False) -> Outcome:
        staged = self._stage(call, outcome, is_step)
        if staged is None:
            return outcome
        turns = self._freeze(call, outcome)
        await self._saver.commit_up_to_async(staged.save)
        if not staged.is_new:
            await self._saver.confirm_owner_async()
        return self._as_it_was(call, outcome, staged, turns)

    def suspend(self, call: Call) -> None:
        """End the turn of a call that has returned the rest of its work, as a generator or coroutine."""
        self._turns.leave(call)

    def abandon(self, call: Call, *, is_crash: bool) -> None:
        """End a call that has no outcome. After a crash, Ray retries it, so its changes are best left unsaved."""
        self._turns.has_crashed |= is_crash
        self._turns.leave(call)

    def _stage(self, call: Call, outcome: Outcome, is_step: bool) -> Staged | None:
        """Return what the call must wait for, if anything."""
        if self._may_defer(call, outcome):
            self._defer(call, outcome, is_step)
            self._saver.raise_if_fenced()
            return None
        is_serial = self._is_serial()
        is_serial_query = call.is_query and is_serial
        if call.stored_outcome is not None or (is_serial_query and self._is_trusted(call)):
            self._turns.leave(call, is_settled=True)
            return self._stager.nothing_new()
        if is_serial_query:
            call.is_query = False  # no other call has run, so a change is this one's
        call.outcome = None if is_step else outcome
        self._turns.leave(call)
        try:
            staged = self._stager.stage_alone(call) if is_serial else self._stager.stage(call)
        except Exception as error:
            self._defer(call, Outcome(error, is_error=True), is_step=False)
            raise
        if self._stager.usual_seconds > SLOW_SAVE_SECONDS:
            self._warn_of_slow_saves()
        if is_serial_query:
            self._has_only_read[call.method] = self._has_only_read.get(call.method, True) and not call.has_changed
            call.is_query = not call.has_changed
        return staged

    def _warn_of_slow_saves(self) -> None:
        if self._background is None and not self._has_warned:
            self._has_warned = True
            log.warning(
                "every call of %s spends %.1f s on pickling its state. Mark the methods that only read with "
                "@rayraft.query. If a crash may lose the last seconds of changes, pass save_every=SECONDS to "
                "@rayraft.durable",
                type(self.actor).__name__,
                self._stager.usual_seconds,
            )

    def _is_serial(self) -> bool:
        """Return whether nothing else changes the state while a call runs. Ray then uses the main thread."""
        return self._lock.name is None and self._loop is None and threading.current_thread() is threading.main_thread()

    def _is_trusted(self, query: Call) -> bool:
        """A query may change the state by mistake. That is checked at its first call, and always if it costs little."""
        return self._has_only_read.get(query.method, False) and not (self._stager.is_cheap or self._stager.has_failed)

    def _may_defer(self, call: Call, outcome: Outcome) -> bool:
        if self._background is None or self._background.is_behind or self._stager.has_failed:
            return False
        if call.has_changed and call.items > call.stored_items:
            return False
        if outcome.is_error and hosting.is_exit(outcome.value):
            return False
        try:
            self._attributes.check()
        except BadCall:  # the save raises it again
            return False
        return True

    def _defer(self, call: Call, outcome: Outcome, is_step: bool) -> None:
        """Leave the outcome to a later save. A large one is dropped, because a copy would slow the call down."""
        if not is_step:
            call.is_deferred = True
            if call.task is not None and not call.is_query:
                is_storable = outcome.is_storable and not call.items
                entry = outcome.dump_if_small(self._codec) if is_storable else dump_interruption(call.items)
                self._outcomes.defer(call.task, entry)
        self._turns.leave(call, is_settled=not is_step)

    def _commit(self, staged: Staged) -> None:
        self._saver.commit_up_to(staged.save)
        if not staged.is_new:
            self._saver.confirm_owner()

    def _freeze(self, call: Call, outcome: Outcome) -> int:
        """Copy a result that may refer to the state, which other calls can change during the wait. Count the turns."""
        if not outcome.is_mutable or self._is_serial():
            call.frozen = None
        elif call.outcome is None or call.frozen is None:
            call.frozen = outcome.dump(self._codec)
        return self._turns.count

    def _as_it_was(self, call: Call, outcome: Outcome, staged: Staged, turns: int) -> Outcome:
        if call.frozen is None or (staged.revision == self._saver.revision and turns == self._turns.count):
            return outcome
        copy = Outcome.load(call.frozen, self._codec)
        return outcome if copy.is_error else copy

    # --- saving outside the end of a call -----------------------------------------------------------------------------

    def save(self) -> None:
        self._saver.raise_if_fenced()
        with self._turns.stepping_out():
            staged = self._stager.stage()
        self._commit(staged)

    def start_background_saves(self) -> None:
        if self._background is not None:
            self._background.start()

    def _save_in_background(self) -> None:
        self._saver.confirm_owner()  # first, because a long call delays the rest
        staged = self._stage_on_loop() or self._stager.stage_in_background()
        if not self._turns.has_crashed:
            self._saver.commit_up_to(staged.save)

    def _stage_on_loop(self) -> Staged | None:
        """The tasks of an async actor change its state outside any call, and only its loop can keep them out."""

        async def stage() -> Staged:
            return self._stager.stage_in_background()

        if self._loop is None or not self._loop.is_running():
            return None
        future = asyncio.run_coroutine_threadsafe(stage(), self._loop)
        while self._loop.is_running() and not future.done():
            wait([future], LOOP_CHECK_SECONDS)
        return None if future.cancel() else future.result()

    def close(self) -> None:
        """Save, and end the background saves, because the process is about to end."""
        if self._background is not None:
            self._background.stop()
        if not self._turns.has_crashed and not sys.is_finalizing():
            with suppress(StaleFence):  # the state has a new owner
                self._saver.commit_up_to(self._stager.stage().save)

    def check_invariants(self) -> None:
        self._saver.check_invariants()
        with self._saver.changed:
            self._outcomes.check_invariants()
