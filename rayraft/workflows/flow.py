"""`rayraft.Flow`: one run of a durable workflow."""

import copy
import inspect
import logging
import sys
import weakref
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NoReturn

from rayraft.client.handle import Handle, is_same_group, other_python_of, timeout_of, waits_for_archive
from rayraft.client.hints import reject_await
from rayraft.client.results import unlogged
from rayraft.client.waiting import (
    LazyCall,
    SyncAndAsyncMethod,
    SyncOrAsync,
    Timeouts,
    WaitGenerator,
    run_in_thread,
    start_remote,
    sync_and_async,
    wait_async,
)
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.payloads import decode_value
from rayraft.coordination.primitive import Primitive, check_delay, check_timeout
from rayraft.errors import BadCall, FlowStopped, FlowTimeout, LockLost, RayraftError
from rayraft.machine.calls import Pickled
from rayraft.machine.coordination.flows import DEATHS
from rayraft.machine.coordination.pools import CLOSED
from rayraft.machine.coordination.runs import (
    ARGUMENTS,
    CANCELLED,
    CONFLICT,
    DONE,
    FAILED,
    NO_MODULES,
    NO_STORED_CODE,
    RUNS,
    STALE,
    TIMED_OUT,
    UNSIGNED,
)
from rayraft.machine.coordination.schedules import RUN_PREFIX
from rayraft.machine.coordination.workflows import Submission
from rayraft.machine.hashing.content import content_of
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.paused_runs import describe_pause
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.pickling.portable import find_code, load_with_stubs
from rayraft.machine.pickling.unpickling import LOADS_OVERRIDE, loads_result
from rayraft.util.parameters import RUN_TIMEOUT, Duration, normalize_arguments
from rayraft.workflows.deletion import finish_deletion, warn_of_lost_jobs
from rayraft.workflows.effects.children import (
    ChildResult,
    ParentCall,
    child_result,
    perform_recorded_operation,
    send_from_run,
    start_child,
)
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch, current_run_name
from rayraft.workflows.engine.execution import RunExecution
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.results import StepResult
from rayraft.workflows.engine.runtime import backend_for, workflow_runtime
from rayraft.workflows.engine.worker import ContinueAsNew, acquire_run, execute_run
from rayraft.workflows.foreign_jobs import forward_jobs
from rayraft.workflows.outcomes import Outcome, check_size, remove_files, spilled_files, with_remote_traceback
from rayraft.workflows.paused_runs import resume_paused
from rayraft.workflows.values.call_identity import NO_RECEIVER, OLDER_FORMS, Receiver, call_hash, stable_content
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.code import Call, PackedCode, flag_as_archived, pack_code, pack_code_as_source
from rayraft.workflows.waits import seconds_until

log = logging.getLogger("rayraft")
# How long to wait for Ray's head; the command itself has already taken effect.
RESTORE_WORKERS_TIMEOUT_SECONDS: Final = 10.0
CANCEL_CLEANUP_WAIT_SECONDS = 10.0  # how long `Flow.result` waits for a cancelled run to clean up
PAUSE_CHECK_SECONDS = 2.0  # how long `Flow.result` waits before it checks whether the run is paused
MIN_READ_AHEAD, MAX_READ_AHEAD = 2, 256  # outcomes that `rayraft.wait` requests at once
OMITTED_CODE: Final = b"-"  # a signature without code tells the coordinator that the caller only waits
# This process's worker pools, keyed by the hash of their modules.
_worker_pools_by_handle: weakref.WeakKeyDictionary[Handle, dict[str, str]] = weakref.WeakKeyDictionary()


