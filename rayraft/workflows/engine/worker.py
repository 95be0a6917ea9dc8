"""Takes a run from the coordinator, executes its workflow function, and reports the outcome."""

import logging
import sys
from collections import deque
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

from rayraft.client.handle import Handle
from rayraft.client.waiting import WaitGenerator, current_task_or_thread, run_in_thread
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.mailbox import RELEASE_WORKER_SLOT, Mailbox, request, request_many
from rayraft.coordination.workflow_scope import RunCancelled, StopExecution
from rayraft.errors import BadCall, FlowStopped, LockLost, Unreadable
from rayraft.machine.coordination.retries import MAX_ERROR
from rayraft.machine.coordination.runs import ARGUMENTS, NO_STORED_CODE, RECORDING, RUNS
from rayraft.util.backoff import Backoff
from rayraft.workflows.effects.object_calls import CallRecorder
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.event_loop import replay_loops
from rayraft.workflows.engine.execution import RunExecution, RunHost
from rayraft.workflows.engine.failures import causes_of
from rayraft.workflows.engine.remote_calls import CallInRun
from rayraft.workflows.engine.remote_steps import call_here
from rayraft.workflows.engine.runtime import backend_for, workflow_runtime
from rayraft.workflows.engine.threads import adopt_threads
from rayraft.workflows.formats.step_keys import LegacyStepKeys
from rayraft.workflows.outcomes import (
    Outcome,
    check_size,
    pack,
    pack_run_error,
    remove_files,
    spilled_files,
    traceback_of,
)
from rayraft.workflows.values.classes import Classes, MissingCode
from rayraft.workflows.values.code import (
    Call,
    Modules,
    flag_as_archived,
    modules_digest,
    private_modules_for,
    shipped_modules,
)

log = logging.getLogger("rayraft")
# How long a cancelled run waits for a child before it checks which children still clean up. The interval doubles.
CLEANUP_CHECK_BACKOFF = 0.1, 5.0

Branch.make_interceptor = CallRecorder
Branch.make_call = CallInRun


class ContinueAsNew(BaseException):
    """Unwinds a workflow function so that it restarts with these pickled arguments."""

    def __init__(self, arguments: bytes) -> None:
        super().__init__()
        self.arguments = arguments


def acquire_run(
    group: Handle, name: str, limit: float | None, *extra_args: Any, command: str = "join_run", **options: Any
) -> WaitGenerator[Any]:
    """Acquire a run and return it. Return False if it is over, a rejection, or None after ``limit`` seconds."""

    now, make = backend_for(group).clock_report(), partial(_as_execution, group)
    return (
        yield from request(group, command, RUNS, limit, name, now, *extra_args, make=make, suffix=RECORDING, **options)
    )


def _as_execution(group: Handle, ticket: str, answer: Any) -> Any:
    return RunExecution(Mailbox.for_handle(group), ticket, *answer) if isinstance(answer, (list, tuple)) else answer


def take_run_from_shared_pool(group: Handle, limit: float | None, ticket: str = "") -> RunExecution | None:
    """Return the next run from the shared pool, or None if there is none within ``limit`` seconds.

    Given another worker's ``ticket``, take over that worker's run.
    """
    return take_steps(acquire_run(group, ticket, limit, command="adopt_run" if ticket else "join_run")) or None


def take_run_from_pool(group: Handle, limit: float, pool: str, generation: int) -> RunExecution | None:
    """Return a worker pool's next run, or None if the pool is closed or has none within ``limit`` seconds."""
    return take_steps(acquire_run(group, pool, limit, generation, command="serve_pool")) or None


def take_queued_runs(group: Handle, count: int, pool: str, generation: int) -> list[RunExecution]:
    """Take up to ``count`` queued runs from a worker pool with a single command."""

    make = partial(_as_execution, group)
    return request_many(group, "take_runs", count, pool, generation, make=make, suffix=RECORDING)


def execute_run(
    run: RunExecution, call: Call | None = None, classes: Classes | None = None, *, on_worker: bool = True
) -> Outcome | None:
    """Execute a run, using its stored code if ``call`` is None. Return None unless it succeeds or fails here.

    Raise FlowStopped if the workflow does not match its history. Exceptions from signal handlers propagate.
    """
    run.host = RunHost(on_worker, RELEASE_WORKER_SLOT.get(), sys.exc_info()[1], _await_children)
    run.classes = classes or run.classes
    try:
        workflow_runtime.register_run(run)
        with run.classes.active():
            outcome = _execute(run, call)
            run.recorder.drain()
            if run.steps.attempts and outcome.error is not None:  # a run that returns discards its history
                workflow_runtime.report_attempts(run)
            if run.stop_exception is None:
                with suppress(StopExecution):
                    return _report_outcome(run, outcome)
            assert run.stop_exception is not None
            with suppress(StopExecution):
                take_steps(run.stop_exception.after_unwind or (_ for _ in ()))
            return None
    finally:
        workflow_runtime.runs.discard(run)
        run.abandon()
        run.holdings.close()


