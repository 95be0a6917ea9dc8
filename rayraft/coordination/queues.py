"""`rayraft.Queue`: a durable job queue that redelivers a job when its worker dies."""

import contextlib
import queue
from collections.abc import Iterable, Sequence
from functools import partial
from math import inf
from numbers import Integral
from typing import Any, Final

from rayraft.client.handle import Handle, waits_for_archive
from rayraft.client.interception import TICKET_SUFFIX, recorded
from rayraft.client.started import Returnable, Undo, Withdrawal
from rayraft.client.waiting import WaitGenerator, sync_and_async, wait, wait_async
from rayraft.coordination.mailbox import request
from rayraft.coordination.payloads import seal_payload
from rayraft.coordination.primitive import check_delay, check_timeout
from rayraft.coordination.tasks import Task, TaskSource
from rayraft.coordination.workflow_scope import current_recorder
from rayraft.errors import BadCall, CommandTimeout, NoSuchGroup, Overloaded, RayraftError, SessionExpired, Unreadable
from rayraft.machine.coordination.places import BATCH
from rayraft.util.parameters import Duration, normalize_arguments, to_seconds
from rayraft.util.uptime import uptime

BATCH_REPLY_BYTES: Final = 2 << 20  # a larger batch takes several requests; the last job of a reply may exceed this


class Job(Task):
    """A job that this process has taken from a `Queue`. Do the work in a ``with`` block.

    The job is done when the block exits normally. It returns to its original position in the queue if the block raises
    an exception or the process exits. A job that fails repeatedly backs off and then moves to the back of the queue.
    Dropping this object does not return the job: call `requeue` to leave it to another worker.

    Attributes:
        value: The item that was put in the queue.
        id: The ID passed to `Queue.put`, or else a number.
        attempt: The number of times the job has been taken, including this one.
        lost: A `threading.Event` that is set when the ``ttl`` expires and another worker may take the job.
    """

    __slots__ = ("id", "value")

    def __init__(
        self, source: Queue, ticket: str, requested_at: float, value: Any, attempt: int, id: str | int | None = None
    ) -> None:
        super().__init__(source, ticket, requested_at, attempt)
        self.value = value
        self.id = id

    def __repr__(self) -> str:
        return f"<rayraft Job {self.value!r}, attempt {self.attempt}>"


class JobBatch(tuple[Job, ...], Returnable):
    """The tuple of jobs that `Queue.take_many` returns. Do the work in a ``with`` block.

    When the block exits normally, its jobs are done. If it raises an exception, they all fail. Neither affects a job
    that you have already ended by itself, for example with `Job.done` or `Job.requeue`.
    """

    __slots__ = ()

    def _give_back(self) -> None:
        for job in self:
            job._give_back()

    def _exit(self, error: BaseException | None) -> WaitGenerator[None]:
        if error is None:
            yield from _finish_jobs(self)
        else:
            for job in self:
                job._fail(error)

    def __enter__(self) -> JobBatch:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        wait(self._exit(error))

    async def __aenter__(self) -> JobBatch:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await wait_async(self._exit(error))


def _finish_jobs(jobs: Sequence[Job]) -> WaitGenerator[None]:
    """Mark the open jobs of one queue as done, and wait until that is committed."""
    tickets = []
    for job in jobs:
        if job._grant is not None:
            job._end("finish")
        elif not (job.ended or job._mailbox.is_inherited):
            job.ended = True
            tickets.append(job.ticket)
    if tickets:
        yield from jobs[0]._source._finish_tickets(tickets)


