"""`rayraft.Queue`: jobs that survive, and come back when their worker dies."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Iterable
from typing import Any

from rayraft.client.handle import Handle
from rayraft.client.waiting import Steps, both
from rayraft.coordination.mailbox import request
from rayraft.coordination.structure import check_delay, seconds
from rayraft.coordination.tasks import Task, Tasks
from rayraft.errors import BadCall, RayraftError


class Job(Task):
    """A job that this process has taken from a `Queue`. Do its work in a ``with`` block.

    The job is done when the block has ended. It goes back to its old place in the queue when the block raises an
    exception, when the process ends, and when nobody refers to the job any more. If it has failed several times, it
    rests for a while, and then goes to the end of the queue.

    Attributes:
        value: What was put into the queue.
        id: What `Queue.put` was given, else a number.
        attempt: How often the job was taken, this time included.
        lost: A `threading.Event` that is set when its ``ttl`` is over, so that somebody else may have the job.
    """

    __slots__ = ("id", "value")

    def __init__(
        self, source: Queue, ticket: str, asked: float, value: Any, attempt: int, id: str | int | None = None
    ) -> None:
        super().__init__(source, ticket, asked, attempt)
        self.value = value
        self.id = id

    def __repr__(self) -> str:
        return f"<rayraft Job {self.value!r}, attempt {self.attempt}>"


class Queue(Tasks[Job]):
    """A queue for all processes of the cluster, with the methods and exceptions of `queue.Queue`.

    ```python
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put("resize photo 7")
    for job in jobs:
        with job:
            work(job.value)
    ```

    What `put` has taken in is stored on a majority of the nodes. `take` and the loop give a `Job`, which comes back if
    its worker fails. `get` removes it at once. The loop waits for further jobs and never ends. In a coroutine write
    ``async for``, and ``await jobs.take.remote()``.
    """

    kind, command, _task = "queue", "take", Job

    def __init__(
        self,
        coordinator: Handle,
        name: str,
        maxsize: int = 0,
        *,
        ttl: float | None = None,
        attempts: int | None = None,
    ) -> None:
        """Make no request yet.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the queue.
            maxsize: How many jobs may wait; 0 or less: any number.
            ttl: After how many seconds a job that was taken comes back, unless its worker calls `Job.renew`: for
                workers that may hang.
            attempts: After how many failures a job that was taken here is set aside for good (`failed`). It has failed
                when its block raises an exception, its worker dies, or its ``ttl`` is over. Without a limit it is tried
                again and again, after longer and longer rests.
        """
        super().__init__(coordinator, name, ttl, attempts)
        self.maxsize = maxsize

    @both
    def put(
        self,
        item: Any,
        block: bool = True,
        timeout: float | None = None,
        *,
        id: str | None = None,
        delay: float = 0,
    ) -> Steps[bool]:
        """Add a job. Wait for room if the queue is full, and raise `queue.Full` after ``timeout`` seconds.

        With an ``id`` the job is put once: return False, and change nothing, if there is a job with this id, or one was
        done lately (the last 100,000 are known). With a ``delay`` it begins so many seconds later.
        """
        return bool((yield from self._put([item], block, timeout, None if id is None else [id], delay)))

    @both
    def put_many(
        self,
        items: Iterable[Any],
        block: bool = True,
        timeout: float | None = None,
        *,
        ids: Iterable[str] | None = None,
        delay: float = 0,
    ) -> Steps[int]:
        """Add several jobs in one step, and return how many are new. More than ``maxsize`` wait for an empty queue.

        ``ids`` are the ids of the jobs, in the same order.
        """
        return (yield from self._put([*items], block, timeout, None if ids is None else [*ids], delay))

    def _put(
        self, items: list[Any], block: bool, timeout: float | None, ids: list[str] | None, delay: float
    ) -> Steps[int]:
        limit = seconds(timeout) if block else 0
        more: tuple[Any, ...] = ()
        if ids is not None or delay:
            self._need("ids and delays")
            _check_ids(items, ids)
            check_delay(delay)
            more = ids or (), delay
        answer = yield from request(
            self._coordinator, "put", self._place, limit, items, limit != 0, max(0, self.maxsize), *more, is_final=True
        )
        if not answer:
            raise queue.Full
        return answer[0] if ids else len(items)

    def put_nowait(self, item: Any) -> None:
        self.put(item, block=False)

    def _arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        return wait, True, self._ttl, [*finished], *((self._attempts or 0,) if self.knows_failures else ())

    @both
    def take(self, block: bool = True, timeout: float | None = None) -> Steps[Job]:
        """Take the oldest job. Wait for one if there is none, and raise `queue.Empty` after ``timeout`` seconds."""
        job = yield from self._next(seconds(timeout) if block else 0)
        if job is None:
            raise queue.Empty
        return job

    @both
    def get(self, block: bool = True, timeout: float | None = None) -> Steps[Any]:
        """Remove the oldest job and return its value. Raise `queue.Empty` as `take` does.

        The job is lost if this process ends before its work is done. `take` prevents that.
        """
        job = yield from self._next(seconds(timeout) if block else 0)
        if job is None:
            raise queue.Empty
        with contextlib.suppress(RayraftError):  # then the end is sent again
            yield from job.finish_steps()  # only now: a job for one who has stopped waiting stays in the queue
        return job.value

    def get_nowait(self) -> Any:
        return self.get(block=False)

    @both
    def qsize(self) -> Steps[int]:
        """Return how many jobs wait. Those that were taken do not count."""
        return (yield from self._summary()).get("size", 0)  # type: ignore[no-any-return]

    @both
    def taken(self) -> Steps[int]:
        """Return how many jobs were taken and are not done."""
        return (yield from self._summary()).get("taken", 0)  # type: ignore[no-any-return]

    def empty(self) -> bool:
        return not self.qsize()

    def full(self) -> bool:
        return 0 < self.maxsize <= self.qsize()

    def task_done(self) -> None:
        raise BadCall("with rayraft.Queue each job says that it is done: `with jobs.take() as job:`, or job.done()")


def _check_ids(items: list[Any], ids: list[str] | None) -> None:
    if ids is not None and not (len(ids) == len(items) and all(isinstance(each, str) and each for each in ids)):
        raise BadCall(
            f"each job needs an id, which is a text that is not empty: {len(items)} jobs, and ids {ids!r:.200}"
        )
