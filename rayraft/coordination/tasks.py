"""What `rayraft.Queue` and `rayraft.Progress` have in common: tasks that are done when their block has ended."""

from __future__ import annotations

import atexit
import contextlib
import threading
import time
import traceback
from collections import deque
from collections.abc import AsyncIterator, Iterator
from types import TracebackType
from typing import Any, Final, Generic, NamedTuple, TypeVar

from rayraft.client.handle import Handle
from rayraft.client.waiting import Calling, Steps, both, wait, wait_async
from rayraft.coordination.held import Holding, now
from rayraft.coordination.mailbox import Mailbox, request
from rayraft.coordination.structure import Structure, check_ttl, earlier
from rayraft.errors import BadCall, LockLost, RayraftError

SOON: Final = 0.02  # seconds; who asks for the next task within this time goes on without a rest
SHOWN: Final = 2_000  # characters of an error that are kept: the last ones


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

    def __init__(
        self, source: Tasks[Any], mailbox: Mailbox, ticket: str, ttl: float | None, asked: float, attempt: int
    ) -> None:
        super().__init__(mailbox, ticket, ttl, asked)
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
        """Let somebody else do the work."""
        self._end("leave")

    def _fail(self, error: BaseException) -> None:
        """Give the task back. If its work has failed, say so; Ctrl-C and the like are no fault of the task."""
        if isinstance(error, Exception) and self._source.knows_failures:
            self._end("fail", "".join(traceback.format_exception(type(error), error, error.__traceback__))[-SHOWN:])
        else:
            self._end("leave")

    def finish_steps(self) -> Steps[None]:
        """Note that the work is done, and wait until that is stored."""
        if not self.ended:
            self.ended = True
            yield from self._source.finish_and_go_on(self.ticket)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._fail(error)
        else:
            wait(self.finish_steps())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._fail(error)
        else:
            await wait_async(self.finish_steps())


OneTask = TypeVar("OneTask", bound=Task)


class Tasks(Structure, Generic[OneTask]):
    """Something that hands out tasks.

    A worker that takes one task after the other needs one request for each: that which ends a task brings the next one,
    as long as the worker has asked for it at once before.

    1. A task that was brought along waits here for `SOON` seconds at most. Then it goes back as if nobody had taken it.
    2. Nor does it wait while this process looks at the tasks, or leaves its loop.
    """

    command = ""  # that takes a task

    def __init__(self, coordinator: Handle, name: str, ttl: float | None, attempts: int | None) -> None:
        super().__init__(coordinator, name)
        if attempts is not None and not (isinstance(attempts, int) and attempts > 0):
            raise BadCall(f"attempts is a number from 1 on, or None for no limit, not {attempts!r}")
        self._ttl = check_ttl(ttl)
        self._attempts = attempts
        self._forget_here()

    def _forget_here(self) -> None:
        self._brought: deque[tuple[float, OneTask]] = deque()  # since when, and what
        self._ended_at = 0.0  # when the last task ended
        self._goes_on = False  # whether somebody asked at once for the next one then

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in ("_brought", "_ended_at", "_goes_on")}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"_attempts": None, **state})
        self._forget_here()

    def _made(self, ticket: str, asked: float, found: list[Any]) -> OneTask:
        """Return the task that the coordinator has given to a ticket."""
        raise NotImplementedError

    def _arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        """Return what `command` gets behind the name and the ticket. ``finished`` are the tickets of tasks that end."""
        raise NotImplementedError

    # --- to take one --------------------------------------------------------------------------------------------------

    def _next(self, limit: float | None) -> Steps[OneTask | None]:
        """Return a task, or None if there is none within ``limit`` seconds, or none any more."""
        since = now()
        self._goes_on = since - self._ended_at < SOON
        while self._brought:
            with contextlib.suppress(IndexError, LockLost):  # another thread was faster, or its time is over
                since, task = self._brought.popleft()
                yield from task.catch_up(since)
                return task
        found = yield from request(self._coordinator, self.command, self._place, limit, *self._arguments(limit != 0))
        if found is None or not found[1]:
            return None
        task = self._made(found[0], since, found[1])
        yield from task.catch_up(since)
        return task

    @both
    def _next_in_a_loop(self) -> Steps[OneTask | None]:
        return (yield from self._next(None))

    def __iter__(self) -> Iterator[OneTask]:
        try:
            while (task := self._next_in_a_loop()) is not None:
                yield task
        finally:
            self.give_back_brought()

    async def __aiter__(self) -> AsyncIterator[OneTask]:
        try:
            while (task := await self._next_in_a_loop.remote()) is not None:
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
        self._ended_at = now()
        return done

    def finish_and_go_on(self, ticket: str) -> Steps[None]:
        """Do the same, and bring the next task along if somebody will probably ask for it at once."""
        if not (self._goes_on and self.knows_failures):
            yield from self.finish(ticket)
            return
        mailbox, asked = Mailbox.of(self._coordinator), now()
        mailbox.let_go(ticket)
        try:
            found = yield from request(
                self._coordinator, self.command, self._place, None, *self._arguments(False, ticket)
            )
        except BaseException:
            self._finish_later(mailbox, ticket)
            raise
        if found is not None and found[1]:
            self._brought.append((asked, self._made(found[0], asked, found[1])))
            _prefetch_expiry.watch(self)
        self._ended_at = now()

    @staticmethod
    def _finish_later(mailbox: Mailbox, ticket: str) -> None:
        """Send the end once more, because nobody knows whether it has arrived. It does no harm if it has."""
        with contextlib.suppress(RayraftError):  # there is another one to raise
            mailbox.post("finish", ticket)

    # --- what was brought along ---------------------------------------------------------------------------------------

    def give_back_brought(self, but_newest: float = 0.0) -> None:
        """Give back what nobody has asked for, unless that has waited for less than ``but_newest`` seconds."""
        latest = now() - but_newest
        with contextlib.suppress(IndexError, RayraftError):
            while self._brought[0][0] <= latest:
                _, task = self._brought.popleft()
                task._end("put_back")

    def _summary(self) -> Steps[dict[str, Any]]:
        self.give_back_brought()
        return (yield from super()._summary())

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
        found = yield Calling(self._coordinator.failed, self._place)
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


class _PrefetchExpiry:
    """Gives back the tasks that were brought along for workers who rest now."""

    def __init__(self) -> None:
        self._watched: set[Tasks[Any]] = set()
        self._news = threading.Event()
        self._lock = threading.Lock()
        self._started = False

    def watch(self, tasks: Tasks[Any]) -> None:
        self._watched.add(tasks)
        if not self._news.is_set():
            self._news.set()
            self._start()

    def _start(self) -> None:
        with self._lock:
            if not self._started:
                atexit.register(self._end)
                threading.Thread(target=self._run, name="rayraft-keeper", daemon=True).start()
                self._started = True

    def _run(self) -> None:
        while True:
            self._news.wait()
            self._news.clear()
            while self._watched:
                time.sleep(SOON)
                for tasks in [*self._watched]:
                    tasks.give_back_brought(SOON)
                    if not tasks._brought:
                        self._watched.discard(tasks)
                        if tasks._brought:  # since just now
                            self._watched.add(tasks)

    def _end(self) -> None:
        for tasks in [*self._watched]:
            tasks.give_back_brought()


_prefetch_expiry = _PrefetchExpiry()
