"""Count, resume and reassign the runs that a copy of a coordinator inherits (`rayraft.machine.paused_runs`)."""

from __future__ import annotations

from rayraft.client.handle import Handle, Method
from rayraft.client.process.identity import has_exited
from rayraft.client.waiting import LazyCall, WaitGenerator
from rayraft.machine.coordination.runs import RUNS
from rayraft.machine.paused_runs import COUNT_PAUSED_RUNS, PAUSE_RUNS, RESUME_RUNS
from rayraft.workflows.engine.runtime import backend_for


def count_paused(coordinator: Handle, prefix: str = "") -> WaitGenerator[int]:
    return int((yield LazyCall(Method(coordinator, COUNT_PAUSED_RUNS, is_command=False), prefix)))


def reassign_inherited_runs(coordinator: Handle) -> WaitGenerator[None]:
    """Take the runs of a restored backup from their workers, which may be alive but never call this group.

    A pause does that. If runs are paused already, resuming would resume those too, so nothing is done.
    """
    summary = (yield LazyCall(coordinator.look, RUNS)) or {}
    if not all(map(has_exited, summary.get("workers", ()))) and not (yield from count_paused(coordinator)):
        yield LazyCall(Method(coordinator, PAUSE_RUNS, is_command=True))
        yield from resume_paused(coordinator, "", exact=False)


def resume_paused(coordinator: Handle, prefix: str, *, exact: bool) -> WaitGenerator[int]:
    """Resume the paused runs with this name or prefix, and their descendants. Return how many there were."""
    if not (yield from count_paused(coordinator, prefix)):  # then the group may have nodes that lack the command
        return 0
    now = backend_for(coordinator).now()
    return int((yield LazyCall(Method(coordinator, RESUME_RUNS, is_command=True), prefix, exact, now)))
