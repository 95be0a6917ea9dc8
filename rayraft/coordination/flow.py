"""`rayraft.Flow`: one run of a durable workflow."""

from __future__ import annotations

import copy
import inspect
import logging
import sys
import weakref
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, NoReturn

from rayraft.client.handle import Handle
from rayraft.client.hints import refuse_await
from rayraft.client.waiting import Both, Calling, Either, Limits, Steps, both, in_thread, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.journal import SCOPE, Branch
from rayraft.coordination.mailbox import check_handle, not_a_coordinator
from rayraft.coordination.outcomes import Outcome, files_of, fitting, remove_files, with_remote_traceback
from rayraft.coordination.pauses import seconds_until
from rayraft.coordination.replay.children import ChildResult, child_result, recorded, send_from_run
from rayraft.coordination.replay.classes import Classes
from rayraft.coordination.replay.code import CODELESS, Call, PackedCode, pack_code
from rayraft.coordination.replay.execution import TakenRun
from rayraft.coordination.replay.hosts import host_for
from rayraft.coordination.replay.identity import call_hash
from rayraft.coordination.replay.results import StepResult
from rayraft.coordination.replay.runtime import workshop
from rayraft.coordination.replay.worker import ContinueAsNew, has_lifecycle, join, work
from rayraft.coordination.structure import Structure, check_delay, earlier, seconds
from rayraft.errors import BadCall, FlowStopped, FlowTimeout, LockLost
from rayraft.machine.arguments import pickled
from rayraft.machine.code.border import loads_result
from rayraft.machine.coordination.flows import DEATHS
from rayraft.machine.coordination.pools import CLOSED, SHARED_POOL
from rayraft.machine.coordination.runs import (
    ARGUMENTS,
    CANCELLED,
    CONFLICT,
    DONE,
    FAILED,
    INTERNAL,
    NO_MODULES,
    RUNS,
    STALE,
    TIMED_OUT,
    UNSIGNED,
    Step,
)
from rayraft.machine.coordination.workflows import Submission

log = logging.getLogger("rayraft")
RESTORE_SECONDS: Final = 10.0  # for Ray's head to answer; the command itself has taken effect
CLEANUP_SECONDS = 10.0  # for which `Flow.result` waits for the cleanup of a cancelled run
# This process's worker pools, by the hash of their modules.
_pools: weakref.WeakKeyDictionary[Handle, dict[str, str]] = weakref.WeakKeyDictionary()


class _Result(Both[[float | None], Any]):
    """`Flow.result` of one run. Its steps return an `Outcome`, because generators cannot raise StopIteration."""

    def __call__(self, timeout: float | None = None) -> Any:
        if running_loop() is not None:
            refuse_await(sys._getframe(1), self._name)
        return take_steps(self.steps(timeout)).get()

    async def remote(self, timeout: float | None = None) -> Any:
        return (await wait_async(self.steps(timeout))).get()


class _result(both[Any, ..., Any]):
    def __get__(self, instance: Any, owner: type) -> Any:
        return self if instance is None else _Result(partial(self._steps, instance), "result")


