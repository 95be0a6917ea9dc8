"""The base of `rayraft.Queue` and `rayraft.Progress`: tasks that are acknowledged when their block exits."""

from __future__ import annotations

import atexit
import contextlib
import sys
import traceback
from collections import deque
from collections.abc import AsyncIterator, Iterator
from functools import cache, partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

from rayraft.client.handle import Handle
from rayraft.client.uptime import uptime
from rayraft.client.waiting import LazyCall, Waits, sync_and_async, wait, wait_async
from rayraft.coordination.held import Holding
from rayraft.coordination.mailbox import Mailbox, defer, request
from rayraft.coordination.structure import Structure, check_ttl, earlier
from rayraft.errors import BadCall, LockLost, RayraftError
from rayraft.machine.coordination.retries import MAX_ERROR

SOON: Final = 0.02  # a worker that requests its next task within this time counts as busy
_prefetching: set[Tasks[Any]] = set()  # sources with a `TaskSource._expire` call scheduled


class Failure(NamedTuple):
    """A failed job or part that is either waiting out a backoff or dead-lettered."""

    id: Any  # a job's ID or number, or a part's key
    value: Any  # a job's value, or a part's key
    failures: int  # the number of failures so far
    error: str  # the latest error: the end of its traceback, or what happened to the worker
    worker: str  # the process that held the task at that failure
    at: float  # the time of that failure, in log time (`rayraft.now`)
    rests: float | None  # the stored name of `backoff`

    @property
    def backoff(self) -> float | None:
        """Seconds until the next automatic retry, or None if the task was dead-lettered."""
        return self.rests


class Task(Holding):
    """Work that this process has taken. It is done when its ``with`` block exits, or redelivered on an error.

    1. When the block has exited normally, the completion is durable: the task is never redelivered, whatever happens to
       this process. A plain ``with`` waits for that even inside a running event loop, such as a notebook cell.
    """

    __slots__ = ("_source", "attempt")

    def __init__(self, source: Tasks[Any], ticket: str, asked: float, attempt: int) -> None:
        super().__init__(Mailbox.of(source._coordinator), ticket, source._ttl, asked)
        self._source = source
        self.attempt = attempt

    @sync_and_async
    def done(self) -> Waits[bool]:
        """Mark the task as done. Return False if it was already lost, in which case it will be redelivered."""
        if self.ended:
            return False
        self.ended = True
        finished: bool = yield from self._source.finish(self.ticket)
        return finished

    def requeue(self) -> None:
        """Move the task to the back of the queue for another worker. This does not count as a failure."""
        self._end("decline" if "decline" in self._mailbox.coordinator._group.commands else "leave")

    give_back = requeue

    def _fail(self, error: BaseException) -> None:
        """Release the task and report the failure. Interruptions such as Ctrl-C do not count as failures."""
        if isinstance(error, Exception) and self._source.knows_failures:
            self._end("fail", "".join(traceback.format_exception(error))[-MAX_ERROR:])
        else:
            self._end("leave")

    def finish_steps(self) -> Waits[None]:
        """Mark the task as done and wait until that is committed."""
        if not self.ended:
            self.ended = True
            yield from self._source.finish_and_go_on(self.ticket)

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


OneTask = TypeVar("OneTask", bound=Task)