def _execute(run: RunExecution, call: Call | None) -> Outcome:
    try:
        function, args, kwargs = _load_run_code(run, call)
        run.branches.root.owner_thread_or_task = current_task_or_thread()
        run.implicit_inputs.register_run_arguments(function, args, kwargs)
        adopt_threads()
        run.classes.namespace = getattr(function, "__globals__", {})
        with replay_loops, LegacyStepKeys().as_root() if run.history.has_legacy_keys else nullcontext():
            outcome = Outcome(call_here(function, args, kwargs, run.branches.root))
    except BaseException as error:
        outcome = Outcome(error=error)
    try:
        with CURRENT_WORKFLOW_SCOPE.set(run.branches.root):
            return _join_steps(run, outcome)
    except BaseException as error:
        if run.is_crash(error):
            run.stop_as_crashed(error)
        return Outcome(error=error)


def _load_run_code(run: RunExecution, call: Call | None) -> Call:
    code = run.load()
    run.apply_stored_durability()
    if call is None and code in (NO_STORED_CODE, flag_as_archived(NO_STORED_CODE)):
        raise BadCall(
            f"the function of {run.name!r} could not be stored, so only an application that defines it can resume "
            "the run"
        )
    if call is None and (digest := modules_digest(code)) not in ("", shipped_modules(None).digest):
        sources = take_steps(run.recorder.call_with_retries(run.coordinator.run_modules, digest))
        run.classes.private_modules = private_modules_for(Modules(digest, sources or b""))
    try:
        function, args, kwargs = call or run.classes.load_stored_call(code)
    except MissingCode as error:
        raise Unreadable(
            f"the run {run.name!r} cannot continue here, because {error}. Its history is intact. Give it your function "
            "with Flows(coordinator).upgrade(function, run.name), then call run.retry(). Or finish or replace it "
            "under rayraft 2.0.0 and the old Python"
        ) from None
    except Exception as error:
        raise Unreadable(
            f"the function of {run.name!r} cannot be loaded here ({type(error).__name__}: {error}). Install what it "
            "imports on this machine or in the job's runtime environment, then call run.retry()"
        ) from error
    if (continued := run.history.entries.get(ARGUMENTS)) is not None:
        args, kwargs = run.classes.loads(continued.data)
    return function, args, kwargs


def _join_steps(run: RunExecution, outcome: Outcome) -> Outcome:
    """Wait for the remote steps of a finished workflow. Raise the first error that it never retrieved."""
    if outcome.error is not None and run.is_crash(outcome.error):
        run.stop_as_crashed(outcome.error)
    if run.stop_exception is not None:
        return outcome
    run.branches.root.owner_thread_or_task = current_task_or_thread()
    if outcome.error is None or _continuation(outcome.error):
        if not run.branches.root.is_cancelled:
            _join_threads(run)
            for call in [*run.steps.receiving]:
                call.withdraw()
            if outcome.error is None:
                run.cancellation.note_return()
            for step in [*run.steps.unawaited]:
                step.result()
        unreplayed = (run.history.entries[key] for key in run.history.unreplayed_keys)
        skipped = (entry for entry in unreplayed if entry.is_step and entry.succeeded)
        if not (run.cancellation.reason or run.history.has_legacy_keys) and (first := next(skipped, None)):
            raise run.halt_on_mismatch(first, "returns without calling it")
    if not (run.cancellation.reason or run.recorder.operations):
        return outcome
    with suppress(RunCancelled):
        run.cancellation.raise_at(run.branches.root, "end")
        run.wait(run.branches.root, lambda: not run.recorder.has_pending_steps, "end")
    return outcome


def _join_threads(run: RunExecution) -> None:
    """Wait for the workflow's threads and pool jobs, except daemon threads, as Python does before it exits."""
    threads = run.branches.started_threads
    run.wait(run.branches.root, lambda: all([*threads.values()]) or run.cancellation.reason)


def _continuation(error: BaseException) -> ContinueAsNew | None:
    leaves = [each for each in causes_of(error, chains=False) if not isinstance(each, BaseExceptionGroup)]
    return leaves[0] if len(leaves) == 1 and isinstance(leaves[0], ContinueAsNew) else None


def _report_outcome(run: RunExecution, outcome: Outcome) -> Outcome | None:
    group, dumps = run.coordinator, partial(run.classes.dumps, portable=True)
    if outcome.error is None and not run.cancellation.errors:
        try:
            data = check_size(group, f"the result of {run.name!r}", pack(run.name, outcome.value, None, dumps))
        except BadCall as error:
            return _report_failure(run, error)
        state = _end(run, True, data, "", run.unread_message_keys(), True, None, None)
        if state is True:
            _remove_spilled_results(run)
        return outcome._replace(data=data) if state is True else None
    if outcome.error is not None and not run.cancellation.errors and (continuation := _continuation(outcome.error)):
        if take_steps(run.recorder.send(group.continue_run, continuation.arguments, run.inbox.read_message_keys)):
            _remove_spilled_results(run)
        run.mark_released()
        return None
    return _report_failure(run, outcome.error or run.cancellation.errors[0])