class Flow(Structure):
    """A run of a durable workflow: a function that resumes where it was after a crash.

    ```python
    @rayraft.step(retries=3)
    def fetch(url): ...

    def nightly(day):
        files = rayraft.wait([fetch.remote(url) for url in sources(day)])
        return publish(files)

    run = rayraft.Flow(coord, "nightly/2026-12-24", nightly, "2026-12-24")
    print(run.result())
    ```

    Each `step` is executed once, and its outcome is recorded. After a crash the function is replayed against these
    outcomes, so it must be deterministic: whatever it reads from outside belongs in a step. Inside a workflow, each
    method of a `Flow` is recorded too, and a run that it begins is its child.
    """

    kind = "flow"
    # Pickles of earlier versions lack these.
    _timeout, _is_detached, _is_started = 0.0, False, False
    _code: tuple[PackedCode, bytes] | None = None  # as it was submitted, with the signature of the arguments

    def __init__(
        self, coordinator: Handle, name: str, function: Callable[..., Any] | None = None, /, *args: Any, **kwargs: Any
    ) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the run, which is its idempotency key: one name is executed once.
            function: The workflow, a function or a coroutine function. Without it this refers to an existing run, which
                continues with its stored code.
            args: Arguments for the function.
            kwargs: Keyword arguments for the function.
        """
        if "join_run" not in check_handle(coordinator)._group.commands:
            if "acquire" in coordinator._group.commands:
                raise earlier(coordinator, "runs")
            raise BadCall(not_a_coordinator(coordinator))
        super().__init__(coordinator, name)
        if function is not None and (not callable(function) or inspect.isgeneratorfunction(function)):
            raise BadCall(f"a run is of a function that returns its result, not of {function!r}")
        self._function: Call | None = None if function is None else (function, args, kwargs)
        self._is_fresh = function is not None  # then it stands for a program that was started again

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_code": None}

    def options(self, *, timeout: float | timedelta | None = None, detached: bool | None = None) -> Flow:
        """Return the same run with options. They apply if `start` or `result` creates it.

        Args:
            timeout: Seconds after which the run is cancelled, and `result` raises `FlowTimeout`. They count from its
                start, through suspensions and crashes.
            detached: Whether a child goes on when its parent is cancelled.
        """
        other = copy.copy(self)
        if timeout is not None:
            limit = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
            if type(limit) not in (int, float) or not 0 < limit < 9e8:
                raise BadCall(f"the timeout of a run is a number of seconds above 0, or a timedelta, not {timeout!r}")
            require_lifecycle(self._coordinator, "timeouts for runs")
            other._timeout = limit
        other._is_detached = self._is_detached if detached is None else bool(detached)
        return other

    # --- executing it -------------------------------------------------------------------------------------------------

    @_result
    def result(self, timeout: float | None = None) -> Steps[Any]:
        """Return what the function returned, or raise what it raised.

        This process executes the run if no other one does, and takes over when that one dies; after `start` it waits
        for Ray's workers. After ``timeout`` seconds this raises TimeoutError, and the run goes on.

        A run that had failed before this `Flow` was created with a function is retried from the failed step.
        """
        limit = seconds(timeout)
        if isinstance(scope := SCOPE.get(), Branch):
            return (yield from child_result(scope, self, limit))
        return (yield from self._finish(Limits(limit, self._coordinator._timeout_s), None))

    def _future(self) -> StepResult:
        """Return a future of the result, for `rayraft.wait` and the like."""
        if isinstance(scope := SCOPE.get(), Branch):
            return ChildResult(scope, self).start()
        future = StepResult(f"the run {self.name!r}")
        finishing = wait_async(self._finish(Limits(None, self._coordinator._timeout_s), None))
        workshop.begin(finishing).add_done_callback(lambda done: future.arrival.compute(done.result))
        return future

    def _finish(self, limits: Limits, parent: TakenRun | None) -> Steps[Outcome]:
        """Execute the run or wait for it, and return its outcome."""
        if self._is_started and (outcome := (yield from self._outcome(must_exist=False))) is not None:
            return outcome
        code, signature = (self._code if self._is_started or parent else None) or self._pack(parent, must=False)
        cleanup: Limits | None = None  # once the run is known to be cancelled

        def send(data: bytes, *submission: Any) -> Steps[Any]:
            awaits_cleanup = [cleanup is not None or parent is not None] if submission else []
            wait, again = (cleanup or limits).seconds_left, self._is_fresh and bool(data)
            return join(self._coordinator, self.name, wait, data, True, again, *submission, *awaits_cleanup)

        while True:
            try:
                run = yield from self._submit(send, code, signature, parent, keep=False)
            except LockLost:  # the answer was missed
                continue
            self._is_fresh, outcome = False, None
            if run == CANCELLED:
                left = limits.seconds_left
                cleanup = Limits(CLEANUP_SECONDS if left is None else min(left, CLEANUP_SECONDS), limits.answer_s)
                continue
            if run is not None:
                outcome = yield from (self._outcome() if run is False else self._work(run, code, limits))
            if outcome is not None:
                return outcome
            if run is None or (run is not False and limits.seconds_left == 0):
                status, cleanup = (yield from self._status()), None
                if status["state"] == CANCELLED and parent is None:
                    more = ", and its cleanup is not finished" if status.get("cleaning_up") else ""
                    return Outcome(error=self._cancelled(status.get("cancelled_by", ""), more))
                if limits.seconds_left == 0:
                    late = f"the run {self.name!r} is not done within {limits.timeout_s:g} s"
                    raise TimeoutError(f"{late}, it is {status['state']}")

    def _work(self, run: TakenRun, code: PackedCode, limits: Limits) -> Steps[Outcome | None]:
        """Execute the run here. With a time limit that happens in another thread, which goes on afterwards."""
        working = partial(work, run, self._function, code.classes.copy() if self._function else None)
        try:
            if limits.seconds_left is None:
                outcome: Outcome | None = yield Either(working)
            else:
                done = in_thread(working)
                with suppress(TimeoutError):
                    yield done.within(limits.seconds_left)
                outcome = done.result() if done.done() else None
        except FlowStopped as error:
            return Outcome(error=error)
        except BaseException:
            run.abandon()
            raise
        if outcome is not None and self._function is None:  # the stored code has its own copies of the user's classes
            return (yield from self._outcome())
        return outcome

    def _outcome(self, *, must_exist: bool = True) -> Steps[Outcome | None]:
        group = self._coordinator
        if has_lifecycle(group):
            found = yield Calling(group.run_outcome, self.name)
        else:
            found = (stored := (yield Calling(group.run, self.name, sys.maxsize))) and [*stored[1:3], ""]
        if found is None and must_exist:
            raise BadCall(f"there is no run {self.name!r}: rayraft.Flow(coordinator, name, function, ...) begins it")
        if found is None or found[0] is None:
            return None
        (state, data), trace, reason = found
        loads = self._code[0].classes.loads if self._code is not None else loads_result
        if state == DONE:
            return Outcome(loads(data), data=data)
        if state == CANCELLED:
            return Outcome(error=with_remote_traceback(self._cancelled(reason), trace))
        if not data:
            return Outcome(
                error=FlowStopped(f"the run {self.name!r} has lost {DEATHS} workers at the same step: {trace}")
            )
        return Outcome(error=with_remote_traceback(loads(data), trace, as_cause=True), data=data)

    def _cancelled(self, reason: str, more: str = "") -> CancelledError:
        if reason == TIMED_OUT:
            return FlowTimeout(f"the run {self.name!r} exceeded its timeout{more}: retry() resumes it with a new one")
        return CancelledError(f"the run {self.name!r} was cancelled{more}: retry() resumes it")

    @both
    def start(self, delay: float | timedelta | datetime = 0) -> Steps[Flow]:
        """Have Ray's workers execute the run, whatever becomes of this process. Return this run.

        The workers have the Ray runtime environment of this process. With a ``delay`` the run begins so many seconds
        later, or at that moment. A run that exists keeps its arguments, and gets this version of the code.
        """
        check_delay(delay := seconds_until(delay, host_for(self._coordinator)))
        scope = SCOPE.get()
        parent = scope.run if isinstance(scope, Branch) else None
        yield from recorded(self, "start", lambda: self._start(*self._pack(parent, must=True), delay, parent))
        self._is_fresh, self._is_started = False, True
        return self

    def _start(self, code: PackedCode, signature: bytes, delay: float, parent: TakenRun | None) -> Steps[None]:
        group, modules = self._coordinator, code.modules.digest if has_lifecycle(self._coordinator) else ""
        host = host_for(group)
        ensure_workers = Either(lambda: host.ensure_workers(group, *filter(None, [modules])))
        pools = _pools.setdefault(group, {})

        def send(data: bytes, *submission: Any) -> Steps[Any]:
            while True:
                if (pool := pools.get(modules)) is None:  # before the run: this process may end between the two
                    pool = pools[modules] = yield ensure_workers
                rest = () if pool == SHARED_POOL and not submission else (pool, *submission)
                if (answer := (yield Calling(group.begin_run, self.name, data, host.now(), delay, *rest))) != CLOSED:
                    return answer
                pools.pop(modules, None)

        has_workers = yield from self._submit(send, code, signature, parent, keep=True)
        if has_workers is None:
            yield from self._outcome()
        elif not has_workers:
            yield ensure_workers

    def _pack(self, parent: TakenRun | None, *, must: bool) -> tuple[PackedCode, bytes]:
        """Return the function with its arguments and what it uses of the user's modules, and the arguments' hash."""
        if self._function is None:
            return PackedCode(b"", Classes()), b""
        function = self._function[0]
        name = getattr(function, "__qualname__", None) or repr(function)
        try:
            code = pack_code(self._function, parent.classes if parent is not None else None)
            fitting(
                self._coordinator, f"{name}, with its arguments and what it uses,", code.data + code.modules.sources
            )
        except Exception as error:
            if must:
                raise BadCall(
                    f"Ray's workers cannot get {name}: {error}. Make what cannot be sent in a step"
                ) from error
            code = PackedCode(CODELESS, Classes() if parent is None else parent.classes.copy())
        self._code = code, signature_of(self._function)
        return self._code

    def _submit(
        self,
        send: Callable[..., Steps[Any]],
        code: PackedCode,
        signature: bytes,
        parent: TakenRun | None,
        *,
        keep: bool,
    ) -> Steps[Any]:
        """Call ``send(code, submission)`` until the coordinator takes it. Code with other arguments is left out."""
        group, data = self._coordinator, code.data
        is_child = parent is not None and parent.coordinator.name == group.name
        submitter = parent.ticket if parent is not None and is_child else ""
        submission = Submission(signature, False, self._timeout, submitter, self._is_detached, code.modules.digest)
        answer = UNSIGNED if data and not has_lifecycle(group) else None
        while True:
            if answer == NO_MODULES:
                submission = submission._replace(sources=code.modules.sources)
            elif answer == UNSIGNED and (yield from self._may_replace(signature, keep=keep)):
                submission = submission._replace(compared=True)
            elif answer is not None:
                yield from self._report_conflict()
                data = b""
            answer = yield from send(data, *([[*submission]] if has_lifecycle(group) else []))
            if answer == STALE and parent is not None:
                parent.lose()
                raise parent.stopped()
            if answer not in (NO_MODULES, UNSIGNED, CONFLICT):
                return answer

    def _may_replace(self, signature: bytes, *, keep: bool) -> Steps[bool]:
        """Compare the arguments with those of a run that the coordinator has no signature of."""
        found = yield Calling(self._coordinator.run, self.name, sys.maxsize)
        if found is None or not (keep or (yield from self._status()).get("kept")):
            return True
        with suppress(Exception):  # it is done, or its code cannot be loaded here
            return signature_of(loads_result(found[0])) == signature
        return True

    def _report_conflict(self) -> Steps[None]:
        problem = f"the run {self.name!r} exists with other arguments, and keeps them"
        advice = "Use another name, or forget() the run first"
        if (yield from self._status())["state"] == FAILED:
            raise BadCall(f"{problem}. It has failed: retry() resumes it with its own arguments. {advice}")
        log.warning("%s: those of this call are ignored. %s", problem, advice)

    # --- inspecting and controlling it --------------------------------------------------------------------------------

    @both
    def send(self, message: Any) -> Steps[None]:
        """Send the function a message, which it gets from `rayraft.receive`. It is queued until then."""
        scope = SCOPE.get()
        data = scope.run.classes.dumps(message, portable=True) if isinstance(scope, Branch) else pickled(message)
        fitting(self._coordinator, "the message", data)
        refusal = BadCall(f"nobody will read this: the run {self.name!r} has not begun, or is over")

        def sending() -> Steps[None]:
            if not (yield Calling(self._coordinator.send_to_run, self.name, data)):
                raise refusal

        group = self._coordinator
        if isinstance(scope, Branch) and scope.run.coordinator.name == group.name and has_lifecycle(group):
            yield from send_from_run(scope, self, data, refusal)
        else:
            yield from recorded(self, "send", sending)
            yield from self._restore_workers()

    def _restore_workers(self) -> Steps[None]:
        """Make sure that the run gets a worker if it waits for one: without a supervisor, killed actors stay dead."""
        group = self._coordinator
        if "lacks_workers" in group._group.queries and not isinstance(SCOPE.get(), Branch):
            with suppress(Exception):  # the caller must not repeat a command that has taken effect
                if (yield Calling(group.lacks_workers, self.name)):
                    yield in_thread(partial(host_for(group).restore_workers, group)).within(RESTORE_SECONDS)

    @both
    def status(self) -> Steps[dict[str, Any]]:
        """Return its ``state``, how many ``steps`` are recorded, and more.

        The states are working, waiting (for one of Ray's workers), left (until a program calls `result`), resting
        (suspended), done, failed, cancelled, and not begun. ``cleaning_up`` says that a cancelled run still executes.
        """
        return (yield from recorded(self, "status", self._status, has_effect=False))  # type: ignore[no-any-return]

    def _status(self) -> Steps[dict[str, Any]]:
        found = yield Calling((yield from self._settled()).runs, self.name, exact=True)
        return found.get(self.name, {"state": "not begun"})  # type: ignore[no-any-return]

    @both
    def cancel(self) -> Steps[bool]:
        """Cancel the run and its children. Return False if it was done or cancelled.

        The function gets `asyncio.CancelledError` at its next step or wait, and may run steps to clean up.
        """
        return (yield from recorded(self, "cancel", partial(self._cancel, cleanup=True)))  # type: ignore[no-any-return]

    @both
    def terminate(self) -> Steps[bool]:
        """Cancel the run and its children without cleanup, or end their cleanup. No further step starts."""
        return (yield from recorded(self, "terminate", partial(self._cancel, cleanup=False)))  # type: ignore[no-any-return]

    def _cancel(self, *, cleanup: bool) -> Steps[bool]:
        group = self._coordinator
        if not has_lifecycle(group):
            return bool((yield Calling(group.drop, RUNS, [self.name])))
        cancelled: bool = yield Calling(group.cancel_run, self.name, cleanup)
        yield from self._restore_workers()
        return cancelled

    @both
    def retry(self, step: int | None = None) -> Steps[bool]:
        """Resume a run that has failed or was cancelled. Otherwise change nothing, and return False.

        The failed steps are repeated, and no completed one. With ``step``, a number from `rayraft flows steps`, that
        step and all after it are repeated.
        """
        if step is not None and (type(step) is not int or step < 1):
            raise BadCall(f"step is a number from 1 on, as `rayraft flows steps` shows it, not {step!r}")
        return (yield from recorded(self, "retry", partial(self._retry, step)))  # type: ignore[no-any-return]

    def _retry(self, step: int | None) -> Steps[bool]:
        group = self._coordinator
        retried = (yield Calling(group.retry, RUNS, [self.name])) if step is None else (yield from self._rewind(step))
        yield from self._restore_workers()
        return bool(retried)

    def _rewind(self, step: int) -> Steps[bool]:
        group, status, history = self._coordinator, (yield from self._status()), (yield from self._history())
        if status["state"] in (DONE, "working", "not begun"):
            raise BadCall(f"the run {self.name!r} cannot go back to step {step}: it is {status['state']}")
        if status["state"] not in (FAILED, CANCELLED) and not (status["state"] == "resting" and status["failures"]):
            return False
        kept = entries_before(history, step)
        if kept is None:
            raise BadCall(
                f"the run {self.name!r} has no step {step}: `rayraft flows steps` lists its {status['steps']}"
            )
        if has_lifecycle(group):
            rewound: bool = yield Calling(group.rewind_run, self.name, kept)
        else:
            rewound = (yield Calling(group.forget_run, self.name, kept)) and (
                yield Calling(group.retry, RUNS, [self.name])
            )
        needed = files_of(entry[3] for _, entry in history[:kept])
        remove_files({*files_of(entry[3] for _, entry in history[kept:])} - {*needed} if rewound else ())
        return rewound

    @both
    def forget(self) -> Steps[bool]:
        """Delete the run, so that its name can be used again. Return False if it is unknown or executing."""
        forgotten: bool = yield from recorded(self, "forget", self._forget)
        self._is_started &= not forgotten
        return forgotten

    def _forget(self) -> Steps[bool]:
        files = files_of(entry[3] for _, entry in (yield from self._history()))
        forgotten = bool((yield Calling(self._coordinator.forget_run, self.name, None)))
        remove_files(files if forgotten else ())
        return forgotten

    def _has_stored_code(self) -> bool:
        """Return whether the run has the code that this object has submitted."""
        return self._code is not None and self._coordinator.run(self.name, sys.maxsize)[0] == self._code[0].data

    def _history(self) -> Steps[list[tuple[str, Step]]]:
        history: list[tuple[str, Step]] = []
        while (found := (yield Calling(self._coordinator.run, self.name, len(history)))) and found[-1]:
            history += found[-1]
        return history


def entries_before(history: list[tuple[str, Step]], step: int) -> int | None:
    """Return how many entries to keep so that a step is repeated; None if there is no such step and no step before it.

    The decisions and the message that lead up to the step are dropped with it.
    """
    steps = [at for at, (key, _) in enumerate(history) if not key.startswith(INTERNAL)]
    if step > len(steps) + 1:
        return None
    return steps[step - 2] + 1 if step > 1 else sum(key == ARGUMENTS for key, _ in history[:1])


def signature_of(call: Call) -> bytes:
    """Return a hash of a run's arguments. The ``self`` of a method and the arguments of a partial are among them."""
    function, args, kwargs = call
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    owner = function.__self__ if inspect.ismethod(function) else None
    if owner is None and not inspect.isroutine(function) and type(function).__module__.partition(".")[0] != "rayraft":
        owner = function
    return call_hash("", args if owner is None else (owner, *args), dict(sorted(kwargs.items()))).hash


def require_lifecycle(coordinator: Handle, what: str) -> None:
    if not has_lifecycle(coordinator):
        raise earlier(coordinator, what)


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Restart the current run with these arguments and an empty history, so that an endless loop does not grow it.

    The function unwinds as for a ``return``. The run keeps its name, its unread messages and its children.
    """
    scope = SCOPE.get()
    if not isinstance(scope, Branch):
        raise BadCall("rayraft.continue_as_new() is for the function of a rayraft.Flow, outside of its steps")
    run = scope.run
    require_lifecycle(run.coordinator, "continue_as_new")
    try:
        data = run.classes.dumps((args, kwargs), portable=True)
    except Exception as error:
        raise BadCall(f"the arguments of continue_as_new() cannot be stored ({error}): pass plain data") from error
    raise ContinueAsNew(fitting(run.coordinator, "the call of continue_as_new()", data))
