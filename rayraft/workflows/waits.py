"""Durable timers and messages, which a run can wait for without occupying a process."""

import asyncio
import functools
import time
from collections.abc import Callable
from datetime import datetime
from typing import Any

from rayraft.client.waiting import SyncAndAsyncMethod, SyncOrAsync, WaitableFuture, WaitGenerator
from rayraft.errors import BadCall
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.util.parameters import PAUSE, Duration, normalize_arguments, to_seconds
from rayraft.workflows.engine.backend import WorkflowBackend
from rayraft.workflows.engine.branch import Branch
from rayraft.workflows.engine.execution import HistorySlot
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.recording import WAIT
from rayraft.workflows.engine.results import RecordedResult
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.engine.suspension import Suspension
from rayraft.workflows.outcomes import pack_error
from rayraft.workflows.steps import current_step_scope


class _Function(SyncAndAsyncMethod[..., Any]):
    """A blocking function with a ``remote`` variant for coroutines."""

    def __init__(self, steps: Callable[..., WaitGenerator[Any]]) -> None:
        super().__init__(steps, steps.__name__)
        functools.update_wrapper(self, steps)

    def __reduce__(self) -> str:
        return self._name


def seconds_until(when: Duration | datetime, host: WorkflowBackend) -> float:
    """Convert a duration or a deadline to seconds from now."""
    if isinstance(when, datetime):
        return max(0.0, when.timestamp() - host.now())
    return to_seconds(when)


def _check_duration(name: str, span: Any) -> float:
    return PAUSE.check(f"the argument of rayraft.{name}", span)


def _recorded_deadline(scope: Branch, name: str, span: float, *shown: float) -> tuple[Branch, float]:
    """Return the caller's branch and the wall-clock deadline that the first execution computed."""
    run = scope.run
    claim = run.claim_history_slot(scope, name, shown, {}, has_effect=False)
    if claim.entry is None:
        run.gate.block(claim)
        run.recorder.record(claim.make_entry(True, pickle_value(run.backend.now() + span)))
    return claim.branch, RecordedResult(claim).deliver(claim.branch).get()


@_Function
def sleep(
    seconds: Duration | datetime = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
) -> WaitGenerator[None]:
    """Sleep durably: the timer survives crashes, and a started run occupies no process while it sleeps.

    Given a `datetime`, sleep until that time. In a coroutine, write ``await rayraft.sleep.remote(days=3)``.
    """
    scope = current_step_scope("sleep")
    span = seconds_until(seconds, scope.run.backend if isinstance(scope, Branch) else workflow_runtime.backend)
    span, minutes, hours, days = (_check_duration("sleep", each) for each in (span, minutes, hours, days))
    span = _check_duration("sleep", span + 60 * (minutes + 60 * (hours + 24 * days)))
    if not isinstance(scope, Branch):
        yield SyncOrAsync(lambda: time.sleep(span), lambda: asyncio.sleep(span))
        return
    run = scope.run
    branch, until = _recorded_deadline(scope, "sleep", span, *(() if isinstance(seconds, datetime) else (span,)))
    key, _ = run.next_decision(branch)
    started = WaitableFuture()
    started.resolve(None)
    yield started  # ``remote`` returns here, and only a sleep that is waited for may suspend the run

    def in_loop() -> Any:
        loop = run.branches.event_loops.get(asyncio.get_running_loop())
        return run.backend.sleep_until(until) if loop is None else loop.sleep_until(key, until)

    run.suspender.waits[key] = Suspension(until)
    try:
        yield SyncOrAsync(
            lambda: run.wait(branch, lambda: run.backend.now() >= until, key, until, may_suspend=True), in_loop
        )
    finally:
        del run.suspender.waits[key]


@_Function
@normalize_arguments
def receive(timeout: Duration | datetime | None = None) -> WaitGenerator[Any]:
    """Return the run's next message from `Flow.send`.

    Raise TimeoutError after ``timeout``, a duration or a deadline. The wait is durable, like `sleep`. Call this in the
    workflow function, not in a step.
    """
    scope = current_step_scope("receive")
    if not isinstance(scope, Branch):
        raise BadCall("rayraft.receive() must be called in the function of a rayraft.Flow, outside its steps")
    run, until = scope.run, None
    if timeout is not None:
        span = _check_duration("receive", seconds_until(timeout, run.backend))
        scope, until = _recorded_deadline(scope, "receive", span, *(() if isinstance(timeout, datetime) else (span,)))
    claim = run.claim_history_slot(scope, "receive", (), {}, has_effect=False)
    inbox, result = run.inbox, RecordedResult(claim)
    if claim.entry is None:
        run.recorder.start(claim.key, WAIT, _receive(claim, until, timeout))
    run.suspender.waits[claim.key] = Suspension(until, awaits_message=True)
    try:
        message = yield result
        inbox.note_delivery(claim, message)
        return message
    except BaseException:
        if result.outcome is None:
            inbox.withdraw(claim.key)
            if (operation := run.recorder.operations.get(claim.key)) is not None:
                operation.cancel()
        raise
    finally:
        run.suspender.waits.pop(claim.key, None)


async def _receive(claim: HistorySlot, until: float | None, timeout: object) -> HistoryEntry | None:
    if await claim.branch.run.inbox.receive(claim.make_entry(True, b""), until):
        return None
    limit = f"within {timeout:g} s" if isinstance(timeout, (int, float)) else f"in time ({timeout})"
    return claim.make_entry(False, pack_error(TimeoutError(f"no message arrived {limit}")))
