"""The per-process workflow runtime: a background event loop, and the hooks that `rayraft.ray` installs."""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from rayraft.client.handle import Handle
from rayraft.client.interrupts import wait_for
from rayraft.client.uptime import uptime
from rayraft.coordination.journal import ThisStep
from rayraft.errors import BadCall

if TYPE_CHECKING:
    from rayraft.coordination.outcomes import Outcome
    from rayraft.coordination.replay.execution import TakenRun
    from rayraft.coordination.replay.remote import RemoteCall

# A step appears in its run's status after running this long. At most this many steps are listed.
LONG_SECONDS, MAX_REPORTED = 1.0, 10


def _no_workers(coordinator: Handle, modules: str = "") -> str:
    raise BadCall("start() requires Ray workers: call result() to execute the run in this process instead")


class Workshop:
    """The runs executing in this process, and a thread for their background work."""

    def __init__(self) -> None:
        self.runs: set[TakenRun] = set()
        self.has_cluster: Callable[[], bool] = lambda: False  # without a cluster, remote steps run in threads
        self.launch: Callable[[RemoteCall, ThisStep], Awaitable[Outcome]]  # runs a remote step in the cluster
        self.references: tuple[type, ...] = ()  # types that refer to remote values and differ between executions
        # Returns a handle that resolves to ``[value]`` in a task, if the cluster must serialize the value; else None.
        self.externalize: Callable[[Any, bool], Any] = lambda value, is_argument: None
        self.block: Callable[[Callable[[float], bool], float], bool] = wait_for  # waits for remote steps
        # Creates the worker pool for this process's runtime environment and these modules, and returns its key.
        self.ensure_workers: Callable[..., str] = _no_workers
        self.restore_workers: Callable[[Handle], None] = lambda coordinator: None  # for runs that were started earlier
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._process = 0
        self._reports = False

    @contextmanager
    def running(self, run: TakenRun) -> Generator[None]:
        """Register a run while its function executes."""
        with self._lock:
            self.runs.add(run)
            begins, self._reports = not self._reports, True
        if begins:
            self.begin(self._report_long_steps())
        try:
            yield
        finally:
            self.runs.discard(run)

    async def _report_long_steps(self) -> None:
        while True:
            await asyncio.sleep(LONG_SECONDS)
            with self._lock:
                self._reports = bool(self.runs)
                runs = [*self.runs]
            if not runs:
                return
            for run in runs:
                doing = {key: call for key, (call, since) in [*run.doing.items()] if uptime() - since >= LONG_SECONDS}
                if (long := [*doing][:MAX_REPORTED]) != run.reported:
                    run.reported = long
                    with suppress(Exception):  # the group is unavailable
                        await run.coordinator.note_steps.remote(run.ticket, [doing[key] for key in long])

    def call_soon(self, callback: Callable[[], Any]) -> None:
        """Call a function in the background loop, outside the scope of any run."""
        self._background().call_soon_threadsafe(callback, context=contextvars.Context())

    def begin(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Run a coroutine in the background loop, outside the scope of any run."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work, self._background())

    def _background(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None or self._process != os.getpid():
                self._loop, self._process = asyncio.SelectorEventLoop(), os.getpid()
                threading.Thread(target=self._loop.run_forever, name="rayraft-steps", daemon=True).start()
            return self._loop


workshop = Workshop()
