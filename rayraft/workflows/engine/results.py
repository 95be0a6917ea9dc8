"""Futures for steps that run concurrently with the workflow, and functions that wait for them."""

import asyncio
import heapq
import zlib
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from concurrent import futures
from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.client.unretrieved import ErrorTracker
from rayraft.client.waiting import FOREVER_SECONDS, Timeouts, WaitableFuture
from rayraft.coordination.primitive import check_timeout
from rayraft.errors import BadCall, Unreadable
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.workflows.engine.branch import CURRENT_WORKFLOW_SCOPE, Branch
from rayraft.workflows.engine.history import FLAG_RECEIVED_MESSAGE, HistoryEntry
from rayraft.workflows.engine.runtime import workflow_runtime
from rayraft.workflows.outcomes import Outcome, read_spilled

if TYPE_CHECKING:
    from rayraft.workflows.engine.execution import HistorySlot, RunExecution

type Waits = Iterator[tuple[float | None, TimeoutError]]  # for each step: the seconds left, and the error after them


class StepResult:
    """The future for a concurrent step. Wait with ``result()`` in a thread, or with ``await`` in a coroutine."""

    key = ""

    def __init__(self, call: str) -> None:
        self.call = call
        self.arrival = WaitableFuture()  # resolves to an `Outcome`
        self._retrieved: set[int] = set()
        self._tracker: ErrorTracker | None = None

    def run_in_background(self, work: Coroutine[Any, Any, Outcome]) -> None:
        """Resolve to the outcome of ``work``, and log its error unless somebody retrieves it."""

        def finish(done: futures.Future[Outcome]) -> None:
            if not done.cancelled() and done.exception() is None and (error := done.result().error) is not None:
                name = self.call.partition("(")[0]
                self._tracker = ErrorTracker((0,), self._retrieved, lambda _: (name, error))
            self.arrival.compute(done.result)

        workflow_runtime.submit(work).add_done_callback(finish)

    @normalize_arguments
    def result(self, timeout: Duration | None = None) -> Any:
        """Return the step's result or raise its exception. Raise TimeoutError after ``timeout`` seconds."""
        if not _wait_for_steps(self.arrival, check_timeout(timeout)):
            raise self._timeout(to_seconds(timeout))
        self.mark_awaited()
        return self.arrival.result().get()

    def __await__(self) -> Generator[Any, None, Any]:
        self.mark_awaited()
        return (yield from self.arrival.__await__()).get()

    def done(self) -> bool:
        """Return whether the step has finished."""
        return self.arrival.done()

    def completion(self) -> WaitableFuture:
        """Return a future that is done once the step has finished. A history does not record waits for it."""
        return self.arrival

    async def stored(self) -> Outcome:
        """Wait for the step in the background loop, and return its outcome with the serialized data."""
        self.mark_awaited()
        outcome: Outcome = await self.arrival
        return outcome

    def mark_awaited(self) -> None:
        """Record that the workflow uses the outcome. An error that is never retrieved fails the run."""
        self._retrieved.add(0)

    def _timeout(self, timeout: float | None) -> TimeoutError:
        return TimeoutError(f"{self.call} did not finish within {timeout:g} s")

    def __reduce__(self) -> Any:
        raise BadCall(f"{self!r} works only in this process: pass it to a step as an argument, or use its result()")

    def __repr__(self) -> str:
        return f"<rayraft step {self.call}>"


class RecordedResult(StepResult):
    """The future for a call in a run. Its outcome is a history entry, and so is each timeout of a wait on it."""

    def __init__(self, claim: HistorySlot) -> None:
        self.call, self.key, self.run = claim.call, claim.key, claim.branch.run
        self.outcome: Outcome | None = None
        self._is_new = claim.entry is None

    def is_recorded(self) -> bool:
        return self.key in self.run.history.entries

    def completion(self) -> WaitableFuture:
        return self.run.history.commit_future(self.key)

    def mark_awaited(self) -> None:
        self.run.steps.unawaited.pop(self, None)

    def _branch(self) -> Branch | None:
        scope = CURRENT_WORKFLOW_SCOPE.get()
        if isinstance(scope, Branch) and scope.run is self.run:
            return self.run.branches.current(scope, self.key.encode)
        return None

    @normalize_arguments
    def result(self, timeout: Duration | None = None) -> Any:
        self.mark_awaited()
        limit, branch = check_timeout(timeout), self._branch()
        error = None if limit is None else self._timeout(limit)
        if branch is None:
            is_done = _wait_for_steps(self.completion(), limit)
        else:
            is_done = not self.run.wait_with_recorded_timeout(branch, self.is_recorded, limit, error, self.key)
        if not is_done and error is not None:
            raise error
        return self.deliver(branch).get()

    def __await__(self) -> Generator[Any, None, Any]:
        self.mark_awaited()
        branch, loop = self._branch(), self.run.branches.event_loops.get(running_loop())
        try:
            yield from entry_future(self.run, self.key, ordered=branch is not None).__await__()
        except asyncio.CancelledError as error:
            if branch is not None and loop is not None and loop.last_timeout_key:
                self.run.failures.record_failure(error, branch, loop.last_timeout_key)
            raise
        return self.deliver(branch).get()

    def done(self) -> bool:
        if (branch := self._branch()) is None:
            return self.is_recorded()
        return not self.run.wait_with_recorded_timeout(branch, self.is_recorded, 0.0)

    async def stored(self) -> Outcome:
        await self.completion()
        entry = self._entry()
        return Outcome(None, None if entry.succeeded else load_outcome(self.run, entry).error, entry.data)

    def _entry(self) -> HistoryEntry:
        if not self.is_recorded():
            raise self.run.stop_execution()
        return self.run.history.entries[self.key]

    def deliver(self, branch: Branch | None) -> Outcome:
        """Return the step's recorded outcome to the workflow thread or task that waits for it."""
        entry = self._entry()
        outcome = self.outcome = self.outcome or load_outcome(self.run, entry)
        if branch is not None:
            branch.has_seen_new_result |= self._is_new
            if outcome.error is not None:
                self.run.failures.record_failure(outcome.error, branch, self.key)
        return outcome


