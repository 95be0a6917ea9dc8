"""The base of `rayraft.Queue` and `rayraft.Progress`: tasks that are acknowledged when their block exits."""

import contextlib
import sys
import threading
import traceback
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rayraft.client.handle import Handle
from rayraft.client.interception import recorded
from rayraft.client.process.process_exit import ExitStage, call_at_exit, run_with_timeout
from rayraft.client.waiting import LazyCall, WaitGenerator, sync_and_async, wait, wait_async
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.coordination.held import Holding, HoldingRequest
from rayraft.coordination.mailbox import Mailbox, request, run_in_background
from rayraft.coordination.payloads import list_failures, seal_ids, warn_of_unreadable_job
from rayraft.coordination.primitive import Primitive, check_ttl
from rayraft.coordination.workflow_scope import current_recorder
from rayraft.errors import BadCall, LockLost, RayraftError, Unreadable
from rayraft.formats.api_names import task_attribute_by_old_name
from rayraft.machine.coordination.retries import MAX_ERROR
from rayraft.util.locks import new_rlock
from rayraft.util.parameters import Duration
from rayraft.util.per_process import PerProcess
from rayraft.util.uptime import uptime

PREFETCH_SECONDS: Final = 0.02  # a worker that requests its next task within this time counts as busy
# Sources with a `TaskSource._expire_prefetched` call scheduled.
_sources_with_prefetched_tasks: PerProcess[set[TaskSource[Any]]] = PerProcess(set)


class Failure(NamedTuple):
    """A failed job or part that is either waiting out a backoff or dead-lettered."""

    id: Any  # a job's ID or number, or a part's key
    value: Any  # a job's value, or a part's key
    failures: int  # the number of failures so far
    error: str  # the latest error: the end of its traceback, or what happened to the worker
    worker: str  # the process that held the task at that failure
    at: float  # the time of that failure, in log time (`rayraft.now`)
    backoff: float | None  # seconds until the next automatic retry, or None if the task was dead-lettered


class Task(Holding):
    """Work that this process has taken. It is done when its ``with`` block exits, or redelivered on an error.

    1. When the block has exited normally, the completion is durable: the task is never redelivered, whatever happens to
       this process. A plain ``with`` waits for that even inside a running event loop, such as a notebook cell.
    2. A task that the application has received stays taken until it is done, requeued or lost.
    """

    __slots__ = ("_source", "_worker", "attempt")

    def __init__(self, source: TaskSource[Any], ticket: str, requested_at: float, attempt: int) -> None:
        super().__init__(Mailbox.for_handle(source._coordinator), ticket, source._ttl, requested_at)
        self._source = source
        self._worker = threading.get_ident()  # the thread that took it, or that it was prefetched for
        self.attempt = attempt

    @sync_and_async
    def done(self) -> WaitGenerator[bool]:
        """Mark the task as done. Return False if it was already lost, in which case it will be redelivered."""
        if self.ended or self._mailbox.is_inherited:
            return False
        self.ended = True
        if self._grant is not None:
            return self._grant.release("finish")
        finished: bool = yield from self._source.finish(self.ticket)
        return finished

    def requeue(self) -> None:
        """Move the task to the back of the queue for another worker. This does not count as a failure."""
        self._end("decline")

    if not TYPE_CHECKING:  # which must still report unknown attributes
        __getattr__ = task_attribute_by_old_name

    def _fail(self, error: BaseException) -> None:
        """Release the task and report the failure. Interruptions such as Ctrl-C do not count as failures."""
        if isinstance(error, Exception):
            self._end("fail", "".join(traceback.format_exception(error))[-MAX_ERROR:])
        else:
            self._end("leave")

    def finish_steps(self) -> WaitGenerator[None]:
        """Mark the task as done and wait until that is committed."""
        if self._grant is not None:
            self._end("finish")
        elif not (self.ended or self._mailbox.is_inherited):
            self.ended = True
            yield from self._source.finish_and_go_on(self.ticket, self._worker)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self._fail(error)
        else:
            wait(self.finish_steps())

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            self._fail(error)
        else:
            await wait_async(self.finish_steps())


