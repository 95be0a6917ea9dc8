"""The per-process workflow runtime: a background event loop, and the backend."""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.coordination.replay.backend import WorkflowBackend

if TYPE_CHECKING:
    from rayraft.coordination.replay.execution import RunExecution

# A step appears in its run's status after running this long. At most this many steps are listed.
LONG_STEP_SECONDS, MAX_REPORTED_STEPS = 1.0, 10


class WorkflowRuntime:
    """The runs executing in this process, and a thread for their background work."""

    def __init__(self) -> None:
        self.runs: set[RunExecution] = set()
        self.backend = WorkflowBackend()  # `rayraft.ray` installs its own
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self._is_reporting_long_steps = False

    @contextmanager
    def register_run(self, run: RunExecution) -> Generator[None]:
        """Register a run while its function executes."""
        with self._lock:
            self.runs.add(run)
            begins, self._is_reporting_long_steps = not self._is_reporting_long_steps, True
        if begins:
            self.submit(self._report_long_steps())
        try:
            yield
        finally:
            self.runs.discard(run)

    async def _report_long_steps(self) -> None:
        while True:
            await asyncio.sleep(LONG_STEP_SECONDS)
            with self._lock:
                self._is_reporting_long_steps = bool(self.runs)
                runs = [*self.runs]
            if not runs:
                return
            for run in runs:
                long_steps = {
                    key: call
                    for key, (call, since) in [*run.running_steps.items()]
                    if uptime() - since >= LONG_STEP_SECONDS
                }
                if (long := [*long_steps][:MAX_REPORTED_STEPS]) != run.reported_steps:
                    run.reported_steps = long
                    with suppress(Exception):  # the group is unavailable
                        await run.coordinator.note_steps.remote(run.ticket, [long_steps[key] for key in long])

    def call_soon(self, callback: Callable[[], Any]) -> None:
        """Call a function in the background loop, outside the scope of any run."""
        self._background_loop().call_soon_threadsafe(callback, context=contextvars.Context())

    def submit(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Run a coroutine in the background loop, outside the scope of any run."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self._background_loop())

    def _background_loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None or self._pid != os.getpid():
                self._loop, self._pid = asyncio.SelectorEventLoop(), os.getpid()
                threading.Thread(target=self._loop.run_forever, name="rayraft-steps", daemon=True).start()
            return self._loop


workflow_runtime = WorkflowRuntime()


def backend_for(coordinator: Handle) -> WorkflowBackend:
    """Return the backend of a group's runs: that of its sandbox, or this process's."""
    return getattr(coordinator._group, "run_host", workflow_runtime.backend)
