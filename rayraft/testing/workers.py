"""Workflows in a sandbox: threads replace Ray workers, and runs follow the sandbox clock."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf

from rayraft.client.handle import Handle
from rayraft.coordination.features import features_of
from rayraft.coordination.flows import FINISHED_STATES, Flows
from rayraft.coordination.replay.backend import WorkflowBackend
from rayraft.coordination.replay.execution import RunExecution
from rayraft.coordination.replay.recording import WAIT
from rayraft.coordination.replay.runtime import workflow_runtime
from rayraft.coordination.replay.worker import execute_run, take_run_from_shared_pool
from rayraft.errors import CommandTimeout, LockLost, RayraftError
from rayraft.machine.coordination.pools import SHARED_POOL
from rayraft.machine.coordination.schedules import RUN_PREFIX
from rayraft.testing.clock import SandboxClock

CLOCK_POLL_SECONDS = 0.02  # how often a waiting run checks whether the clock has advanced
THREAD_JOIN_TIMEOUT_SECONDS = 1.0  # time for runs to unwind on close; Python cannot interrupt a step that takes longer


class LocalWorkers(WorkflowBackend):
    """Executes the started runs of one coordinator, each in a thread."""

    def __init__(self, clock: SandboxClock, connect: Callable[[], Handle]) -> None:
        self._clock, self._connect = clock, connect
        self._lock = threading.Lock()
        self._dispatcher_thread: threading.Thread | None = None
        self._threads: list[threading.Thread] = []

    def now(self) -> float:
        return self._clock.now()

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

    def report_clock(self, coordinator: Handle) -> None:
        """Tell the schedules the time after a jump, because a worker's request may still carry the earlier time."""
        if features_of(coordinator).schedules and coordinator.count_runs(RUN_PREFIX):
            coordinator.report_clock(self.now())

    def seconds_until_next_timer(self) -> float:
        """Return the seconds until the next timer of a run that is not suspended."""
        now = self.now()
        return min(
            (until - now for run in self._executing_runs() for until in _timer_deadlines(run) if until > now),
            default=inf,
        )

    def idle_status_and_progress(self, coordinator: Handle) -> tuple[bool, dict[str, int]]:
        """Return whether all runs are waiting for a timer, a message or each other, and their progress counters."""
        counts, runs = Flows(coordinator).counts(), self._executing_runs()
        all_here = not counts.get("waiting") and counts.get("working", 0) <= len(runs)
        is_idle = all_here and all(self._is_run_idle(run, coordinator) for run in runs)
        return is_idle, counts | {run.ticket: run.history.version for run in runs}

    def _is_run_idle(self, run: RunExecution, coordinator: Handle) -> bool:
        operations, pauses, timers = {**run.recorder.operations}, {**run.suspender.waits}, _timer_deadlines(run)
        children = [name for key, name in [*run.awaited_runs.items()] if key not in run.history.entries]
        if run.running_steps or run.stop_exception is not None or not run.history.is_settled:
            return False
        if not run.step_retry_times and any(operation.kind != WAIT for operation in operations.values()):
            return False  # during a backoff, the other steps may be waiting for the retried step
        # Its message has arrived.
        if any(pause.awaits_message and key not in operations for key, pause in pauses.items()):
            return False
        states = [coordinator.runs(name, exact=True).get(name, {}).get("state") for name in children]
        if any(state is None or state in FINISHED_STATES for state in states):
            return False
        return bool(timers or pauses or children) and min(timers, default=inf) > self.now()


def _timer_deadlines(run: RunExecution) -> list[float]:
    pauses = [pause.until for pause in [*run.suspender.waits.values()] if pause.until is not None]
    return [*pauses, *run.suspender.timer_deadlines.values(), *run.step_retry_times.values()]


def _execute_run(run: RunExecution) -> None:
    with suppress(Exception):  # the group has recorded the run's error
        execute_run(run)


def _start_thread(name: str, target: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name=name, daemon=True)
    thread.start()
    return thread
