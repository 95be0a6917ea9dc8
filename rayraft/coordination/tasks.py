"""What `rayraft.Queue` and `rayraft.Progress` have in common: tasks that are done when their block has ended."""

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
from rayraft.client.waiting import Calling, Steps, both, wait, wait_async
from rayraft.coordination.held import Holding
from rayraft.coordination.mailbox import Mailbox, defer, request
from rayraft.coordination.structure import Structure, check_ttl, earlier
from rayraft.errors import BadCall, LockLost, RayraftError
from rayraft.machine.coordination.retries import MAX_ERROR

SOON: Final = 0.02  # seconds; who asks for the next task within this time goes on without a rest
_prefetching: set[Tasks[Any]] = set()  # for whose prefetched tasks a call of `Tasks._expire` is to come


class Failure(NamedTuple):
    """A job or a part that has failed: it rests, or was set aside for good."""

    id: Any  # of a job: its own or a number; of a part: its key
    value: Any  # of a part: its key
    failures: int  # how often it has failed
    error: str  # the last one: the end of its traceback, or what has become of its worker
    worker: str  # the process that had it then
    at: float  # when that was, as `rayraft.now` counts
    rests: float | None  # in how many seconds it is tried again; None: not by itself


class Task(Holding):
    """Work that this process has taken. It is done when its ``with`` block ends, and comes back if that raises.

    1. When the block has ended well, the end is stored: whatever happens to this process, nobody gets the task again.
       A plain ``with`` also waits for that where an event loop runs, as it does in every cell of a notebook.
    """

    __slots__ = ("_source", "attempt")

    def __init__(self, source: Tasks[Any], ticket: str, asked: float, attempt: int) -> None:
        super().__init__(Mailbox.of(source._coordinator), ticket, source._ttl, asked)
        self._source = source
        self.attempt = attempt

    @both
    def done(self) -> Steps[bool]:
        """Note that the work is done. Return False if it was lost before, so that it is done again."""
        if self.ended:
            return False
        self.ended = True
        finished: bool = yield from self._source.finish(self.ticket)
        return finished

    def give_back(self) -> None:
        """Let another worker do the work. It goes to the end of the line, and does not count as a failure."""
        self._end("decline" if "decline" in self._mailbox.coordinator._group.commands else "leave")

    def _fail(self, error: BaseException) -> None:
        """Give the task back. If its work has failed, say so; Ctrl-C and the like are no fault of the task."""
        if isinstance(error, Exception) and self._source.knows_failures:
            self._end("fail", "".join(traceback.format_exception(error))[-MAX_ERROR:])
        else:
            self._end("leave")

    def finish_steps(self) -> Steps[None]:
        """Note that the work is done, and wait until that is stored."""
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
    """Something that hands out tasks.

    A worker that takes one task after the other needs one request for each: that which ends a task brings the next one,
    as long as the worker has asked for it at once before.

    1. A prefetched task waits here for `SOON` seconds at most. Then it goes back as if nobody had taken it.
    2. Nor does it wait while this process looks at the tasks, or leaves its loop.
    """

    command = ""  # that takes a task
    _task: type[OneTask]

    def __init__(self, coordinator: Handle, name: str, ttl: float | None, attempts: int | None) -> None:
        super().__init__(coordinator, name)
        if attempts is not None and not (isinstance(attempts, int) and attempts > 0):
            raise BadCall(f"attempts is a number from 1 on, or None for no limit, not {attempts!r}")
        self._ttl = check_ttl(ttl)
        self._attempts = attempts
        self._reset_prefetching()

    def _reset_prefetching(self) -> None:
        self._prefetched: deque[tuple[float, OneTask]] = deque()  # since when, and what
        self._ended_at = 0.0  # when the last task ended
        self._goes_on = False  # whether somebody asked at once for the next one then

    def __getstate__(self) -> dict[str, Any]:
        local = "_prefetched", "_ended_at", "_goes_on"
        return {name: value for name, value in vars(self).items() if name not in local}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"_attempts": None, **state})
        self._reset_prefetching()

    def _make(self, asked: float, ticket: str, answer: Any) -> OneTask | None:
        """Return the task that the coordinator has given to a ticket, if any."""
        return self._task(self, ticket, asked, *answer) if answer else None

    def _arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        """Return what `command` gets behind the name and the ticket. ``finished`` are the tickets of tasks that end."""
        raise NotImplementedError

    # --- to take one --------------------------------------------------------------------------------------------------

    def _next(self, limit: float | None) -> Steps[OneTask | None]:
        """Return a task, or None if there is none within ``limit`` seconds, or none any more."""
        since = uptime()
        self._goes_on = since - self._ended_at < SOON
        while self._prefetched:
            with contextlib.suppress(IndexError, LockLost):  # another thread was faster, or its time is over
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

    def _next_in_a_loop(self) -> Steps[OneTask | None]:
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

    # --- to end one ---------------------------------------------------------------------------------------------------

    def finish(self, ticket: str) -> Steps[bool]:
        """Note that a task is done, and wait until that is stored. Return whether the ticket still had it."""
        mailbox = Mailbox.of(self._coordinator)
        mailbox.let_go(ticket)
        try:
            done: bool = yield Calling(self._coordinator.finish, ticket)
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        self._ended_at = uptime()
        return done

    def finish_and_go_on(self, ticket: str) -> Steps[None]:
        """Do the same, and prefetch the next task if somebody will probably ask for it at once."""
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
        """Send the end once more, because nobody knows whether it has arrived. It does no harm if it has."""
        with contextlib.suppress(RayraftError):  # there is another one to raise
            mailbox.post("finish", ticket)

    # --- prefetched tasks ---------------------------------------------------------------------------------------------

    def _order_expiry(self) -> None:
        if self in _prefetching:
            return
        _give_back_at_exit()
        try:
            _prefetching.add(self)
            defer(self._expire, SOON)
        except BaseException:  # Ctrl-C: else no call would ever be ordered again
            _prefetching.discard(self)
            raise

    def _expire(self) -> None:
        """Give back what was prefetched for workers who rest now."""
        self.give_back_brought(SOON)
        _prefetching.discard(self)  # first: who prefetches from now on orders the next call
        if self._prefetched:
            self._order_expiry()

    def give_back_brought(self, but_newest: float = 0.0) -> None:
        """Give back what nobody has asked for, unless that has waited for less than ``but_newest`` seconds."""
        latest = uptime() - but_newest
        with contextlib.suppress(IndexError, RayraftError):
            while self._prefetched[0][0] <= latest:
                _, task = self._prefetched.popleft()
                task._end("put_back")

    def _summary(self) -> Steps[dict[str, Any]]:
        self.give_back_brought()
        return (yield from super()._summary())

    @both
    def workers(self) -> Steps[list[str]]:
        """Return the processes that have taken a job or a part and are not done."""
        return list((yield from self._summary()).get("workers", ()))

    # --- what has failed ----------------------------------------------------------------------------------------------

    @property
    def knows_failures(self) -> bool:
        """Whether the group does: it may run an earlier version of the coordinator."""
        return "retry" in self._coordinator._group.commands

    def _need(self, what: str) -> None:
        if not self.knows_failures:
            raise earlier(self._coordinator, what)

    @both
    def failed(self) -> Steps[list[Failure]]:
        """Return what was set aside because it has failed too often, then what rests because it has failed."""
        self._need("failed()")
        yield from self._summary()
        found = yield Calling(self._coordinator.failed, self._place, sys.maxsize)
        return [Failure(*each) for each in found.get(self._place, ())]

    @both
    def retry(self, *ids: Any) -> Steps[int]:
        """Have those with these ids tried again now; without any, all that have failed. Return how many there were."""
        self._need("retry()")
        return (yield Calling(self._coordinator.retry, self._place, ids))  # type: ignore[no-any-return]

    @both
    def cancel(self, *ids: Any) -> Steps[int]:
        """Have nobody do those with these ids any more. Return how many there were.

        Who works on one just now is told: its ``lost`` is set.
        """
        self._need("cancel()")
        self.give_back_brought()
        return (yield Calling(self._coordinator.drop, self._place, ids))  # type: ignore[no-any-return]


@cache
def _give_back_at_exit() -> None:
    """Have prefetched tasks go back when the process ends. Ordered this late, it comes before the clients close."""

    @atexit.register
    def give_back() -> None:
        for tasks in [*_prefetching]:
            tasks.give_back_brought()
