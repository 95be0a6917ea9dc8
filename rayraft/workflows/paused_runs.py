"""Pause and resume runs: those that a copy inherits (`rayraft.machine.paused_runs`), or whose environment is lost."""

from functools import partial

from rayraft.client.handle import Handle, Method
from rayraft.client.waiting import LazyCall, SyncOrAsync, WaitGenerator
from rayraft.machine.paused_runs import COUNT_PAUSED_RUNS, RESUME_RUNS
from rayraft.workflows.engine.backend import POOL_KEY_SEPARATOR
from rayraft.workflows.engine.runtime import backend_for


def count_paused(coordinator: Handle, prefix: str = "") -> WaitGenerator[int]:
    return int((yield LazyCall(Method(coordinator, COUNT_PAUSED_RUNS, is_command=False), prefix)))


def resume_paused(coordinator: Handle, prefix: str, *, exact: bool) -> WaitGenerator[int]:
    """Resume the paused runs with this name or prefix, and their descendants. Return how many there were.

    Those whose runtime environment is lost move to that of this process.
    """
    moved = 0
    for former, summary in (yield LazyCall(coordinator.worker_pools)).items():
        if summary.get("paused"):
            modules = former.partition(POOL_KEY_SEPARATOR)[2]
            pool = yield SyncOrAsync(partial(backend_for(coordinator).ensure_workers, coordinator, modules))
            moved += yield LazyCall(coordinator.leave_pool, former, pool, prefix, exact)
    inherited = 0
    if (yield from count_paused(coordinator, prefix)):
        resume = Method(coordinator, RESUME_RUNS, is_command=True)
        inherited = yield LazyCall(resume, prefix, exact, backend_for(coordinator).now())
    return max(moved, inherited)  # a copy's runs may be paused for both reasons
