"""`rayraft.Flow`: a function that goes on after a crash."""

from __future__ import annotations

import inspect
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cache, partial
from types import ModuleType
from typing import Any, Final

from rayraft.client.handle import Handle
from rayraft.client.waiting import Calling, Either, Limits, Steps, both, in_thread
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.journal import FREE_SLOT, Branch, TakenRun
from rayraft.coordination.mailbox import Mailbox, check_handle, not_a_coordinator, request
from rayraft.coordination.outcomes import (
    RemoteTraceback,
    files_of,
    fitting,
    pack,
    pack_error,
    remove_files,
    traceback_of,
    unpack,
)
from rayraft.coordination.pauses import seconds_until
from rayraft.coordination.steps import call_here, workshop
from rayraft.coordination.structure import Structure, check_delay, earlier, seconds
from rayraft.errors import BadCall, FlowStopped, LockLost
from rayraft.machine.arguments import pickled
from rayraft.machine.code.modules import MAIN, is_own
from rayraft.machine.code.travelling import by_value
from rayraft.machine.coordination.flows import DEATHS
from rayraft.machine.coordination.pools import CLOSED, SHARED_POOL
from rayraft.machine.coordination.runs import CANCELLED, DONE, RUNS

CODELESS: Final = b"-"  # stands for a function that only its own process can run
_AGAIN: Final = object()  # the run is not over, and this process has it no longer
RESTORE_SECONDS: Final = 10.0  # for Ray's head to answer; the command itself has taken effect
_pools: weakref.WeakKeyDictionary[Handle, str] = weakref.WeakKeyDictionary()  # the worker pool of this process