class _BoundResultMethod(SyncAndAsyncMethod[..., Any]):
    """`Flow.result` bound to a run. Its generator returns an `Outcome`, since it cannot raise StopIteration."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if running_loop() is not None:
            reject_await(sys._getframe(1), self._name)
        return take_steps(self.generator(*args, **kwargs)).get()

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        return start_remote(self._value(*args, **kwargs), self._name)

    def _value(self, *args: Any, **kwargs: Any) -> WaitGenerator[Any]:
        return (yield from self.generator(*args, **kwargs)).get()


class _result_method(sync_and_async[Any, ..., Any]):
    def __get__(self, instance: Any, owner: type) -> Any:
        return self if instance is None else _BoundResultMethod(partial(self._generator, instance), "result")


class Flow(Primitive):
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
    outcomes, so it must be deterministic: do all external reads in steps. Inside a workflow, each
    method of a `Flow` is recorded too, and any run that the workflow starts becomes its child.

    If the handle has ``durability="archive"``, each outcome is archived before the workflow sees it. The setting is
    stored with the run's code, so it applies in every process that executes the run, and to the run's children.
    """

    kind = "flow"
    # Defaults for attributes that pickles from earlier versions lack.
    _timeout, _is_detached, _is_started = 0.0, False, False
    _arguments_hash = NO_RECEIVER  # inside a workflow, the hash of the arguments that it was started with
    _code: tuple[PackedCode, bytes] | None = None  # the submitted code and the signature of its arguments

    def __init__(
        self, coordinator: Handle, name: str, function: Callable[..., Any] | None = None, /, *args: Any, **kwargs: Any
    ) -> None:
        """Create a reference to a run without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the run. This is its idempotency key: each name is executed once.
            function: The workflow, either a function or a coroutine function. Omit it to refer to an existing run,
                which continues with its stored code.
            args: Positional arguments for the function.
            kwargs: Keyword arguments for the function.
        """
        super().__init__(check_coordinator(coordinator), name)
        if function is not None and (not callable(function) or inspect.isgeneratorfunction(function)):
            raise BadCall(f"a workflow must be a function that returns its result, not {function!r}")
        self._function: Call | None = None if function is None else (function, args, kwargs)
        self._is_fresh = function is not None  # a new Flow with a function represents a restarted application

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_code": None}

    @normalize_arguments
    def options(self, *, timeout: Duration | None = None, detached: bool | None = None) -> Flow:
        """Return a reference to the same run with options, which apply if `start` or `result` creates the run.

        Args:
            timeout: Seconds after which the run is cancelled and `result` raises `FlowTimeout`. The timeout counts from
                the start of the run and includes suspensions and crashes.
            detached: Whether a child run continues when its parent is cancelled.
        """
        other = copy.copy(self)
        if timeout is not None:
            other._timeout = RUN_TIMEOUT.check("the timeout of a run", timeout)
        other._is_detached = self._is_detached if detached is None else bool(detached)
        return other

    # --- execution ----------------------------------------------------------------------------------------------------

    @_result_method
    @normalize_arguments
    def result(self, timeout: Duration | None = None) -> WaitGenerator[Any]:
        """Return the workflow's return value, or raise its exception.

        This process executes the run unless another process is already doing so, and takes over if that process dies.
        After `start`, this method waits for Ray's workers instead. It raises TimeoutError after ``timeout`` seconds,
        and the run continues.

        If this `Flow` was given a function and the run had already failed, it is retried from the failed step with that
        function. Otherwise waiting changes nothing. If the run is paused (see `status`), this raises FlowStopped.

        If the cluster runs another Python version, this process never executes the run: it calls `start` and waits.
        """
        limit = check_timeout(timeout)
        if isinstance(scope := CURRENT_WORKFLOW_SCOPE.get(), Branch):
            return (yield from child_result(scope, ChildFlow(self), limit))
        return (yield from self._run_to_completion(Timeouts(limit, timeout_of(self._coordinator)), None))

    def _future(self) -> StepResult:
        """Return a future for the result, for use with `rayraft.wait` and similar functions."""
        if isinstance(scope := CURRENT_WORKFLOW_SCOPE.get(), Branch):
            return ChildResult.of(scope, ChildFlow(self)).start()
        future = StepResult(f"the run {self.name!r}")
        finishing = wait_async(self._run_to_completion(Timeouts(None, timeout_of(self._coordinator)), None))
        workflow_runtime.submit(finishing).add_done_callback(lambda done: future.arrival.compute(done.result))
        return future

    @property
    def _only_waits(self) -> bool:
        """Whether `result` would neither execute the run nor record a history entry."""
        is_in_workflow = isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch)
        return self._is_started and not is_in_workflow

    @staticmethod
    def _results(runs: list[Flow]) -> list[Any]:
        """Return the results of runs that `_only_waits`, in order.

        Waiting for a run costs a command, so this waits for one at a time and reads ahead with batched queries.
        """
        results: list[Any] = []
        window = MIN_READ_AHEAD
        while ahead := runs[len(results) : len(results) + window]:
            window = min(2 * window, MAX_READ_AHEAD)
            replies = [unlogged(run._coordinator.run_outcome.remote(run.name)) for run in ahead]
            for at, (run, reply) in enumerate(zip(ahead, replies, strict=True)):
                if (outcome := run._decode_outcome(reply.result())) is None:
                    results.append(run._future().result())
                    window = max(MIN_READ_AHEAD, at)
                    break
                results.append(outcome.get())
        return results

    def _run_to_completion(self, limits: Timeouts, parent: ChildResult | None) -> WaitGenerator[Outcome]:
        """Execute the run or wait for it, and return its outcome."""
        may_execute = other_python_of(self._coordinator) is None  # a history holds version-specific hashes and code
        if not may_execute and self._function and not self._is_started and (parent is None or self._is_fresh):
            yield from self._start(*self._pack_code(None, required=True), 0, parent.parent_call if parent else None)
            self._is_fresh, self._is_started = False, parent is None  # a parent's replay would not set it
        if self._is_started and parent is None:
            if (outcome := (yield from self._outcome(must_exist=False))) is not None:
                return outcome
            if self._code is None:
                self._pack_code(None, required=False)  # for the classes in the outcome
        if self._is_started or not may_execute or (parent and self._function is None):
            code, signature = PackedCode(b"", self._code[0].classes if self._code else Classes()), OMITTED_CODE
        else:
            code, signature = (parent and self._code) or self._pack_code(None, required=False)
        call = None if parent is None else parent.parent_call
        cleanup: Timeouts | None = None  # set once the run is known to be cancelled
        may_be_paused = parent is None  # a parent just waits, because it would take the error for its child's failure

        def send(data: bytes, submission: list[Any]) -> WaitGenerator[Any]:
            awaits_cleanup = cleanup is not None or parent is not None
            wait, retry_failed = (cleanup or limits).seconds_left, self._is_fresh and bool(data)
            check_after = PAUSE_CHECK_SECONDS if may_be_paused else None
            args = data, may_execute, retry_failed, submission, awaits_cleanup
            acquire = partial(acquire_run, self._coordinator, self.name, wait, *args, max_queued_s=check_after)
            return acquire() if parent is None else parent.wait_in_line(acquire)

        while True:
            try:
                run = yield from self._submit(send, code, signature, call, keep=False)
            except LockLost:  # the response was missed
                continue
            self._is_fresh, outcome = False, None
            checks_pause = may_be_paused and run is None
            may_be_paused = parent is None and run is False  # a pause dismisses those who wait
            if checks_pause:
                if reason := (yield from self._status()).get("paused"):
                    message = f"the run {self.name!r} is paused, because it was {reason}: retry() resumes it"
                    return Outcome(error=FlowStopped(message))
                if limits.seconds_left != 0:
                    continue
            if run == CANCELLED:
                left = limits.seconds_left
                cleanup = Timeouts(
                    CANCEL_CLEANUP_WAIT_SECONDS if left is None else min(left, CANCEL_CLEANUP_WAIT_SECONDS),
                    limits.reply_timeout_s,
                )
                continue
            if run is not None:
                outcome = yield from (self._outcome() if run is False else self._execute_here(run, code, limits, call))
            if outcome is not None:
                return outcome
            if run is None or (run is not False and limits.seconds_left == 0):
                status, cleanup = (yield from self._status()), None
                if status["state"] == CANCELLED and parent is None:
                    suffix = " and has not finished cleaning up" if status.get("cleaning_up") else ""
                    return Outcome(error=self._cancelled_error(status.get("cancelled_by", ""), suffix))
                if limits.seconds_left == 0:
                    message = f"the run {self.name!r} did not finish within {limits.timeout_s:g} s"
                    raise TimeoutError(f"{message} (state: {status['state']})")

    def _execute_here(
        self, run: RunExecution, code: PackedCode, limits: Timeouts, parent: ParentCall | None
    ) -> WaitGenerator[Outcome | None]:
        """Execute the run in this process. With a timeout, use another thread, which outlives the timeout."""
        # A suspended child resumes in its parent's replay, but its cleanup after a cancellation needs its stored code.
        may_suspend = (
            parent is not None
            and parent.may_suspend(self._coordinator)
            and not self._is_detached
            and has_code(code.data)
        )
        working = partial(
            execute_run, run, self._function, code.classes.copy() if self._function else None, on_worker=may_suspend
        )
        try:
            if limits.seconds_left is None:
                outcome: Outcome | None = yield SyncOrAsync(working)
            else:
                done = run_in_thread(working)
                with suppress(TimeoutError):
                    yield done.with_timeout(limits.seconds_left)
                outcome = done.result() if done.done() else None
        except FlowStopped as error:
            return Outcome(error=error)
        except BaseException:
            run.abandon()
            raise
        if outcome is not None and self._function is None:  # the stored code has its own copies of the user's classes
            return (yield from self._outcome())
        return outcome

    def _outcome(self, *, must_exist: bool = True) -> WaitGenerator[Outcome | None]:
        record = yield LazyCall(check_coordinator(self._coordinator).run_outcome, self.name)
        if record is None and must_exist:
            problem = "has been deleted" if self._is_started else "does not exist"
            raise BadCall(
                f"the run {self.name!r} {problem}: create it with rayraft.Flow(coordinator, name, function, ...)"
            )
        return self._decode_outcome(record)

    def _decode_outcome(self, record: Any) -> Outcome | None:
        if record is None or record[0] is None:
            return None
        (state, data), trace, reason = record
        loads = self._code[0].classes.loads if self._code is not None else loads_result
        if state == DONE:
            return Outcome(loads(data), data=data)
        if state == CANCELLED:
            suffix = ", and its cleanup failed (cancel() retries the cleanup)" if trace else ""
            return Outcome(error=with_remote_traceback(self._cancelled_error(reason, suffix), trace))
        if not data:
            return Outcome(error=FlowStopped(f"the run {self.name!r} lost {DEATHS} workers at the same step: {trace}"))
        return Outcome(error=with_remote_traceback(loads(data), trace, as_cause=True), data=data)

    def _cancelled_error(self, reason: str, suffix: str = "") -> CancelledError:
        if reason == TIMED_OUT:
            return FlowTimeout(
                f"the run {self.name!r} exceeded its timeout{suffix}: retry() resumes it with a new timeout"
            )
        return CancelledError(f"the run {self.name!r} was cancelled{suffix}: retry() resumes it")

    @sync_and_async
    def start(self, delay: Duration | datetime = 0) -> WaitGenerator[Flow]:
        """Submit the run to Ray's workers, which execute it even if this process exits. Return this `Flow`.

        The workers use this process's Ray runtime environment. ``delay`` postpones the start by a duration or until a
        `datetime`. An existing run switches to this version of the code. If it has different arguments, this raises
        BadCall.
        """
        check_delay(delay := seconds_until(delay, backend_for(self._coordinator)))
        if isinstance(scope := CURRENT_WORKFLOW_SCOPE.get(), Branch):
            yield from start_child(scope, ChildFlow(self), delay)
        else:
            yield from self._start(*self._pack_code(None, required=True), delay, None)
        self._is_fresh, self._is_started = False, True
        return self

    def _start(
        self, code: PackedCode, signature: bytes, delay: float, parent: ParentCall | None
    ) -> WaitGenerator[None]:
        group = check_coordinator(self._coordinator)
        modules = code.modules.digest
        host = backend_for(group)
        ensure_workers = SyncOrAsync(lambda: host.ensure_workers(group, modules))
        pools = _worker_pools_by_handle.setdefault(group, {})

        def send(data: bytes, submission: list[Any]) -> WaitGenerator[Any]:
            while True:
                # Create the pool before the run, because this process may exit between the two.
                if (pool := pools.get(modules)) is None:
                    pool = pools[modules] = yield ensure_workers
                if data and (other := other_python_of(group)) is not None:
                    data = other.check_pickle(f"the run {self.name!r}", data)
                response = yield LazyCall(group.begin_run, self.name, data, host.now(), delay, pool, submission)
                if response != CLOSED:
                    return response
                pools.pop(modules, None)

        has_workers = yield from self._submit(send, code, signature, parent, keep=True)
        if has_workers is None:
            yield from self._outcome()
        elif not has_workers:
            yield ensure_workers

    def _pack_code(self, parent: RunExecution | None, *, required: bool) -> tuple[PackedCode, bytes]:
        """Return the packed call, including the user modules it needs, and the hash of its arguments."""
        if self._function is None:
            return PackedCode(b"", Classes()), b""
        function = self._function[0]
        name = getattr(function, "__qualname__", None) or repr(function)
        other = None
        with suppress(RayraftError):  # `_start` checks again, where a workflow outlasts an outage
            other = other_python_of(self._coordinator) if required or parent is None else None
        try:
            pack = pack_code if other is None else pack_code_as_source
            code = pack(self._function, parent.classes if parent is not None else None)
            check_size(
                self._coordinator,
                f"{name}, including its arguments and dependencies,",
                code.data + code.modules.sources,
            )
        except Exception as error:
            if required:
                raise BadCall(
                    f"cannot send {name} to Ray's workers: {error}. Create objects that cannot be pickled inside a step"
                ) from error
            code = PackedCode(NO_STORED_CODE, Classes() if parent is None else parent.classes.copy())
        if other is not None and required:  # otherwise the code is not sent
            code = code._replace(data=other.check_pickle(f"the workflow {name}", code.data))
        group = self._coordinator
        inherits = parent is not None and parent.is_archived and is_same_group(parent.coordinator, group)
        if inherits or waits_for_archive(group):
            code = code._replace(data=flag_as_archived(code.data))
        code.classes.follows_script = parent is None and LOADS_OVERRIDE.get() is None  # a run has its own copies
        self._code = code, hash_run_arguments(self._function)
        return self._code

    def _submit(
        self,
        send: Callable[..., WaitGenerator[Any]],
        code: PackedCode,
        signature: bytes,
        parent: ParentCall | None,
        *,
        keep: bool,
    ) -> WaitGenerator[Any]:
        """Call ``send(code, submission)`` until the coordinator accepts it. Omit the code if arguments conflict."""
        data = code.data
        submitter = parent.run.ticket if parent is not None and parent.shares_group(self._coordinator) else ""
        is_cleanup = parent is not None and parent.is_cleanup
        submission = Submission(
            signature, False, self._timeout, submitter, self._is_detached, code.modules.digest, is_cleanup=is_cleanup
        )
        response = None
        older_hashes = self._older_hashes(signature)
        while True:
            if response == NO_MODULES:
                submission = submission._replace(sources=code.modules.sources)
            elif response == UNSIGNED and (yield from self._may_replace_code(signature, keep=keep)):
                submission = submission._replace(compared=True)
            elif response == CONFLICT and (older := next(older_hashes, None)):
                submission = submission._replace(signature=older)
            elif response == CONFLICT and (yield from self._has_equal_arguments()):
                submission = submission._replace(signature=b"", compared=True)
            elif response is not None:
                yield from self._refuse_conflict(parent)
                data = b""
            response = yield from send(data, [*submission])
            if response == STALE and parent is not None:
                parent.run.lose()
                raise parent.run.stop_execution()
            if response not in (NO_MODULES, UNSIGNED, CONFLICT):
                return response

    def _older_hashes(self, signature: bytes) -> Iterator[bytes]:
        """Yield the other forms of ``signature``. Earlier versions hashed arrays, enums and paths as they pickle."""
        if self._function is not None and hash_run_arguments(self._function) == signature:
            arguments = _run_arguments(self._function)
            older = [call_hash("", *arguments, convert=convert).hash for convert in OLDER_FORMS]
            yield from sorted({call_hash("", *arguments).hash, *older} - {signature})

    def _may_replace_code(self, signature: bytes, *, keep: bool) -> WaitGenerator[bool]:
        """Return whether a run stored without an argument hash may get this code, by comparing its arguments."""
        stored = yield LazyCall(self._coordinator.run, self.name, sys.maxsize)
        if stored is None or not (keep or (yield from self._status()).get("kept")):
            return True
        with suppress(Exception):  # the run is done, or its code cannot be loaded here
            loads = loads_result if other_python_of(self._coordinator) is None else load_with_stubs
            return hash_run_arguments(loads(stored[0])) == signature
        return True

    def _has_equal_arguments(self) -> WaitGenerator[bool]:
        """Compare a run's stored arguments with these, because some types hash differently in each Python version."""
        stored = yield LazyCall(self._coordinator.run, self.name, sys.maxsize)
        with suppress(Exception):  # the run is done, or its code cannot be loaded here
            # Stored bytecode comes from the cluster's version, so the hashes of a client with that version are final.
            if self._function and (other_python_of(self._coordinator) is not None or not find_code(stored[0])):
                calls = self._function, load_with_stubs(stored[0])
                return len({digest_of(_run_arguments(call), _comparable_value) for call in calls}) == 1
        return False

    def _refuse_conflict(self, parent: ParentCall | None) -> WaitGenerator[None]:
        """Raise BadCall, unless the run has accepted this very call, whose arguments have since changed in place."""
        problem = f"the run {self.name!r} already exists with different arguments"
        advice = "Use another name, or forget() the run first"
        if parent is not None:  # the workflow would go on with a result that belongs to other arguments
            raise BadCall(
                f"{problem}. {advice}. If {parent.run.name!r} created it, retry(step=...) from the step that did so "
                "deletes it"
            )
        if (yield from self._status())["state"] == FAILED:
            raise BadCall(f"{problem}. It has failed: retry() resumes it with its original arguments. {advice}")
        if self._is_fresh:
            raise BadCall(f"{problem}. {advice}. Flow(coordinator, {self.name!r}) refers to the existing run")

    # --- inspection and control ---------------------------------------------------------------------------------------

    @sync_and_async
    def send(self, message: Any) -> WaitGenerator[None]:
        """Send a message to the run. The message is queued until the workflow calls `rayraft.receive`.

        If the run ends first, its `status` lists the message under ``messages``.
        """
        scope = CURRENT_WORKFLOW_SCOPE.get()
        data = scope.run.classes.dumps(message, portable=True) if isinstance(scope, Branch) else pickle_value(message)
        check_size(self._coordinator, "the message", data)
        is_schedule = self.name.startswith(RUN_PREFIX)
        rejection = BadCall(
            f"cannot deliver the message: {self.name!r} is a schedule, which reads none. Send it to the run of a tick"
            if is_schedule
            else f"cannot deliver the message: the run {self.name!r} has not started or has already finished"
        )

        def sending() -> WaitGenerator[None]:
            other = other_python_of(self._coordinator)
            portable = data if other is None else other.check_pickle("the message", data)
            if is_schedule or not (yield LazyCall(self._coordinator.send_to_run, self.name, portable)):
                raise rejection

        group = check_coordinator(self._coordinator)
        if isinstance(scope, Branch) and is_same_group(scope.run.coordinator, group):
            yield from send_from_run(scope, self, data, rejection)
        else:
            yield from perform_recorded_operation(self, "send", sending)
            yield from self._restore_workers()

    def _restore_workers(self) -> WaitGenerator[None]:
        """Ensure that a waiting run gets a worker. Without a supervisor, nothing else restarts killed actors."""
        group = self._coordinator
        if not isinstance(CURRENT_WORKFLOW_SCOPE.get(), Branch):
            with suppress(Exception):  # the caller must not repeat a command that has taken effect
                if (yield LazyCall(group.lacks_workers, self.name)):
                    yield run_in_thread(partial(backend_for(group).restore_workers, group)).with_timeout(
                        RESTORE_WORKERS_TIMEOUT_SECONDS
                    )

    @sync_and_async
    def status(self) -> WaitGenerator[dict[str, Any]]:
        """Return the run's ``state``, the number of recorded ``steps``, and other details.

        The states are ``working``, ``waiting`` (for one of Ray's workers), ``left`` (until an application calls
        `result`), ``resting`` (without a process, until a wait ends), ``done``, ``failed``, ``cancelled`` and ``not
        begun``. ``cleaning_up`` indicates that a cancelled run is still executing. An unfinished run that
        a copy of its group has inherited, or whose runtime environment is lost, also has ``paused``, with
        the reason, until `retry` or `Flows.resume` resumes it. A run that has ended or was deleted with unread messages
        has them in ``messages``.
        """
        scope = CURRENT_WORKFLOW_SCOPE.get()
        status: dict[str, Any] = yield from perform_recorded_operation(self, "status", self._status, has_effect=False)
        if messages := status.get("messages"):
            status = status | {"messages": [decode_value(self._coordinator, Pickled(each)) for each in messages]}
        if isinstance(scope, Branch) and status["state"] in (FAILED, CANCELLED):
            scope.run.failures.polled_runs.add(self.name)
        return status

    def _status(self) -> WaitGenerator[dict[str, Any]]:
        statuses = yield LazyCall((yield from self._flushed_handle()).runs, self.name, exact=True)
        return describe_pause(statuses.get(self.name, {"state": "not begun"}))

    @sync_and_async
    def cancel(self) -> WaitGenerator[bool]:
        """Cancel the run and its children. Return False if the run is already done or cancelled.

        `asyncio.CancelledError` is raised in the workflow at its next step or wait. The workflow may then run steps to
        clean up. If it returns without another step or wait, the run is done. Otherwise the jobs that it got with
        `Queue.get` return to their queues. If the cleanup has failed, calling this again retries it, and returns True.
        """
        return (yield from perform_recorded_operation(self, "cancel", partial(self._cancel, cleanup=True)))  # type: ignore[no-any-return]

    @sync_and_async
    def terminate(self) -> WaitGenerator[bool]:
        """Cancel the run and its children without cleanup, or abort their cleanup. No further step starts."""
        return (yield from perform_recorded_operation(self, "terminate", partial(self._cancel, cleanup=False)))  # type: ignore[no-any-return]

    def _cancel(self, *, cleanup: bool) -> WaitGenerator[bool]:
        cancelled = yield LazyCall(check_coordinator(self._coordinator).cancel_run, self.name, cleanup)
        yield from forward_jobs(self._coordinator)
        yield from self._restore_workers()
        return bool(cancelled)

    @sync_and_async
    def retry(self, step: int | None = None, *, discard_messages: bool = False) -> WaitGenerator[bool]:
        """Resume a failed, cancelled or paused run. For any other run, change nothing and return False.

        Failed steps are repeated, but completed steps are not. If ``step`` is a step number from `rayraft flows steps`,
        that step and all later ones are repeated. The children that they created are deleted, the jobs that they took
        return to their queues, and the run receives their messages again, unless ``discard_messages`` is set. This
        raises BadCall while such a child is unfinished, or a cleanup is pending.
        """
        if step is not None and (type(step) is not int or step < 1):
            raise BadCall(f"step must be a positive integer, as shown by `rayraft flows steps`, not {step!r}")
        if discard_messages and step is None:
            raise BadCall("discard_messages needs a step: pass the number of the receive() from `rayraft flows steps`")
        retrying = partial(self._retry, step, discard_messages)
        return (yield from perform_recorded_operation(self, "retry", retrying))  # type: ignore[no-any-return]

    def _retry(self, step: int | None, discards_messages: bool) -> WaitGenerator[bool]:
        group = self._coordinator
        if step is not None:
            retried: int = yield from self._rewind(step, discards_messages)
        else:
            is_paused = "paused" in (yield from self._status())
            resumed = is_paused and (yield from resume_paused(group, self.name, exact=True))
            retried = resumed or (yield LazyCall(group.retry, RUNS, [self.name]))
        yield from forward_jobs(group)
        yield from self._restore_workers()
        return bool(retried)

    def _rewind(self, step: int, discards_messages: bool) -> WaitGenerator[bool]:
        group, status, history = self._coordinator, (yield from self._status()), (yield from self._history())
        if status["state"] in (DONE, "working", "not begun"):
            raise BadCall(f"cannot rewind the run {self.name!r} to step {step}: it is {status['state']}")
        if status["state"] not in (FAILED, CANCELLED) and not (status["state"] == "resting" and status["failures"]):
            return False
        keep_count = count_entries_before_step(history, step)
        if keep_count is None:
            raise BadCall(
                f"the run {self.name!r} has no step {step}: `rayraft flows steps` lists its {status['steps']} steps"
            )
        while not (yield LazyCall(group.rewind_run, self.name, keep_count, discards_messages)):
            if blockers := (yield LazyCall(group.rewind_blockers, self.name, keep_count)):
                more = f" and {len(blockers) - 5} more" if len(blockers) > 5 else ""
                raise BadCall(
                    f"rewinding {self.name!r} would skip the cleanup of {', '.join(map(repr, blockers[:5]))}{more}. "
                    "Let each of these runs finish, or cancel() it and wait for its result(), or terminate() it to "
                    "skip its cleanup. Then rewind again"
                )
            record = yield LazyCall(group.run_outcome, self.name)
            if not (record and record[0]) or record[0][0] == DONE:  # otherwise the last cleanup has just ended
                return False
        warn_of_lost_jobs(self.name, status, history, keep_count)
        needed = spilled_files(entry.data for entry in history[:keep_count])
        remove_files({*spilled_files(entry.data for entry in history[keep_count:])} - {*needed})
        return True

    @sync_and_async
    def forget(self, *, discard_messages: bool = False) -> WaitGenerator[bool]:
        """Delete the run so that its name can be reused.

        Unless the run is done, the jobs that it got with `Queue.get` return to their queues, and the messages that it
        received count as unread again. The next run of this name receives the unread messages. ``discard_messages``
        deletes them instead, even if the run was deleted before.

        Return False if the run is unknown or executing, if it is a child that is cleaning up, or if another run that is
        not done has it as a child. Any other unfinished run is deleted without its cleanup, with a warning.
        """
        forgetting = partial(self._forget, current_run_name(), discard_messages)
        forgotten: bool = yield from perform_recorded_operation(self, "forget", forgetting)
        self._is_started &= not forgotten
        return forgotten

    def _forget(self, caller: str, discards_messages: bool) -> WaitGenerator[bool]:
        status = yield from self._status()
        history = yield from self._history()
        # Whether the run was deleted, or the name of a run other than the caller that needs it.
        response = yield LazyCall(self._coordinator.delete_run, self.name, caller, discards_messages)
        yield from forward_jobs(self._coordinator)
        if response is True:
            finish_deletion(self.name, status, history, keeps_messages=not discards_messages)
        elif isinstance(response, str):
            log.warning(
                f"the run {self.name!r} is kept, because {response!r} may still need its result. Forget that run "
                "first, or rewind it with retry(step=...)"
            )
        return response is True

    def _history(self) -> WaitGenerator[list[HistoryEntry]]:
        history: list[HistoryEntry] = []
        while (page := (yield LazyCall(self._coordinator.run, self.name, len(history)))) and page[-1]:
            history += [HistoryEntry.load(key, step) for key, step in page[-1]]
        return history