def _remove_spilled_results(run: RunExecution) -> None:
    if files := spilled_files([entry.data for entry in run.history.entries.values()]):
        remove_files(files)


def _report_failure(run: RunExecution, error: BaseException) -> Outcome | None:
    plan, stored = run.failures.plan_retry(error, is_cancelled=bool(run.cancellation.errors)), error
    for spare in plan.reusable_steps:
        run.recorder.record_in_background(spare)
    run.recorder.drain()
    run.raise_if_stopped()
    text = "" if run.cancellation.errors and not isinstance(error, Exception) else traceback_of(error)
    if not isinstance(error, Exception):  # the error must not terminate the applications that request the result
        stored = FlowStopped(f"the function of {run.name!r} exited with {error!r}")
    if plan.compensation and not run.cancellation.errors:
        note = (
            f"the run {run.name!r} ran {plan.compensation} after its step failed, so starting it again does not retry "
            "that step. run.retry() does, and repeats no completed step; run.forget() starts over"
        )
        log.warning(note)
        text = f"{note[: MAX_ERROR // 4]}\n{text[-MAX_ERROR * 3 // 4 + 1 :]}"
    children = [name for key, name in run.children.awaited.items() if key in plan.dropped_keys]
    dropped_keys = [*plan.dropped_keys, *run.holdings.releases.ends_to_drop(error, plan)]
    args = text, dropped_keys, not plan.compensation, children
    dumps, outer = partial(run.classes.dumps, portable=True), run.host.exception_being_handled
    data, is_whole = pack_run_error(run.coordinator, run.name, stored, dumps, outer, args)
    state = _end(run, False, data, *args, _observed_failures(run))
    # A parent that sees the error itself must not record a substitute.
    return Outcome(error=error, data=data if is_whole and stored is error else None) if state is True else None


def _await_children(run: RunExecution) -> None:
    """Wait for a cancelled run's children to clean up, and execute the cleanup of those that have no worker.

    The coordinator stops listing a child whose cleanup needs a lock of this run, so that this run can release it.
    """
    group = run.coordinator

    def cancelled_children() -> deque[str]:
        return deque(take_steps(run.recorder.call_with_retries(group.cancelled_children, run.name)))

    def clean_up(child: RunExecution) -> None:
        # Not in this thread: it may be running the parent's event loop, and the child may need its own.
        ended = run_in_thread(partial(execute_run, child, on_worker=False))
        checks = Backoff(*CLEANUP_CHECK_BACKOFF)
        while not ended.done():
            with suppress(TimeoutError):
                ended.with_timeout(checks.delay).result()
            if not ended.done() and child.name not in cancelled_children():
                return
            checks.attempts += 1
        ended.result()

    pending, backoff = cancelled_children(), Backoff(*CLEANUP_CHECK_BACKOFF)
    while pending:
        run.raise_if_stopped()
        joined = None
        with suppress(LockLost, FlowStopped):
            joined = take_steps(acquire_run(group, pending.popleft(), backoff.delay))
            if isinstance(joined, RunExecution) and joined.cancellation.reason:
                clean_up(joined)
            elif isinstance(joined, RunExecution):
                joined.abandon()
        if joined is not False:  # a retry may have resumed the child, and only its cleanup is awaited
            pending = cancelled_children()
            backoff.attempts += 1


# --- reporting the end of a run, and warning of what it leaves behind -------------------------------------------------


def _observed_failures(run: RunExecution) -> list[str] | None:
    """Return the runs whose failure the workflow has seen, or None if it has not replayed enough to tell."""
    entries = run.history.entries
    if any(entries[key].call.startswith("Flow.") for key in [*run.history.unreplayed_keys]):
        return None
    awaited = (name for key, name in run.children.awaited.items() if key in entries and not entries[key].succeeded)
    return sorted({*awaited, *run.failures.polled_runs})


def _end(run: RunExecution, succeeded: bool, *args: Any) -> Any:
    """Record a run's outcome with `Coordinator.end_run`, and release it. Return True if the coordinator accepts it."""
    response = take_steps(run.recorder.send(run.coordinator.end_run, succeeded, *args, len(run.unread_message_keys())))
    run.mark_released()
    if not isinstance(response, (list, tuple)):
        return response
    state, unread, orphans = response
    if unread:
        fate = "status() lists them" if succeeded else "retry() delivers them"
        log.warning("the run %r ended with %d unread message(s): %s", run.name, unread, fate)
    for name in orphans:
        log.warning(
            f"the run {run.name!r} ended before its child {name!r}, which has no worker because it was never started. "
            f"To finish it, call start() or result() on Flow(coordinator, {name!r})"
        )
    return state
