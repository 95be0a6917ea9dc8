"""Executes a run's steps inline or remotely, applies timeouts, and records the outcomes."""

import asyncio
import contextvars
import inspect
import sys
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.client.waiting import SyncOrAsync, Waitable, WaitGenerator, run_in_thread, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.workflow_scope import StopExecution, ThisStep
from rayraft.errors import BadCall
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.unpickling import LOADS_OVERRIDE
from rayraft.workflows.engine.attempts import StepRetrier, stored_attempts
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.execution import HistorySlot
from rayraft.workflows.engine.frames import step_wait
from rayraft.workflows.engine.history import (
    FLAG_CANCELLED_DURING_STEP,
    FLAG_CONCURRENT_MUTATIONS,
    FLAG_REFERS_TO_ARGUMENTS,
    FLAG_SKIP_ARGUMENT_CHECK,
    HistoryEntry,
)
from rayraft.workflows.engine.recording import EFFECT, STEP
from rayraft.workflows.engine.remote_steps import RemoteCall, attempt_in_this_thread, launch_step, timed_out
from rayraft.workflows.engine.results import RecordedResult, StepResult, entry_future, load_outcome
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.outcomes import (
    LOST_TYPE_ATTRIBUTE,
    Outcome,
    check_size,
    fit_step_error,
    pack,
    pack_error,
    pack_step_error,
    remove_files,
    spill,
    spilled_files,
)
from rayraft.workflows.values.classes import Classes
from rayraft.workflows.values.contents import Patch
from rayraft.workflows.values.mutations import ArgumentMutationTracker, UnreplayableMutation

if TYPE_CHECKING:
    from rayraft.workflows.steps import StepFunction


def history_entry_for_outcome(
    claim: HistorySlot, outcome: Outcome, spill_dir: str | None = None, outer: Any = None
) -> tuple[HistoryEntry, Outcome]:
    """Return the history entry for an outcome. A result that cannot be stored is turned into an error."""
    run = claim.branch.run
    if outcome.error is None:
        try:
            data = outcome.data or pack(claim.call, outcome.value, spill_dir, run.classes.dumps)
            return claim.make_entry(True, check_size(run.coordinator, f"the result of {claim.call}", data)), outcome
        except Exception as error:
            if isinstance(error, BadCall) and error.__cause__ is not None:
                # The frames of these tracebacks refer to the result, which may hold a lock until it is freed.
                error.__traceback__ = error.__cause__.__traceback__ = None
            outcome = Outcome(error=error)
    assert outcome.error is not None
    with run.classes.active():
        data = outcome.data or pack_step_error(outcome.error, run.classes.dumps, outer)
    return claim.make_entry(False, fit_step_error(run.coordinator, outcome.error, data, spill_dir)), outcome


# --- inline steps -----------------------------------------------------------------------------------------------------