class Flow(Structure):
    """A run of a function that goes on after a crash where it was.

    ```python
    @rayraft.step(retries=3)
    def fetch(url): ...

    def nightly(day):
        files = rayraft.wait([fetch.remote(url) for url in sources(day)])
        return publish(files)

    run = rayraft.Flow(coord, "nightly/2026-12-24", nightly, "2026-12-24")
    print(run.result())
    ```

    What `step` marks is done once, and its result is kept. The function itself runs again after a crash and gets these
    results, so it must call the same steps in the same order: what decides about that is a step, too. Each thread and
    each task of asyncio has an order of its own.
    """

    kind = "flow"

    def __init__(
        self, coordinator: Handle, name: str, function: Callable[..., Any] | None = None, /, *args: Any, **kwargs: Any
    ) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the run. It is done once.
            function: What to do, also a coroutine function. Without it this is a run that was begun before, and goes on
                with the function that it has.
            args: Arguments for the function.
            kwargs: Named arguments for the function.
        """
        if "join_run" not in check_handle(coordinator)._group.commands:
            if "acquire" in coordinator._group.commands:
                raise earlier(coordinator, "runs")
            raise BadCall(not_a_coordinator(coordinator))
        super().__init__(coordinator, name)
        if function is not None and (not callable(function) or inspect.isgeneratorfunction(function)):
            raise BadCall(f"a run is of a function that returns its result, not of {function!r}")
        self._function = None if function is None else (function, args, kwargs)
        self._is_fresh = function is not None  # then it stands for a program that was started again

    # --- to have it done ----------------------------------------------------------------------------------------------

    @both
    def result(self, timeout: float | None = None) -> Steps[Any]:
        """Return what the function has returned, or raise what it has raised.

        This process does the work if nobody else does, and takes over when a worker dies; after `start` it waits for
        the workers that Ray keeps. After ``timeout`` seconds this raises TimeoutError, and the work goes on.

        A run that had failed before this `Flow` was made with a function is tried again, from the step that has failed.
        """
        limits = Limits(seconds(timeout), self._coordinator._timeout_s)
        code = self._packed(must=False)
        FREE_SLOT.get()()
        while True:
            try:
                run = yield from _join(self._coordinator, self.name, limits.seconds_left, code, True, self._is_fresh)
            except LockLost:  # the answer was missed
                continue
            self._is_fresh = False
            if run is False:
                found = yield from self._outcome()
            elif run is not None and limits.seconds_left is None:
                found = yield from work(run, self._function)
            else:
                found = yield from self._work_beside(run, limits, timeout)
            if found is not _AGAIN:
                return found

    def _work_beside(self, run: TakenRun | None, limits: Limits, timeout: float | None) -> Steps[Any]:
        """Work on the run in another thread, if this process has got it, and wait for that within the limits."""
        if run is not None:
            done = in_thread(partial(take_steps, work(run, self._function)))
            with suppress(TimeoutError):
                yield done.within(limits.seconds_left)
            if done.done():
                return done.result()
        state = (yield from self.status.steps())["state"]
        raise TimeoutError(f"the run {self.name!r} is not done within {timeout:g} s, it is {state}")

    def _outcome(self) -> Steps[Any]:
        found = yield Calling(self._coordinator.run, self.name)
        if found is None:
            raise BadCall(f"there is no run {self.name!r}: rayraft.Flow(coordinator, name, function, ...) begins it")
        _, outcome, error, *_ = found
        if outcome is None:
            return _AGAIN
        if outcome[0] == DONE:
            return unpack(outcome[1])
        if outcome[0] == CANCELLED:
            raise CancelledError(f"the run {self.name!r} was cancelled: retry() lets it go on")
        if outcome[1]:
            raise unpack(outcome[1]) from RemoteTraceback(f"\n{error}")
        raise FlowStopped(f"the run {self.name!r} has lost {DEATHS} workers at the same step: {error}")

    @both
    def start(self, delay: float | timedelta | datetime = 0) -> Steps[Flow]:
        """Have it done by workers that Ray keeps, whatever becomes of this process. Return this run.

        The workers have the Ray runtime environment of this process. With a ``delay`` it begins so many seconds later,
        or at that moment.
        """
        check_delay(delay := seconds_until(delay))
        code, group = self._packed(must=True), self._coordinator
        ensure_workers = Either(lambda: workshop.ensure_workers(group))
        pool = _pools.get(group)
        while True:
            if pool is None:  # before the run: this process may end between the two
                pool = _pools[group] = yield ensure_workers
            in_pool = () if pool == SHARED_POOL else (pool,)  # an earlier coordinator takes no such argument
            has_workers = yield Calling(group.begin_run, self.name, code, time.time(), delay, *in_pool)
            if has_workers != CLOSED:
                break
            pool = None
        self._is_fresh = False
        if has_workers is None:
            yield from self._outcome()
        elif not has_workers:
            yield ensure_workers
        return self

    # --- to look at it, and to change it ------------------------------------------------------------------------------

    @both
    def send(self, message: Any) -> Steps[None]:
        """Send the function a message, which it gets from `rayraft.receive`. It is kept until then."""
        if not (yield Calling(self._coordinator.send_to_run, self.name, pickled(message))):
            raise BadCall(f"nobody will read this: the run {self.name!r} has not begun, or is over")
        yield from self._restore_workers()

    def _restore_workers(self) -> Steps[None]:
        """Make sure that the run gets a worker if it waits for one: without a supervisor, killed actors stay dead."""
        group = self._coordinator
        if "lacks_workers" in group._group.queries:
            with suppress(Exception):  # the caller must not repeat a command that has taken effect
                if (yield Calling(group.lacks_workers, self.name)):
                    yield in_thread(partial(workshop.restore_workers, group)).within(RESTORE_SECONDS)

    @both
    def status(self) -> Steps[dict[str, Any]]:
        """Return its ``state``, how many ``steps`` are done, and more.

        The states are working, waiting (for a worker that Ray keeps), left (until somebody calls `result`), resting,
        done, failed, cancelled, and not begun.
        """
        found = yield Calling((yield from self._settled()).runs, self.name, exact=True)
        return found.get(self.name, {"state": "not begun"})  # type: ignore[no-any-return]

    @both
    def cancel(self) -> Steps[bool]:
        """Have nobody go on with it. Return False if it was done or cancelled. Its worker stops at the next step."""
        return bool((yield Calling(self._coordinator.drop, RUNS, [self.name])))

    @both
    def retry(self, step: int | None = None) -> Steps[bool]:
        """Let it go on if it has failed or was cancelled. Return whether that was so.

        What was done stays done, except for the step that has failed, and what did not fit. With ``step``, the number
        of a step, that one and all after it are done again.
        """
        if step is not None and (type(step) is not int or step < 1):
            raise BadCall(f"step is a number from 1 on, as `rayraft flows steps` shows it, not {step!r}")
        if step is not None and not (yield from self._forget(step - 1)):
            raise BadCall(f"the run {self.name!r} cannot go back to step {step}: it is done, or somebody works on it")
        retried = bool((yield Calling(self._coordinator.retry, RUNS, [self.name])))
        yield from self._restore_workers()
        return retried

    @both
    def forget(self) -> Steps[bool]:
        """Forget it, so that it can begin anew. Return False if somebody works on it."""
        return (yield from self._forget(None))

    def _forget(self, but: int | None) -> Steps[bool]:
        """Forget the run, or its steps but for so many, with the files of their results."""
        files, count = list[bytes](), but or 0
        while (found := (yield Calling(self._coordinator.run, self.name, count))) and found[-1]:
            files += files_of(step[3] for _, step in found[-1])
            count += len(found[-1])
        forgotten = bool((yield Calling(self._coordinator.forget_run, self.name, but)))
        remove_files(files if forgotten else ())
        return forgotten

    def _packed(self, *, must: bool) -> bytes:
        """Return the function with its arguments and all that it uses of the user's modules."""
        if self._function is None:
            return b""
        name = getattr(self._function[0], "__qualname__", repr(self._function[0]))
        try:
            data = _pickled_with_modules(self._function)
            return fitting(self._coordinator, f"{name}, with its arguments and what it uses,", data)
        except Exception as error:
            if must:
                raise BadCall(
                    f"Ray's workers cannot get {name}: {error}. Make what cannot be sent in a step"
                ) from error
            return CODELESS