class ChildFlow:
    """What a parent's execution may do with a `Flow`, whose own public names belong to users."""

    def __init__(self, reference: Flow) -> None:
        self.reference, self.name = reference, reference.name
        self.coordinator, self.call = reference._coordinator, reference._function

    @property
    def is_inline(self) -> bool:
        """Whether waiting for the run executes it in this process."""
        return self.call is not None and not self.reference._is_started

    @property
    def started_arguments(self) -> Receiver | None:
        """The hash of the arguments as they were at `Flow.start`, or None before it."""
        return self.reference._arguments_hash if self.reference._is_started else None

    def remember_arguments(self, arguments: Receiver) -> None:
        self.reference._arguments_hash = arguments

    def pack_code(self, parent: RunExecution) -> None:
        self.reference._pack_code(parent, required=False)

    def submission(self, delay: float, parent: ParentCall) -> Callable[[], WaitGenerator[None]]:
        """Pack the code now, and return an idempotent operation that starts the run."""
        return partial(self.reference._start, *self.reference._pack_code(parent.run, required=True), delay, parent)

    def run_to_completion(self, parent: ChildResult) -> WaitGenerator[Outcome]:
        return self.reference._run_to_completion(Timeouts(None, timeout_of(self.coordinator)), parent)


def count_entries_before_step(history: list[HistoryEntry], step: int) -> int | None:
    """Return how many history entries to keep when a run is retried from step number ``step``.

    The recorded decisions and the message that lead up to the step are dropped with it. Return None if the history ends
    too early.
    """
    steps = [at for at, entry in enumerate(history) if entry.is_step]
    if step > len(steps) + 1:
        return None
    return steps[step - 2] + 1 if step > 1 else sum(entry.key == ARGUMENTS for entry in history[:1])