class TaskSource[TaskT: Task](Primitive):
    """The base class of primitives that hand out tasks.

    A worker that takes tasks back to back needs only one request per task. If the worker asked for its current task
    immediately after the previous one, the request that finishes a task also prefetches the next.

    1. A prefetched task waits here for at most `PREFETCH_SECONDS`. It is then returned as if it had never been taken.
    2. Prefetched tasks are also returned when this process inspects the tasks or leaves its loop.
    3. Prefetching never reorders a worker's tasks: only that thread gets its prefetched task, and a returned task is
       back in the queue before the thread's next request. A sentinel therefore never overtakes a job.
    """

    command = ""  # the coordinator command that takes a task
    _task: type[TaskT]

    def __init__(self, coordinator: Handle, name: str, ttl: Duration | None, attempts: int | None) -> None:
        super().__init__(coordinator, name)
        if attempts is not None and not (isinstance(attempts, int) and attempts > 0):
            raise BadCall(f"attempts must be a positive integer, or None for no limit, not {attempts!r}")
        self._ttl = check_ttl(ttl)
        self._attempts = attempts
        self._reset_prefetching()

    def _reset_prefetching(self) -> None:
        self._prefetched: deque[tuple[float, float, TaskT]] = deque()  # arrival time, request time and task
        self._prefetch_lock = PerProcess(new_rlock)  # reentrant, because the garbage collector may close a loop
        self._ended_at = 0.0  # when the last task ended
        self._should_prefetch = False  # whether the next task was requested immediately after that

    def __getstate__(self) -> dict[str, Any]:
        local = "_prefetched", "_prefetch_lock", "_ended_at", "_should_prefetch"
        return {name: value for name, value in vars(self).items() if name not in local}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"_attempts": None, **state})
        self._reset_prefetching()

    def _make_task(self, requested_at: float, ticket: str, response: Any) -> TaskT | None:
        """Return the job or part that the coordinator granted in its response, or None."""
        return self._task(self, ticket, requested_at, *response) if response else None

    def _take_command_arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        """Return the arguments of `command` after the name and ticket. ``finished`` lists tickets to acknowledge."""
        raise NotImplementedError

    # --- taking tasks -------------------------------------------------------------------------------------------------

    def _prepare(self) -> WaitGenerator[None]:
        """Send what the coordinator needs before it can hand out a task."""
        yield from ()

    def _next_task(self, limit: float | None, *, removes: bool = False) -> WaitGenerator[TaskT | None]:
        """Return a task, or None if none arrives within ``limit`` seconds or none remain."""
        recorder = current_recorder()
        if recorder is not None:
            asked = HoldingRequest(
                self._coordinator,
                self.command,
                self._place,
                self._take_command_arguments,
                limit,
                self._ttl,
                self._prepare,
                partial(self._sealed, "take"),
                removes,
            )
            return (yield from recorder.acquire(asked, partial(self._make_task, uptime())))
        task = yield from self._take_for_process(limit)
        if task is not None and not removes:
            task._hand_over()
        return task

    def _take_for_process(self, limit: float | None) -> WaitGenerator[TaskT | None]:
        yield from self._prepare()
        since = uptime()
        self._should_prefetch = since - self._ended_at < PREFETCH_SECONDS
        while (prefetched := self._claim_prefetched()) is not None:
            with contextlib.suppress(LockLost):  # its TTL expired
                _, requested_at, task = prefetched
                yield from task.catch_up(requested_at)
                return task
        while True:
            try:
                return (yield from self._request_task(limit))
            except Unreadable as error:
                warn_of_unreadable_job(self.name, error)
            limit, since = limit and max(0.0, limit - (uptime() - since)), uptime()

    def _request_task(self, limit: float | None) -> WaitGenerator[TaskT | None]:
        since = uptime()
        worker = threading.get_ident()  # a ``.remote`` call continues on another thread
        arguments, make = self._take_command_arguments(limit != 0), partial(self._make_task, since)
        taken: TaskT | None = yield from request(
            self._coordinator,
            self.command,
            self._place,
            limit,
            *arguments,
            make=make,
            on_unreadable=self._fail_unreadable,
        )
        if taken is not None:
            taken._worker = worker
            yield from taken.catch_up(since)
        return taken

    def _fail_unreadable(self, ticket: str, error: Unreadable) -> None:
        Mailbox.for_handle(self._coordinator).post_command("fail", ticket, f"Unreadable: {error}"[:MAX_ERROR])

    def _next_for_iteration(self) -> WaitGenerator[TaskT | None]:
        return self._next_task(None)

    def __iter__(self) -> Iterator[TaskT]:
        try:
            while (task := wait(self._next_for_iteration())) is not None:
                yield task
        finally:
            self.give_back_brought()

    async def __aiter__(self) -> AsyncIterator[TaskT]:
        try:
            while (task := await wait_async(self._next_for_iteration())) is not None:
                yield task
        finally:
            self.give_back_brought()

    # --- finishing tasks ----------------------------------------------------------------------------------------------

    def finish(self, ticket: str) -> WaitGenerator[bool]:
        """Mark a task as done and wait until that is committed. Return whether this worker still held the task."""
        mailbox = Mailbox.for_handle(self._coordinator)
        mailbox.untrack_holding(ticket)
        try:
            done: bool = yield LazyCall(self._coordinator.finish, ticket)
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        self._ended_at = uptime()
        return done

    def _finish_tickets(self, tickets: list[str]) -> WaitGenerator[None]:
        """Like `finish`, for several tasks."""
        if len(tickets) == 1:
            yield from self.finish(tickets[0])
            return
        mailbox = Mailbox.for_handle(self._coordinator)
        for ticket in tickets:
            mailbox.untrack_holding(ticket)
        try:
            yield LazyCall(self._coordinator.finish_batch, tickets)
        except BaseException:
            for ticket in tickets:
                self._finish_later(mailbox, ticket)
            raise

    def finish_and_go_on(self, ticket: str, worker: int = 0) -> WaitGenerator[None]:
        """Like `finish`, but also prefetch the next task if the thread ``worker`` is likely to request it at once."""
        if not self._should_prefetch:
            yield from self.finish(ticket)
            return
        mailbox, requested_at = Mailbox.for_handle(self._coordinator), uptime()
        mailbox.untrack_holding(ticket)
        arguments, make = self._take_command_arguments(False, ticket), partial(self._make_task, requested_at)
        try:
            task = yield from request(self._coordinator, self.command, self._place, None, *arguments, make=make)
        except Unreadable:  # only the next task is, and it was put back
            task = None
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        if task is not None:
            # The wait counts from the arrival, or a long round trip alone would expire the task.
            task._worker = worker or task._worker
            self._prefetched.append((uptime(), requested_at, task))
            self._schedule_expiry()
        self._ended_at = uptime()

    @staticmethod
    def _finish_later(mailbox: Mailbox, ticket: str) -> None:
        """Resend an acknowledgment whose outcome is unknown. The command is idempotent."""
        with contextlib.suppress(RayraftError):  # the caller is already raising another error
            mailbox.post_command("finish", ticket)

    # --- prefetched tasks ---------------------------------------------------------------------------------------------

    def _claim_prefetched(self) -> tuple[float, float, TaskT] | None:
        """Remove and return the oldest task that was prefetched for this thread."""
        worker = threading.get_ident()
        with self._prefetch_lock(), contextlib.suppress(ValueError):  # the garbage collector has returned the task
            for entry in self._prefetched.copy():
                if entry[2]._worker == worker and not entry[2]._mailbox.is_inherited:
                    self._prefetched.remove(entry)
                    return entry
        return None

    def _schedule_expiry(self) -> None:
        if self in _sources_with_prefetched_tasks():
            return
        call_at_exit(ExitStage.RETURN_PREFETCHED, _return_prefetched)
        try:
            _sources_with_prefetched_tasks().add(self)
            run_in_background(self._expire_prefetched, PREFETCH_SECONDS)
        except BaseException:  # after Ctrl-C, the entry would block all future expiry calls
            _sources_with_prefetched_tasks().discard(self)
            raise

    def _expire_prefetched(self) -> None:
        """Release the tasks that were prefetched for workers that are now idle."""
        self.give_back_brought(PREFETCH_SECONDS)
        # Discard first, so that a concurrent prefetch schedules the next call.
        _sources_with_prefetched_tasks().discard(self)
        if self._prefetched:
            self._schedule_expiry()

    def give_back_brought(self, but_newest: float = 0.0) -> None:
        """Release prefetched tasks, except those that have waited for less than ``but_newest`` seconds."""
        latest = uptime() - but_newest
        with self._prefetch_lock(), contextlib.suppress(IndexError, RayraftError):
            while self._prefetched[0][0] <= latest:
                *_, task = self._prefetched.popleft()
                task._end("put_back")

    def _summary(self) -> WaitGenerator[dict[str, Any]]:
        self.give_back_brought()
        return (yield from super()._summary())

    @recorded(query=True)
    @sync_and_async
    def workers(self) -> WaitGenerator[list[str]]:
        """Return the processes that hold an unfinished job or part."""
        return list((yield from self._summary()).get("workers", ()))

    # --- failed tasks -------------------------------------------------------------------------------------------------

    def _sealed(self, method: str, ids: Iterable[Any]) -> list[Any]:
        return seal_ids(method, self._place, ids)

    @recorded(query=True)
    @sync_and_async
    def failed(self) -> WaitGenerator[list[Failure]]:
        """Return the dead-lettered tasks, followed by those that are waiting out a backoff."""
        yield from self._summary()
        failures = yield from list_failures(self._coordinator, self._place, sys.maxsize)
        return [Failure(*each) for each in failures.get(self._place, ())]

    @recorded()
    @sync_and_async
    def retry(self, *ids: Any) -> WaitGenerator[int]:
        """Retry the tasks with these IDs now, or by default all failed tasks. Return how many were found."""
        return (yield LazyCall(check_coordinator(self._coordinator).retry, self._place, self._sealed("retry", ids)))  # type: ignore[no-any-return]

    @recorded()
    @sync_and_async
    def cancel(self, *ids: Any) -> WaitGenerator[int]:
        """Cancel the tasks with these IDs. Return how many were found.

        A worker that currently holds one of them is notified through the task's ``lost`` event.
        """
        self.give_back_brought()
        return (yield LazyCall(check_coordinator(self._coordinator).drop, self._place, self._sealed("cancel", ids)))  # type: ignore[no-any-return]


def _return_prefetched(event: str) -> None:
    for tasks in [*_sources_with_prefetched_tasks()]:
        run_with_timeout(tasks.give_back_brought, f"returning prefetched tasks at {event}")