def _pickled_with_modules(call: tuple[Any, ...]) -> bytes:
    """Pickle a call with the user's modules, which other machines may lack; else with the function's package alone."""
    own = [name for name in [*sys.modules] if _travels(name)]
    with suppress(Exception), by_value(own):  # one of them has a lock or a connection
        return pickled(call)
    package = (getattr(call[0], "__module__", None) or MAIN).partition(".")[0]
    with by_value(name for name in own if name.partition(".")[0] == package):
        return pickled(call)


@cache
def _travels(name: str) -> bool:
    module = sys.modules.get(name)
    return (
        type(module) is ModuleType and module.__name__ == name != MAIN and "__file__" in vars(module) and is_own(name)
    )


# --- to work on a run -------------------------------------------------------------------------------------------------


def _join(group: Handle, name: str, limit: float | None, *more: Any, command: str = "join_run") -> Steps[Any]:
    """Return a run that this process has now, False if it is over, or None if neither is so within ``limit``."""

    def make(ticket: str, answer: Any) -> TakenRun | bool:
        return answer and TakenRun(Mailbox.of(group), ticket, *answer)

    return (yield from request(group, command, RUNS, limit, name, time.time(), *more, make=make))


def serve(group: Handle, limit: float | None, ticket: str = "") -> TakenRun | None:
    """Return the next run for a worker that Ray keeps, or None if there is none within ``limit`` seconds.

    With the ``ticket`` of another worker, take over the run that this one has.
    """
    return _taken_by_worker(_join(group, ticket, limit, command="adopt_run" if ticket else "join_run"))


def serve_pool(group: Handle, limit: float, pool: str, generation: int) -> TakenRun | None:
    """Return the next run of a worker pool, or None if there is none within ``limit`` seconds or the pool is closed."""
    return _taken_by_worker(_join(group, pool, limit, generation, command="serve_pool"))


def _taken_by_worker(joining: Steps[Any]) -> TakenRun | None:
    run: TakenRun | None = take_steps(joining) or None
    if run is not None:
        run.is_kept = True
    return run


def work(run: TakenRun, function: Any = None) -> Steps[Any]:
    """Do a run, with the function that is kept if there is no other. Return `_AGAIN` if it does not end here."""
    try:
        return (yield from _work(run, function))
    finally:
        run._end("leave")  # unless it has ended
        run.cancel_open()


def _work(run: TakenRun, function: Any) -> Steps[Any]:
    error: BaseException | None = None
    try:
        code = yield from run.load()
        if function is None and code == CODELESS:
            raise BadCall(f"the function of {run.name!r} could not be kept: only a program that has it can go on")
        function, args, kwargs = function or unpack(code)

        def whole() -> Any:
            run.thread = threading.current_thread()
            value = call_here(function, args, kwargs, Branch(run))
            for step in [*run.unasked]:
                step.result()
            return value

        with workshop.running(run):
            value = yield Either(whole)
        data = fitting(run.coordinator, f"what {run.name!r} has returned", pack(run.name, value))
    except Exception as caught:
        error = caught
    except BaseException as caught:  # `Stop`, also in a group of exceptions
        if not run.is_kept and (run.stop is None or isinstance(caught, KeyboardInterrupt)):
            raise
        error = FlowStopped(f"the function of {run.name!r} has ended with {caught!r}")  # as the next worker's would
    for step in [*run.open]:  # what they come to is kept
        yield Either(step.exception)
    if run.stop is not None:
        try:
            yield from run.stop.then or ()
        finally:
            run.let_go()
        return _AGAIN
    if error is None:
        ended = yield from run.send(run.coordinator.end_run, True, data)
        remove_files(run.files if ended else ())
    else:
        about = pack_error(error), traceback_of(error), run.to_repeat(error)
        ended = yield from run.send(run.coordinator.end_run, False, *about)
    run.let_go()
    if ended and error is not None:
        raise error
    return value if ended else _AGAIN
