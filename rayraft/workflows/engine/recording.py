"""Commits a run's history entries, and runs the background work that produces them."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.client.durability import QUORUM
from rayraft.client.waiting import LazyCall, WaitGenerator, wait_async
from rayraft.client.waiting import wait as take_steps
from rayraft.coordination.workflow_scope import StopExecution, raising
from rayraft.errors import ArchiveFenced, BadConfiguration, ClientClosed, CommandTimeout, Overloaded, SessionExpired
from rayraft.workflows.engine.backend import CLOCK_CHECK_SECONDS
from rayraft.workflows.engine.history import HistoryEntry
from rayraft.workflows.engine.runtime import workflow_runtime

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import RunExecution

# The kinds of background operations. A run ends after its steps and effects; cancellation interrupts only its steps.
STEP, EFFECT, WAIT = "step", "effect", "wait"


@dataclass(slots=True)
class BackgroundOperation:
    """Work in the background loop that produces a history entry."""

    kind: str
    is_sent: bool = False  # its call is already under way, and only its coroutine can end that call
    task: asyncio.Task[HistoryEntry | None] | None = None

    def cancel(self) -> None:
        workflow_runtime.call_soon(self.cancel_in_loop)

    def cancel_in_loop(self) -> None:
        if self.task is None:
            return
        if self.is_sent:  # after the task's first step, because one that is cancelled earlier runs none of its code
            self.task.get_loop().call_soon(self.task.cancel)
        else:
            self.task.cancel()


class Recorder:
    """Sends the commands of one execution to the coordinator."""

    def __init__(self, run: RunExecution) -> None:
        self._run = run
        self.operations: dict[str, BackgroundOperation] = {}  # by the key of the entry that each one produces

    def call_with_retries(self, method: Any, *args: Any) -> WaitGenerator[Any]:
        """Repeat an idempotent call until it gets a response."""
        while True:
            try:
                return (yield LazyCall(method, *args))
            except CommandTimeout, Overloaded, SessionExpired:
                continue
            except (ClientClosed, ArchiveFenced) as error:
                raise self._run.stop_execution(raising(error)) from error
            except BadConfiguration as error:
                if not self._run.is_archived and self._run.stop_exception is None:
                    raise
                # Every other worker would be refused too, so fail the run instead of handing it back.
                self._run.coordinator = self._run.coordinator.options(durability=QUORUM)
                raise self._run.halt(
                    f"the run {self._run.name!r} was started with durability='archive', but its group has no archive "
                    "now. Start the group with archive=... and call run.retry(), or start the run again through a "
                    "handle without that option and call run.retry()",
                    [],
                ) from error

    def send(self, method: Any, *args: Any) -> WaitGenerator[Any]:
        """Send a command for this run. The response is False if this process has lost the run."""
        response = yield from self.call_with_retries(method, self._run.ticket, *args)
        if response is False:
            self._run.lose()
        return response

    def record(self, entry: HistoryEntry) -> HistoryEntry:
        """Commit an entry, however long that takes, and return it with its sequence number. May raise
        `StopExecution`.
        """
        take_steps(self.commit(entry := self._run.history.assign_seq(entry), None))
        self._run.raise_if_stopped()
        return entry

    def record_in_background(
        self, entry: HistoryEntry, write: Callable[[HistoryEntry], WaitGenerator[HistoryEntry | None]] | None = None
    ) -> None:
        """Commit an entry in the background. If given, ``write`` commits the entry or a replacement."""
        workflow_runtime.submit(wait_async(self.commit(self._run.history.assign_seq(entry), write)))

    def write(self, entry: HistoryEntry) -> WaitGenerator[HistoryEntry | None]:
        args = entry.key, entry.call, entry.header, entry.succeeded, entry.data
        response = yield from self.send(self._run.coordinator.record_step, *args)
        if isinstance(response, str):  # the notification may arrive later, and no step may start before then
            self._run.cancellation.request(response)
        return entry if response else None

    def commit(
        self, entry: HistoryEntry, write: Callable[[HistoryEntry], WaitGenerator[HistoryEntry | None]] | None
    ) -> WaitGenerator[None]:
        written = None
        try:
            written = yield from (write or self.write)(entry)
        except StopExecution:
            raise
        except BaseException as error:  # the entry may or may not be committed, so the workflow must not continue
            raise self._run.stop_as_crashed(error) from error.__cause__
        finally:
            self._run.history.finish_commit(written or entry, committed=written is not None)

    def start(
        self,
        key: str,
        kind: str,
        work: Coroutine[Any, Any, HistoryEntry | None],
        cancelled: HistoryEntry | None = None,
        *,
        is_sent: bool = False,
    ) -> None:
        """Run a coroutine in the background and record its entry, or ``cancelled`` if the run is cancelled."""
        with self._run.history.lock:
            operation = self.operations[key] = BackgroundOperation(kind, is_sent)
            is_held = key in self._run.gate.held

        async def once_admitted() -> HistoryEntry | None:
            await self._run.gate.admission(key)
            return await work

        def begin() -> None:
            operation.task = asyncio.ensure_future(once_admitted() if is_held else work)
            operation.task.add_done_callback(end)
            if self._run.is_over:
                operation.cancel_in_loop()

        def end(task: asyncio.Task[HistoryEntry | None]) -> None:
            work.close()  # it may not have started
            error = None if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, StopExecution):
                self._run.stop_as_crashed(error)
            elif (
                error is None and not self._run.is_over and (entry := cancelled if task.cancelled() else task.result())
            ):
                self.record_in_background(entry)
            with self._run.history.lock:
                del self.operations[key]
                self._run.history.notify()

        workflow_runtime.call_soon(begin)

    def cancel_operations(self, *kinds: str) -> list[str]:
        if not self.operations:
            return []
        with self._run.history.lock:
            operations = {key: each for key, each in self.operations.items() if each.kind in kinds}
        for each in operations.values():
            each.cancel()
        return [*operations]

    @property
    def has_pending_steps(self) -> bool:
        with self._run.history.lock:
            return any(operation.kind != WAIT for operation in self.operations.values())

    def drain(self) -> None:
        """Block until the run's background work has ended and no history entry is waiting to be committed."""
        self.cancel_operations(WAIT)
        while True:
            version = self._run.history.version
            if self._run.is_over or (not self.operations and self._run.history.is_settled):
                return
            if self._run.cancellation.reason and self._run.stop_exception is not None:
                self.cancel_operations(STEP)
            self._run.host.release_slot()
            workflow_runtime.backend.wait_for_remote_steps(
                partial(self._run.history.wait_for_change, version), CLOCK_CHECK_SECONDS
            )