class Queue(TaskSource[Job]):
    """A durable, cluster-wide queue with the methods and exceptions of `queue.Queue`, except `join` and `task_done`.

    ```python
    jobs = rayraft.Queue(coord, "jobs")
    jobs.put("resize photo 7")

    for job in jobs:
        with job:
            work(job.value)
    ```

    When `put` returns, the job is stored on a majority of the nodes. `take` and iteration yield a `Job`, which is
    redelivered if its worker fails. `get` removes the job immediately. Iteration waits for more jobs and never ends. In
    a coroutine, use ``async for`` and ``await jobs.take.remote()``.
    """

    kind, command, _task = "queue", "take", Job

    def __init__(
        self,
        coordinator: Handle,
        name: str,
        maxsize: int = 0,
        *,
        ttl: Duration | None = None,
        attempts: int | None = None,
    ) -> None:
        """Create a reference to a queue without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the queue.
            maxsize: The maximum number of waiting jobs. 0 or less means no limit.
            ttl: Seconds after which a taken job is redelivered, unless its worker calls `Job.renew`. Use this if
                workers may hang.
            attempts: The number of failures after which a job taken through this object is dead-lettered (see
                `failed`). A job fails when its block raises an exception, its worker dies, or its ``ttl`` expires.
                Without a limit, the job is retried indefinitely with exponential backoff.
        """
        super().__init__(coordinator, name, ttl, attempts)
        self.maxsize = maxsize

    @recorded(may_wait=lambda self: self.maxsize > 0)
    @sync_and_async
    @normalize_arguments
    def put(
        self,
        item: Any,
        block: bool = True,
        timeout: Duration | None = None,
        *,
        id: str | None = None,
        delay: Duration = 0,
    ) -> WaitGenerator[bool]:
        """Add a job. If the queue is full, wait for space and raise `queue.Full` after ``timeout`` seconds.

        An ``id`` makes the call idempotent: if a job with this ID exists, was completed within an hour or is among
        the last 100,000 completed, nothing changes and the result is False. ``delay`` postpones the job by that many
        seconds.
        """
        return bool((yield from self._put([item], block, timeout, None if id is None else [id], delay)))

    @recorded(may_wait=lambda self: self.maxsize > 0)
    @sync_and_async
    @normalize_arguments
    def put_many(
        self,
        items: Iterable[Any],
        block: bool = True,
        timeout: Duration | None = None,
        *,
        ids: Iterable[str] | None = None,
        delay: Duration = 0,
    ) -> WaitGenerator[int]:
        """Add several jobs atomically and return how many are new.

        A batch larger than ``maxsize`` waits until the queue is empty. ``ids`` lists the IDs of the jobs, in the same
        order.
        """
        return (yield from self._put([*items], block, timeout, None if ids is None else [*ids], delay))

    def _put(
        self, items: list[Any], block: bool, timeout: Duration | None, ids: list[str] | None, delay: Duration
    ) -> WaitGenerator[int]:
        limit = check_timeout(timeout) if block else 0
        extra_args: tuple[Any, ...] = ()
        if ids is not None or delay:
            _check_ids(items, ids)
            check_delay(delay := to_seconds(delay))
            extra_args = ids or (), delay
        response = yield from request(
            self._coordinator,
            "put",
            self._place,
            limit,
            [seal_payload("put", item) for item in items],
            limit != 0,
            max(0, self.maxsize),
            *extra_args,
            is_final=True,
            suffix=TICKET_SUFFIX.get(),
        )
        if not response:
            raise queue.Full
        return response[0] if ids else len(items)

    def put_nowait(self, item: Any) -> None:
        self.put(item, block=False)

    def _take_command_arguments(self, wait: bool, *finished: str) -> tuple[Any, ...]:
        return wait, True, self._ttl, [*finished], self._attempts or 0

    @sync_and_async
    @normalize_arguments
    def take(self, block: bool = True, timeout: Duration | None = None) -> WaitGenerator[Job]:
        """Take the oldest job, waiting for one if necessary. Raise `queue.Empty` after ``timeout`` seconds."""
        job = yield from self._next_task(check_timeout(timeout) if block else 0)
        if job is None:
            raise queue.Empty
        return job

    @sync_and_async
    @normalize_arguments
    def get(self, block: bool = True, timeout: Duration | None = None) -> WaitGenerator[Any]:
        """Remove the oldest job and return its value. Raise `queue.Empty` as `take` does.

        The job is lost if this process exits before finishing the work. Use `take` to prevent that. With
        ``durability="archive"``, this method returns only once the removal is archived, even if that exceeds
        ``timeout``.
        """
        job = yield from self._next_task(check_timeout(timeout) if block else 0, removes=True)
        if job is None:
            raise queue.Empty
        yield from self._remove([job], job.finish_steps())
        return job.value

    @sync_and_async
    @normalize_arguments
    def take_many(self, max_items: int, block: bool = True, timeout: Duration | None = None) -> WaitGenerator[JobBatch]:
        """Take up to ``max_items`` of the oldest jobs. Wait only for the first, and raise `queue.Empty` like `take`."""
        jobs = yield from self._next_jobs(max_items, check_timeout(timeout) if block else 0, removes=False)
        return JobBatch(jobs)

    @sync_and_async
    @normalize_arguments
    def get_many(self, max_items: int, block: bool = True, timeout: Duration | None = None) -> WaitGenerator[list[Any]]:
        """Remove the jobs that `take_many` would take, and return their values. They can be lost as with `get`."""
        jobs = yield from self._next_jobs(max_items, check_timeout(timeout) if block else 0, removes=True)
        yield from self._remove(jobs, _finish_jobs(jobs))
        return [job.value for job in jobs]

    def _next_jobs(self, max_items: int, limit: float | None, *, removes: bool) -> WaitGenerator[list[Job]]:
        """Return at least one job. A caller that stops waiting gets none, and they all return to the queue."""
        if not isinstance(max_items, Integral) or isinstance(max_items, bool) or max_items < 1:
            raise BadCall(f"max_items must be a positive integer, as in get_many(100), not {max_items!r}")
        is_recorded = current_recorder() is not None
        first = yield from self._next_task(limit, removes=removes)
        if first is None:
            raise queue.Empty
        jobs = [first]
        try:
            if is_recorded:  # each job needs its own history entry, so that a rewind or cancellation returns it
                yield from self._add_singly(jobs, max_items, inf, removes)
            else:
                # The caller needs most of the first job's TTL, and an expired job could appear twice.
                deadline = inf if self._ttl is None else uptime() + self._ttl / 4
                if not (yield from self._add_in_bulk(jobs, int(max_items), deadline, removes)):
                    yield from self._add_singly(jobs, max_items, deadline, removes)
        except BaseException:
            for job in jobs:
                job._end("leave" if is_recorded else "put_back")  # a replay would skip a job that was put back
            raise
        self._should_prefetch = False  # the worker has its next jobs already
        return jobs

    def _add_in_bulk(self, jobs: list[Job], max_items: int, deadline: float, removes: bool) -> WaitGenerator[bool]:
        """Append waiting jobs. Return False if a job cannot be unpickled."""

        def make(ticket: str, response: list[Any]) -> Any:
            granted, is_drained = response
            for position, job in enumerate(granted):
                jobs.append(Job(self, f"{ticket}{position}", requested_at, *job))
                if not removes:
                    jobs[-1]._hand_over()
            return is_drained

        while len(jobs) < max_items and (requested_at := uptime()) < deadline:
            arguments = max_items - len(jobs), BATCH_REPLY_BYTES, self._ttl, self._attempts or 0
            try:
                if (
                    yield from request(
                        self._coordinator, "take_batch", self._place, None, *arguments, make=make, suffix=BATCH
                    )
                ):
                    break
            except Unreadable:  # that reply's jobs are back in the queue
                return False
        return True

    def _add_singly(self, jobs: list[Job], max_items: int, deadline: float, removes: bool) -> WaitGenerator[None]:
        with contextlib.suppress(queue.Empty, Unreadable):  # the next call reports a job that must stay in the queue
            while len(jobs) < max_items and uptime() < deadline:
                job = yield from self._next_task(0, removes=removes)
                if job is None:
                    return
                jobs.append(job)

    def _remove(self, jobs: Sequence[Job], finishing: WaitGenerator[object]) -> WaitGenerator[None]:
        """Acknowledge jobs only once they have arrived, so that they stay in the queue if the caller stops waiting."""
        try:
            try:
                yield from self._acknowledge(jobs, finishing)
            except Withdrawal:  # the acknowledgment cannot be recalled, so the caller gets the jobs
                with contextlib.suppress(Withdrawal):
                    yield from self._acknowledge(jobs, self._finish_tickets([job.ticket for job in jobs]))
        except BaseException:  # Ctrl-C
            self._restore(jobs)
            raise
        if jobs[0]._grant is None:
            yield Undo(partial(self._restore, jobs))

    def _restore(self, jobs: Sequence[Job]) -> None:
        """Put jobs that were removed for nobody back at the front. Those of a workflow stay with its run."""
        self.give_back_brought()  # a prefetched job would overtake them
        for job in reversed(jobs):
            if job._grant is None and not job.was_lost:
                job._mailbox.post_command("finish", job.ticket)  # it may have been interrupted
                value = seal_payload("put", job.value)
                job._mailbox.post_command("restore_job", self._place, job.id, value, job.attempt - 1)

    def _acknowledge(self, jobs: Sequence[Job], finishing: WaitGenerator[object]) -> WaitGenerator[None]:
        if waits_for_archive(self._coordinator):
            yield from self._finish_until_archived(jobs, finishing)
            return
        with contextlib.suppress(RayraftError):  # the acknowledgment is resent in the background
            yield from finishing

    def _finish_until_archived(self, jobs: Sequence[Job], finishing: WaitGenerator[object]) -> WaitGenerator[None]:
        """Outlast an outage, because raising would lose a job and returning early could repeat it after a restore."""
        while True:
            try:
                yield from finishing
                return
            except (CommandTimeout, Overloaded, SessionExpired) as error:
                if isinstance(error.__cause__, NoSuchGroup):
                    raise
            finishing = self._finish_tickets([job.ticket for job in jobs])

    def get_nowait(self) -> Any:
        return self.get(block=False)

    @recorded(query=True)
    @sync_and_async
    def qsize(self) -> WaitGenerator[int]:
        """Return the number of waiting jobs, excluding those that have been taken."""
        return (yield from self._summary()).get("size", 0)  # type: ignore[no-any-return]

    @recorded(query=True)
    @sync_and_async
    def taken(self) -> WaitGenerator[int]:
        """Return the number of jobs that have been taken but are not done."""
        return (yield from self._summary()).get("taken", 0)  # type: ignore[no-any-return]

    def empty(self) -> bool:
        return not self.qsize()

    def full(self) -> bool:
        return 0 < self.maxsize <= self.qsize()

    def task_done(self) -> None:
        """Raise `BadCall`. To acknowledge a job, use ``with jobs.take() as job:`` or ``job.done()``."""
        raise BadCall("rayraft.Queue acknowledges each job individually: use `with jobs.take() as job:` or job.done()")


def _check_ids(items: list[Any], ids: list[str] | None) -> None:
    if ids is not None and not (len(ids) == len(items) and all(isinstance(each, str) and each for each in ids)):
        raise BadCall(
            f"each job needs an id, which must be a non-empty string: got {len(items)} jobs and ids {ids!r:.200}"
        )