def entry_future(run: RunExecution, key: str, *, ordered: bool = True) -> Any:
    """Return an awaitable for an entry. Only the run's own event loop can deliver entries in order."""
    if run.stop_exception is not None and key not in run.history.entries:
        raise run.stop_execution()
    loop = run.branches.event_loops.get(running_loop())
    return loop.future_for_entry(key) if loop is not None and ordered else run.history.commit_future(key)


def load_outcome(run: RunExecution, entry: HistoryEntry, loads: Callable[[bytes], Any] | None = None) -> Outcome:
    """Return a recorded outcome. If it is unreadable, raise `StopExecution`, which the workflow cannot mistake for
    an error.
    """
    data = run.inbox.messages[entry.data.decode()] if entry.flags & FLAG_RECEIVED_MESSAGE else entry.data
    try:
        with run.classes.active():
            value = (loads or run.classes.loads)(read_spilled(data))
    except Unreadable as error:
        why = f"the outcome of {entry.call} in the run {run.name!r} cannot be read: {error}"
        steps = [key for key, each in [*run.history.entries.items()] if each.is_step]
        if entry.flags & FLAG_RECEIVED_MESSAGE:
            discarding = f"run.retry(step={steps.index(entry.key) + 1}, discard_messages=True)"
            advice = f"Fix that and call run.retry(), or drop the message with {discarding}"
            identity = f"{entry.key}#{run.fence}"  # no other execution has it, so no retry drops the entry
        else:
            advice = "Fix that and start the run again. Otherwise, run.retry() repeats the step"
            identity = f"{entry.key}#{len(steps)}#{zlib.crc32(data)}"  # a retry covers no later halt
        raise run.halt(f"{why}. {advice}", [entry.key], unreadable=identity) from error
    return Outcome(value) if entry.succeeded else Outcome(error=value)


def completion_order(results: Sequence[StepResult], timeout: float | None) -> Iterator[int]:
    """Yield the positions of steps as they finish. Raise TimeoutError after ``timeout`` seconds in total."""
    recorded = [each for each in results if isinstance(each, RecordedResult)]
    branch = recorded[0]._branch() if recorded and len(recorded) == len(results) else None
    waits = _waits(len(results), timeout)
    yield from _in_finish_order(results, waits) if branch is None else _in_recorded_order(branch, recorded, waits)


def _waits(count: int, timeout: float | None) -> Waits:
    limits = Timeouts(timeout, FOREVER_SECONDS)
    for left in range(count, 0, -1):
        yield limits.seconds_left, TimeoutError(f"{left} of {count} steps did not finish within {timeout} s")


def _in_finish_order(results: Sequence[StepResult], waits: Waits) -> Iterator[int]:
    finished: list[int] = []
    wakeup = WaitableFuture()

    def on_done(at: int, _: futures.Future[Any]) -> None:
        finished.append(at)
        wakeup.resolve(None)

    for at, each in enumerate(results):
        each.completion().add_done_callback(partial(on_done, at))
    for count, (limit, error) in enumerate(waits):
        wakeup = WaitableFuture()
        if len(finished) <= count and not _wait_for_steps(wakeup, limit):
            raise error
        yield finished[count]


def _wait_for_steps(future: WaitableFuture, limit: float | None) -> bool:
    """Wait outside a workflow function, and return whether the future is done."""
    return workflow_runtime.backend.wait_for_remote_steps(future.wait_done, FOREVER_SECONDS if limit is None else limit)


def _in_recorded_order(branch: Branch, results: Sequence[RecordedResult], waits: Waits) -> Iterator[int]:
    """Yield the indexes of steps in the order in which the history recorded their outcomes."""
    history, finished = branch.run.history, list[tuple[int, int]]()
    positions: dict[str, list[int]] = {}
    for at, each in enumerate(results):
        positions.setdefault(each.key, []).append(at)

    def on_entry(entry: HistoryEntry | None) -> None:
        if entry is not None:
            for at in positions.pop(entry.key, ()):
                heapq.heappush(finished, (entry.seq, at))

    def is_ready() -> bool:
        with history.lock:
            return bool(finished) and finished[0][0] < history.settled_below_seq

    with history.lock:
        for each in results:
            on_entry(history.entries.get(each.key))
        history.listeners.append(on_entry)
    try:
        until = None
        for limit, error in waits:
            if limit is not None and until is not None:
                limit = min(limit, max(0.0, until - branch.run.backend.now()))
            if branch.run.wait_with_recorded_timeout(branch, is_ready, limit, error):
                raise error
            with history.lock:
                at = heapq.heappop(finished)[1]
            until = branch.last_deadline  # on replay, earlier than the caller's deadline
            yield at
    finally:
        with history.lock:
            history.listeners.remove(on_entry)
