"""Reports the end of a run to the coordinator, and warns of what the run leaves behind."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from rayraft.client.waiting import wait as take_steps
from rayraft.workflows.removed_jobs import warn_of_removed_jobs

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

log = logging.getLogger("rayraft")


def end_as_done(run: RunExecution, result: bytes) -> Any:
    """Record a run's result. Return True if the coordinator accepts it."""
    if not run.features.holdings:
        return take_steps(run.recorder.send(run.coordinator.end_run, True, result))
    return _end(run, True, result, "", (), True, None, None)


def end_as_failed(run: RunExecution, error: bytes, retry_plan: tuple[Any, ...]) -> Any:
    """Like `end_as_done`. ``retry_plan`` holds the arguments of `Coordinator.end_run` that follow the error."""
    if not run.features.holdings:
        return take_steps(run.recorder.send(run.coordinator.end_run, False, error, *retry_plan))
    if run.cancellation.reason:
        warn_of_removed_jobs(run.name, run.holdings.removals)
    return _end(run, False, error, *retry_plan, _observed_failures(run))


def _observed_failures(run: RunExecution) -> list[str] | None:
    """Return the runs whose failure the workflow has seen, or None if it has not replayed enough to tell."""
    entries = run.history.entries
    if any(entries[key].call.startswith("Flow.") for key in [*run.history.unreplayed_keys]):
        return None
    awaited = (name for key, name in run.children.awaited.items() if key in entries and not entries[key].succeeded)
    return sorted({*awaited, *run.failures.polled_runs})


def _end(run: RunExecution, succeeded: bool, *args: Any) -> Any:
    response = take_steps(run.recorder.send(run.coordinator.end_run, succeeded, *args, run.count_unread_messages()))
    if not isinstance(response, (list, tuple)):
        return response
    state, unread, orphans = response
    if unread:
        fate = "they are discarded" if succeeded else "retry() delivers them"
        log.warning("the run %r ended with %d unread message(s): %s", run.name, unread, fate)
    for name in orphans:
        log.warning(
            f"the run {run.name!r} ended before its child {name!r}, which has no worker because it was never started. "
            f"To finish it, call start() or result() on Flow(coordinator, {name!r})"
        )
    return state