class Tasks(Structure, Generic[OneTask]):
    """The base class of primitives that hand out tasks.

    A worker that takes tasks back to back needs only one request per task. If the worker asked for its current task
    immediately after the previous one, the request that finishes a task also prefetches the next.

    1. A prefetched task waits here for at most `PREFETCH_SECONDS`. It is then returned as if it had never been taken.
    2. Prefetched tasks are also returned when this process inspects the tasks or leaves its loop.
    """

    command = ""  # the coordinator command that takes a task
    _task: type[OneTask]

    def __init__(self, coordinator: Handle, name: str, ttl: float | None, attempts: int | None) -> None:
        super().__init__(coordinator, name)
        if attempts is not None and not (isinstance(attempts, int) and attempts > 0):
            raise BadCall(f"attempts must be a positive integer, or None for no limit, not {attempts!r}")
        self._ttl = check_ttl(ttl)
        self._attempts = attempts
        self._reset_prefetching()

    def _reset_prefetching(self) -> None:
        self._prefetched: deque[tuple[float, OneTask]] = deque()  # pairs of request time and task
        self._ended_at = 0.0  # when the last task ended
        self._goes_on = False  # whether the next task was requested immediately after that

    def __getstate__(self) -> dict[str, Any]:
        local = "_prefetched", "_ended_at", "_goes_on"
        return {name: value for name, value in vars(self).items() if name not in local}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"_attempts": None, **state})
        self._reset_prefetching()

    def _make(self, asked: float, ticket: str, answer: Any) -> OneTask | None:
        """Return the task that the coordinator granted to a ticket, if any."""
        return self._task(self, ticket, asked, *answer) if answer else None

    def _arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        """Return the arguments of `command` after the name and ticket. ``finished`` lists tickets to acknowledge."""
        raise NotImplementedError

    # --- taking tasks -------------------------------------------------------------------------------------------------

    def _next(self, limit: float | None) -> Waits[OneTask | None]:
        """Return a task, or None if none arrives within ``limit`` seconds or none remain."""
        since = uptime()
        self._goes_on = since - self._ended_at < SOON
        while self._prefetched:
            with contextlib.suppress(IndexError, LockLost):  # another thread took the task, or its TTL expired
                since, task = self._prefetched.popleft()
                yield from task.catch_up(since)
                return task
        arguments, make = self._arguments(limit != 0), partial(self._make, since)
        found: OneTask | None = yield from request(
            self._coordinator, self.command, self._place, limit, *arguments, make=make
        )
        if found is not None:
            yield from found.catch_up(since)
        return found

    def _next_in_a_loop(self) -> Waits[OneTask | None]:
        return self._next(None)

    def __iter__(self) -> Iterator[OneTask]:
        try:
            while (task := wait(self._next_in_a_loop())) is not None:
                yield task
        finally:
            self.give_back_brought()

    async def __aiter__(self) -> AsyncIterator[OneTask]:
        try:
            while (task := await wait_async(self._next_in_a_loop())) is not None:
                yield task
        finally:
            self.give_back_brought()

    # --- finishing tasks ----------------------------------------------------------------------------------------------

    def finish(self, ticket: str) -> Waits[bool]:
        """Mark a task as done and wait until that is committed. Return whether the ticket still held the task."""
        mailbox = Mailbox.of(self._coordinator)
        mailbox.let_go(ticket)
        try:
            done: bool = yield LazyCall(self._coordinator.finish, ticket)
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        self._ended_at = uptime()
        return done

    def finish_and_go_on(self, ticket: str) -> Waits[None]:
        """Like `finish`, but also prefetch the next task if the worker is likely to request it immediately."""
        if not (self._goes_on and self.knows_failures):
            yield from self.finish(ticket)
            return
        mailbox, asked = Mailbox.of(self._coordinator), uptime()
        mailbox.let_go(ticket)
        arguments, make = self._arguments(False, ticket), partial(self._make, asked)
        try:
            task = yield from request(self._coordinator, self.command, self._place, None, *arguments, make=make)
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        if task is not None:
            self._prefetched.append((asked, task))
            self._order_expiry()
        self._ended_at = uptime()

    @staticmethod
    def _finish_later(mailbox: Mailbox, ticket: str) -> None:
        """Resend an acknowledgment whose outcome is unknown. The command is idempotent."""
        with contextlib.suppress(RayraftError):  # the caller is already raising another error
            mailbox.post("finish", ticket)

    # --- prefetched tasks ---------------------------------------------------------------------------------------------

    def _order_expiry(self) -> None:
        if self in _prefetching:
            return
        _give_back_at_exit()
        try:
            _prefetching.add(self)
            defer(self._expire, SOON)
        except BaseException:  # after Ctrl-C, the entry would block all future expiry calls
            _prefetching.discard(self)
            raise

    def _expire(self) -> None:
        """Release the tasks that were prefetched for workers that are now idle."""
        self.give_back_brought(SOON)
        _prefetching.discard(self)  # discard first, so that a concurrent prefetch schedules the next call
        if self._prefetched:
            self._order_expiry()

    def give_back_brought(self, but_newest: float = 0.0) -> None:
        """Release prefetched tasks, except those that have waited for less than ``but_newest`` seconds."""
        latest = uptime() - but_newest
        with contextlib.suppress(IndexError, RayraftError):
            while self._prefetched[0][0] <= latest:
                _, task = self._prefetched.popleft()
                task._end("put_back")

    def _summary(self) -> Waits[dict[str, Any]]:
        self.give_back_brought()
        return (yield from super()._summary())

    @sync_and_async
    def workers(self) -> Waits[list[str]]:
        """Return the processes that hold an unfinished job or part."""
        return list((yield from self._summary()).get("workers", ()))

    # --- failed tasks -------------------------------------------------------------------------------------------------

    @property
    def knows_failures(self) -> bool:
        """Whether the group tracks failures. Earlier versions of the coordinator do not."""
        return "retry" in self._coordinator._group.commands

    def _need(self, what: str) -> None:
        if not self.knows_failures:
            raise earlier(self._coordinator, what)

    @sync_and_async
    def failed(self) -> Waits[list[Failure]]:
        """Return the dead-lettered tasks, followed by those that are waiting out a backoff."""
        self._need("failed()")
        yield from self._summary()
        found = yield LazyCall(self._coordinator.failed, self._place, sys.maxsize)
        return [Failure(*each) for each in found.get(self._place, ())]

    @sync_and_async
    def retry(self, *ids: Any) -> Waits[int]:
        """Retry the tasks with these IDs now, or by default all failed tasks. Return how many were found."""
        self._need("retry()")
        return (yield LazyCall(self._coordinator.retry, self._place, ids))  # type: ignore[no-any-return]

    @sync_and_async
    def cancel(self, *ids: Any) -> Waits[int]:
        """Cancel the tasks with these IDs. Return how many were found.

        A worker that currently holds one of them is notified through the task's ``lost`` event.
        """
        self._need("cancel()")
        self.give_back_brought()
        return (yield LazyCall(self._coordinator.drop, self._place, ids))  # type: ignore[no-any-return]


@cache
def _give_back_at_exit() -> None:
    """Release prefetched tasks at exit. The hook is registered late so that it runs before the clients close."""

    @atexit.register
    def give_back() -> None:
        for tasks in [*_prefetching]:
            tasks.give_back_brought()
