"""The per-process workflow runtime: a background event loop, and the backend."""

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from rayraft.client.handle import Handle, group_of
from rayraft.util.lazy import load_workflows
from rayraft.util.per_process import PerProcess, per_process_lock, reset_after_fork
from rayraft.workflows.engine.backend import WorkflowBackend

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

LONG_STEP_SECONDS = 1.0  # a step or a wait appears in its run's status after this long


class WorkflowRuntime:
    """The runs executing in this process, and a thread for their background work."""

    def __init__(self) -> None:
        self.runs: set[RunExecution] = set()
        self._backend = WorkflowBackend()
        self._lock = per_process_lock()
        self._is_reporting = False
        reset_after_fork(self, WorkflowRuntime._forget_runs)

    def _forget_runs(self) -> None:
        self._inherited_runs, self.runs, self._is_reporting = self.runs, set(), False  # kept from being finalized

    @property
    def backend(self) -> WorkflowBackend:
        """This process's backend. `rayraft.workflows.on_ray` installs its own once the process has imported Ray."""
        load_workflows()
        return self._backend

    @backend.setter
    def backend(self, backend: WorkflowBackend) -> None:
        self._backend = backend

    def register_run(self, run: RunExecution) -> None:
        """Register a run whose function is about to execute."""
        load_workflows()  # the function must not be the first to import a part of them
        with self._lock():
            self.runs.add(run)
            begins, self._is_reporting = not self._is_reporting, True
        if begins:
            self.submit(self._report_periodically())

    async def _report_periodically(self) -> None:
        while True:
            await asyncio.sleep(LONG_STEP_SECONDS)
            with self._lock():
                self._is_reporting = bool(self.runs)
                runs = [*self.runs]
            if not runs:
                return
            await asyncio.gather(*map(self._report, runs))
            del runs  # or a finished run would stay in memory until the next report

    async def _report(self, run: RunExecution) -> None:
        try:
            if (reply := run.reporter.report(run, LONG_STEP_SECONDS)) is not None:
                await reply
        except Exception:  # the group is unavailable
            run.reporter.resend()

    def report_attempts(self, run: RunExecution) -> None:
        """Report a run's latest attempts now. The coordinator ignores reports once the run is released."""
        with suppress(Exception):  # the group is unavailable
            if (reply := run.reporter.report(run, LONG_STEP_SECONDS)) is not None:
                reply.result()

    def call_soon(self, callback: Callable[[], Any]) -> None:
        """Call a function in the background loop, outside the scope of any run."""
        _background_loop().call_soon_threadsafe(callback, context=contextvars.Context())

    def submit(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Run a coroutine in the background loop, outside the scope of any run."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, _background_loop())


@PerProcess
def _background_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.SelectorEventLoop()
    threading.Thread(target=loop.run_forever, name="rayraft-steps", daemon=True).start()
    return loop


workflow_runtime = WorkflowRuntime()


def backend_for(coordinator: Handle) -> WorkflowBackend:
    """Return the backend of a group's runs: that of its sandbox, or this process's."""
    return getattr(group_of(coordinator), "run_host", workflow_runtime.backend)