def has_code(data: bytes) -> bool:
    return data not in (b"", NO_STORED_CODE, flag_as_archived(NO_STORED_CODE))


def hash_run_arguments(call: Call) -> bytes:
    return call_hash("", *_run_arguments(call), convert=content_of).hash


def _comparable_value(value: Any) -> Any:
    """Like `stable_content`. Equal paths may differ in how they were joined, which Python 3.13 pickles."""
    return (type(value).__name__, value.parts) if isinstance(value, PurePath) else stable_content(value)


def _run_arguments(call: Call) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return a run's arguments, including a bound method's ``self`` and a partial's arguments."""
    function, args, kwargs = call
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    owner = function.__self__ if inspect.ismethod(function) else None
    if owner is None and not inspect.isroutine(function) and type(function).__module__.partition(".")[0] != "rayraft":
        owner = function
    return args if owner is None else (owner, *args), dict(sorted(kwargs.items()))


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Restart the current run with these arguments and an empty history.

    This keeps the history of an endless loop from growing. The workflow unwinds as it would for a ``return``. The run
    keeps its name, its unread messages and its children. A child's name is still executed only once: reusing it returns
    the old outcome. Put a counter in the name, or `Flow.forget` the child first.
    """
    scope = CURRENT_WORKFLOW_SCOPE.get()
    if not isinstance(scope, Branch):
        raise BadCall("rayraft.continue_as_new() must be called in the function of a rayraft.Flow, outside its steps")
    run = scope.run
    try:
        data = run.classes.dumps((args, kwargs), portable=True)
    except Exception as error:
        raise BadCall(f"the arguments of continue_as_new() cannot be stored ({error}): pass plain data") from error
    raise ContinueAsNew(check_size(run.coordinator, "the call to continue_as_new()", data))