class InlineStepCall:
    """One call to a step in the workflow's own thread or event loop."""

    def __init__(
        self, step: StepFunction[Any, Any], claim: HistorySlot, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._step, self._history_slot, self._run = step, claim, claim.branch.run
        self._args, self._kwargs = args, kwargs
        self._mutation_tracker: ArgumentMutationTracker | None = None
        self._outcome: Outcome | None = None
        self._exception_being_handled = sys.exc_info()[1]
        self._history_entry_flags = 0
        self._is_cleanup = bool(self._run.cancellation.reason) and self._run.cancellation.is_cleanup(claim.branch)

    def _future_arguments(self) -> Iterable[StepResult]:
        return [each for each in (*self._args, *self._kwargs.values()) if isinstance(each, StepResult)]

    def _has_plain_inputs(self) -> bool:
        return self._step.owner is None and PLAIN_TYPES.issuperset(map(type, self._args))

    def _prepare_arguments(self, values: dict[StepResult, Any]) -> None:
        """Substitute the results of other steps into the arguments, and start watching for mutations."""
        if values:
            self._args = tuple(values[each] if isinstance(each, StepResult) else each for each in self._args)
            self._kwargs = {k: values[v] if isinstance(v, StepResult) else v for k, v in self._kwargs.items()}
        claim = self._history_slot
        if claim.entry is None or claim.entry.flags & FLAG_REFERS_TO_ARGUMENTS:
            inputs = [*self._args, *self._kwargs.values(), *self._run.implicit_inputs.captured_by(self._step)]
            if not PLAIN_TYPES.issuperset(map(type, inputs)):
                outer = self._run.implicit_inputs.workflow_closure_cells
                self._mutation_tracker = ArgumentMutationTracker(
                    claim.hashed_arguments, inputs, outer, snapshots=claim.entry is None
                )

    def _make_history_entry(self, outcome: Outcome) -> HistoryEntry:
        """Return the history entry for a new outcome, including the step's changes to its arguments."""
        watch, self._outcome = self._mutation_tracker, outcome
        patches: list[Patch] | str = watch.changes() if watch is not None else []
        if patches and watch is not None and watch.is_shared:
            self._history_entry_flags |= FLAG_SKIP_ARGUMENT_CHECK
        if watch is not None and (patches or outcome.error is None):
            try:
                return self._entry_with(watch, outcome, patches)
            except UnreplayableMutation as error:
                patches = str(error)
            except Exception as error:
                patches = patches and f"the changes cannot be stored ({error})"
        entry, self._outcome = history_entry_for_outcome(
            self._history_slot, outcome, self._step.spill_dir, self._exception_being_handled
        )
        if watch is None or not patches:
            return entry._replace(flags=self._history_entry_flags) if self._history_entry_flags else entry
        remove_files(spilled_files([entry.data]))
        return self._entry_with(watch, self._outcome, patches)

    def _entry_with(self, watch: ArgumentMutationTracker, outcome: Outcome, patches: list[Patch] | str) -> HistoryEntry:
        claim, run, succeeded = self._history_slot, self._run, outcome.error is None
        result = None if isinstance(patches, str) else outcome.value  # with a reason, a replay stops anyway
        if outcome.error is not None and not isinstance(patches, str):
            with run.classes.active():
                result = pack_step_error(outcome.error, run.classes.dumps, self._exception_being_handled)
        patches = patches if isinstance(patches, str) else watch.storable_patches(run.classes, patches)
        data, is_watched = watch.dumps(run.classes, result, patches)
        data = check_size(run.coordinator, "the outcome", spill(data, self._step.spill_dir))
        return claim.make_entry(
            succeeded, data, self._history_entry_flags | (FLAG_REFERS_TO_ARGUMENTS if is_watched else 0)
        )

    def _deliver_outcome(self, branch: Branch, *causes: str) -> Outcome:
        run, claim = self._run, self._history_slot
        entry = run.history.entries.get(claim.key)
        if entry is None:
            raise run.stop_execution()
        outcome = self._outcome or load_outcome(
            run, entry, partial(self._replay, entry) if entry.flags & FLAG_REFERS_TO_ARGUMENTS else None
        )
        if self._outcome is None and (lost := getattr(outcome.error, LOST_TYPE_ATTRIBUTE, "")):
            why = f"{claim.call} raised a {lost}, which cannot be pickled, so the run {run.name!r} cannot replay it"
            raise run.halt(f"{why}. Raise a different error in the step, then call run.retry()", [claim.key])
        branch.has_seen_new_result |= claim.entry is None
        if outcome.error is not None:
            run.failures.record_failure(outcome.error, branch, claim.key, *causes)
        return outcome

    def _replay(self, entry: HistoryEntry, data: bytes) -> Any:
        """Repeat the changes that a recorded step made to its arguments, and return its result or error."""
        run = self._run
        tracker = self._mutation_tracker or ArgumentMutationTracker.without_arguments()
        was_concurrent = bool(entry.flags & FLAG_CONCURRENT_MUTATIONS)
        try:
            value = tracker.replay(run.classes, data, concurrent=was_concurrent)
        except UnreplayableMutation as error:
            raise run.halt(
                f"{entry.call} changed its arguments, and the run {run.name!r} cannot replay that: {error}. Have the "
                "step return a new value instead, or leave caches out of __getstate__. run.retry() repeats the step",
                [entry.key],
            ) from None
        return value if entry.succeeded else run.classes.loads(value)

    # --- in a thread --------------------------------------------------------------------------------------------------

    def call(self) -> Any:
        run, claim = self._run, self._history_slot
        if self._kwargs or self._step.is_local or not self._has_plain_inputs():
            self._prepare_arguments({each: each.result() for each in self._future_arguments()})
        run.cancellation.raise_before_call(claim)
        if claim.entry is None:
            if run.gate.held:
                run.gate.block(claim)
            tracker = self._mutation_tracker
            with nullcontext() if tracker is None else run.implicit_inputs.link_mutation_tracker(tracker):
                entry = self._make_history_entry(take_steps(self._attempts()))
            run.recorder.record(entry)
        return self._deliver_outcome(claim.branch).get()

    def _attempts(self) -> WaitGenerator[Outcome]:
        return StepRetrier(self._step, self._history_slot, self._may_suspend).run(self._attempt, self._may_start)

    def _may_suspend(self) -> bool:
        """Return whether a replay can resume a backoff. It cannot repeat what failed attempts did to the arguments."""
        if (loop := asyncio._get_running_loop()) is not None and loop not in self._run.branches.event_loops:
            return False
        return self._mutation_tracker is None or not self._mutation_tracker.changes()

    def _attempt(self, this: ThisStep) -> Waitable:
        attempt = partial(attempt_in_this_thread, self._step.function, self._args, self._kwargs, this)

        def with_timeout() -> Outcome:  # Python cannot kill a thread, so a late attempt is abandoned
            with suppress(TimeoutError):
                return run_in_thread(attempt).with_timeout(self._step.timeout).result()  # type: ignore[no-any-return]
            return Outcome(error=timed_out(this, self._step.timeout))

        return SyncOrAsync(attempt if self._step.timeout is None else with_timeout, partial(self._attempt_async, this))

    def _may_start(self) -> Waitable:
        def in_thread() -> bool:
            self._run.cancellation.raise_before_call(self._history_slot)
            return True

        async def in_task() -> bool:
            loop = self._run.branches.event_loops.get(asyncio.get_running_loop())
            if loop is not None and not self._is_cleanup:
                await loop.wait_for_cancellation()
            return self._is_cleanup

        return SyncOrAsync(in_thread, in_task)

    # --- in an event loop ---------------------------------------------------------------------------------------------

    @step_wait
    async def call_async(self) -> Any:
        """Run the step in its own task, and take its outcome from the history, even after a cancellation."""
        run, claim, scope = self._run, self._history_slot, CURRENT_WORKFLOW_SCOPE.get()
        branch = run.branches.current(scope, lambda: claim.hash) if isinstance(scope, Branch) else claim.branch
        self._prepare_arguments({each: await each for each in self._future_arguments()})
        loop, body = run.branches.event_loops.get(asyncio.get_running_loop()), _AsyncStepTask(self)
        if loop is None and not self._is_cleanup:  # no loop delivers the cancellation
            run.cancellation.raise_before_call(claim)
        if claim.entry is None:
            if self._is_cleanup:
                run.holdings.require_locks()
            self._history_entry_flags |= FLAG_CONCURRENT_MUTATIONS if loop is None or loop.has_other_tasks else 0
            if self._mutation_tracker is not None:
                self._mutation_tracker.is_shared = run.implicit_inputs.is_shared(self._mutation_tracker)
            body.start() if loop is None else loop.call_after_replay(body.start, claim.key)
            if loop is not None and self._is_cleanup:
                loop.postpone_cancellation(claim.key)
        cancelled, cause, is_run_cancelled = None, "", False
        awaits_cancel = loop is None and claim.entry is not None and claim.entry.flags & FLAG_CANCELLED_DURING_STEP
        turn = asyncio.wrap_future(entry_future(run, claim.key))
        with run.implicit_inputs.track_shared_objects(self._mutation_tracker if claim.entry is None else None):
            while not turn.done() or (awaits_cancel and cancelled is None):  # anyio cancels repeatedly
                try:
                    await (asyncio.Future() if turn.done() else asyncio.shield(turn))
                except asyncio.CancelledError as error:
                    cancelled, cause = error, cause or (loop.last_timeout_key if loop is not None else "")
                    is_run_cancelled |= (is_now := loop is not None and loop.is_propagating_cancellation)
                    if claim.entry is None and not (is_now and self._is_cleanup):
                        body.cancel()
                except StopExecution:
                    break
        if turn.exception() is not None or claim.key not in run.history.entries:
            body.cancel()
            raise run.stop_execution()
        outcome = self._deliver_outcome(branch, *filter(None, [cause]))
        if cancelled is None:
            self._check_replayed_cancellation(branch, outcome)
            branch.is_cleanup |= bool(run.cancellation.errors) and isinstance(outcome.error, asyncio.CancelledError)
            return outcome.get()
        if (
            run.history.entries[claim.key].flags & FLAG_CANCELLED_DURING_STEP
            and not isinstance(outcome.error, asyncio.CancelledError)
            and (not is_run_cancelled or not run.history.rules.propagates_cancellation)
        ):
            return outcome.get()
        run.failures.record_failure(cancelled, branch, claim.key, *filter(None, [cause]))
        raise cancelled

    def _check_replayed_cancellation(self, branch: Branch, outcome: Outcome) -> None:
        """Halt if the main task was cancelled during this step, but not in this replay. Nothing would catch that."""
        entry = self._history_slot.entry
        if entry is None or branch.is_task or self._run.cancellation.reason:
            return
        if entry.flags & FLAG_CANCELLED_DURING_STEP and isinstance(outcome.error, asyncio.CancelledError):
            raise self._run.halt_on_mismatch(entry, "does not cancel it")

    async def _attempt_async(self, this: ThisStep) -> Outcome:
        task, timeout, expired = asyncio.current_task(), self._step.timeout, []
        assert task is not None
        timer = timeout and asyncio.get_running_loop().call_later(timeout, lambda: expired.append(task.cancel()))
        try:
            with CURRENT_WORKFLOW_SCOPE.set(this):
                result = self._step.function(*self._args, **self._kwargs)
                return Outcome(await result if inspect.isawaitable(result) else result)
        except StopExecution:
            raise
        except BaseException as error:
            has_timed_out = expired and isinstance(error, asyncio.CancelledError)
            if not has_timed_out or self._history_entry_flags & FLAG_CANCELLED_DURING_STEP:
                return Outcome(error=error)
            task.uncancel()
            return Outcome(error=timed_out(this, timeout))
        finally:
            if timer:
                timer.cancel()


class _AsyncStepTask:
    """The task that runs an async step inline. It records exactly one outcome, however it is cancelled."""

    def __init__(self, call: InlineStepCall) -> None:
        self._call, self._run = call, call._run
        self._loop = self._run.branches.event_loops.get(asyncio.get_running_loop())
        self._context = contextvars.copy_context()
        self._context.run(CURRENT_WORKFLOW_SCOPE.set, None)
        self._task: asyncio.Task[Outcome] | None = None
        self._is_finished = False

    def start(self) -> None:
        if self._is_finished:
            return
        call = self._call
        work = wait_async(call._attempts())
        self._task = self._context.run(asyncio.ensure_future, work)
        self._task.add_done_callback(self._on_task_done, context=self._context)
        if self._loop is not None:
            self._loop.step_tasks[self._task] = call._history_slot.key

    def cancel(self) -> None:
        if self._task is None and not self._is_finished:
            self._call._history_entry_flags |= FLAG_CANCELLED_DURING_STEP
            self._finish(Outcome(error=asyncio.CancelledError()))
        elif self._task is not None and self._task.cancel():
            self._call._history_entry_flags |= FLAG_CANCELLED_DURING_STEP

    def _on_task_done(self, task: asyncio.Task[Outcome]) -> None:
        if self._loop is not None:
            del self._loop.step_tasks[task]
        if task.cancelled():
            self._finish(Outcome(error=asyncio.CancelledError()))
        elif task.exception() is None:
            self._finish(task.result())
            self._task = None  # it refers to the result, even if that was rejected

    def _finish(self, outcome: Outcome) -> None:
        call, run = self._call, self._run
        self._is_finished = True
        if run.is_over or (run.stop_exception is not None and isinstance(outcome.error, asyncio.CancelledError)):
            return
        if self._task is None:  # the step never started
            call._mutation_tracker = None
        tracker, is_concurrent = call._mutation_tracker, call._history_entry_flags & FLAG_CONCURRENT_MUTATIONS
        if self._loop is not None and is_concurrent and tracker is not None and tracker.changes():
            # Other tasks may change the same objects, so the entry must capture their state at delivery time.
            self._loop.call_after_delivery(lambda: run.recorder.record(call._make_history_entry(outcome)) and None)
        else:
            run.recorder.record_in_background(call._make_history_entry(outcome))


# --- remote steps -----------------------------------------------------------------------------------------------------


def call_remotely(step: StepFunction[Any, Any], claim: HistorySlot, args: Any, kwargs: Any) -> StepResult:
    run, result = claim.branch.run, RecordedResult(claim)
    if stored_attempts(step, claim) is None:  # otherwise the workflow has already been past this call
        run.cancellation.raise_before_call(claim)
    if claim.entry is None:
        call = RemoteCall.capture(step, args, kwargs, run.classes, run.backend)
        is_cleanup = run.cancellation.is_cleanup(claim.branch)
        kind = EFFECT if is_cleanup and not run.branches.root.is_cancelled else STEP
        cancelled = claim.make_entry(False, pack_error(asyncio.CancelledError())) if kind == STEP else None
        run.recorder.start(claim.key, kind, _remote_entry(call, claim, result, is_cleanup), cancelled)
    run.steps.unawaited[result] = None
    return result


async def _remote_entry(call: RemoteCall, claim: HistorySlot, result: RecordedResult, is_cleanup: bool) -> HistoryEntry:
    async def may_start() -> bool:
        return is_cleanup or await claim.branch.run.cancellation.is_too_late

    ready = await _resolve_dependencies(call)
    if isinstance(ready, RemoteCall):
        attempt: Any = partial(launch_step, ready)
        ready = await wait_async(StepRetrier(call.step, claim, lambda: True).run(attempt, may_start))
    make_entry = partial(history_entry_for_outcome, claim, ready, call.step.spill_dir)
    may_write_file = ready.error is not None and call.step.spill_dir is not None
    entry, outcome = await run_in_thread(make_entry).with_timeout(None) if may_write_file else make_entry()
    result.outcome = None if outcome.error is None else outcome
    return entry


async def _resolve_dependencies(call: RemoteCall) -> RemoteCall | Outcome:
    """Wait for the futures among the arguments. Return the first error among them, if any."""
    stored = {}
    for each in call.dependencies:
        if (outcome := await each.stored()).error is not None:
            return outcome
        stored[each] = outcome.data or b""
    return call.with_results(stored)


def call_unrecorded(step: StepFunction[Any, Any], this: ThisStep, args: Any, kwargs: Any) -> StepResult:
    """Start a remote step outside a workflow function, without retries and without recording its result."""
    own = LOADS_OVERRIDE.get()
    classes: Classes = getattr(own, "__self__", None) or Classes()
    call, result = RemoteCall.capture(step, args, kwargs, classes, workflow_runtime.backend), StepResult(this.call)

    async def work() -> Outcome:
        try:
            ready = await _resolve_dependencies(call)
            outcome = await launch_step(ready, this) if isinstance(ready, RemoteCall) else ready
            return outcome if outcome.error is not None else outcome._replace(value=classes.loads(outcome.data or b""))
        except Exception as error:
            return Outcome(error=error)

    result.run_in_background(work())
    return result
