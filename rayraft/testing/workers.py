"""Workflows in a sandbox: threads replace Ray workers, and runs follow the sandbox clock."""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

from rayraft.client.handle import Handle
from rayraft.errors import CommandTimeout, LockLost, RayraftError
from rayraft.machine.coordination.coordinator import Coordinator
from rayraft.machine.coordination.pools import SHARED_POOL
from rayraft.machine.coordination.workflows import Workflows
from rayraft.testing.clock import SandboxClock
from rayraft.testing.idle import BusyRun, busy_runs, timer_deadlines
from rayraft.util.locks import new_lock
from rayraft.workflows.engine.backend import WorkflowBackend
from rayraft.workflows.engine.execution import RunExecution
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.engine.worker import execute_run, take_run_from_shared_pool

CLOCK_POLL_SECONDS = 0.02  # how often a waiting run checks whether the clock has advanced
THREAD_JOIN_TIMEOUT_SECONDS = 1.0  # time for runs to unwind on close; Python cannot interrupt a step that takes longer


class LocalWorkers(WorkflowBackend):
    """Executes the started runs of one coordinator, each in a thread."""

    def __init__(self, clock: SandboxClock, connect: Callable[[], Handle]) -> None:
        self._clock, self._connect = clock, connect
        self._lock = new_lock()
        self._dispatcher_thread: threading.Thread | None = None
        self._threads: list[threading.Thread] = []

    def now(self) -> float:
        return self._clock.now()

    def clock_report(self) -> None:
        """Report nothing: log time follows the sandbox clock, and a report in transit during a jump would be wrong."""

    def seconds_to_wait(self, until: float) -> float:
        return min(super().seconds_to_wait(until), CLOCK_POLL_SECONDS)

    async def sleep_until(self, until: float) -> None:
        while left := self.seconds_to_wait(until):
            await asyncio.sleep(left)

    def ensure_workers(self, coordinator: Handle, modules: str = "") -> str:
        with self._lock:
            if self._dispatcher_thread is None:
                self._dispatcher_thread = _start_thread("rayraft-sandbox-worker", self._dispatch_runs, self._connect())
        return SHARED_POOL

    def restore_workers(self, coordinator: Handle) -> None:
        self.ensure_workers(coordinator)

    def _dispatch_runs(self, coordinator: Handle) -> None:
        with suppress(RayraftError):  # the sandbox is closed
            while True:
                with suppress(CommandTimeout, LockLost):  # the node was paused at a breakpoint or restarted
                    if (run := take_run_from_shared_pool(coordinator, None)) is not None:
                        running = filter(threading.Thread.is_alive, self._threads)
                        self._threads = [*running, _start_thread(f"run {run.name}", _execute_run, run)]

    def join(self) -> None:
        """Wait for the threads to exit. Call this after closing the group's clients."""
        deadline = time.monotonic() + THREAD_JOIN_TIMEOUT_SECONDS
        if self._dispatcher_thread is not None:
            self._dispatcher_thread.join(THREAD_JOIN_TIMEOUT_SECONDS)
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    # --- for advancing the clock --------------------------------------------------------------------------------------

    def _executing_runs(self) -> list[RunExecution]:
        """Return the executing runs, whether in a worker thread or in a thread that called `Flow.result`."""
        return [run for run in [*workflow_runtime.runs] if run.backend is self]

    def seconds_until_next_timer(self) -> float:
        """Return the seconds until the next timer of a run that is not suspended."""
        now = self.now()
        return min(
            (until - now for run in self._executing_runs() for until in timer_deadlines(run) if until > now),
            default=inf,
        )

    def poll(self, coord: Coordinator, flows: Workflows) -> tuple[set[BusyRun], dict[str, int]]:
        """Return the runs that are not waiting for a timer, a message or each other, and progress counters for all."""
        runs = self._executing_runs()
        progress = flows.counts("") | {run.ticket: run.history.version for run in runs}
        return busy_runs(coord, flows, runs, self.now()), progress


def _execute_run(run: RunExecution) -> None:
    with suppress(Exception):  # the group has recorded the run's error
        execute_run(run)


def _start_thread(name: str, target: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name=name, daemon=True)
    thread.start()
    return thread
