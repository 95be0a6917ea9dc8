"""Job queues. Each job goes to one worker and is requeued if that worker does not finish it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from rayraft.errors import Overloaded
from rayraft.machine.api.context import now
from rayraft.machine.code.former_names import renamed_from
from rayraft.machine.coordination.indexes import TicketIndex, without_indexes
from rayraft.machine.coordination.places import process_of
from rayraft.machine.coordination.retries import Retrying
from rayraft.machine.pickling.arguments import PLAIN_TYPES, is_flat_container
from rayraft.machine.retired_keys import RetiredKeys
from rayraft.machine.sealed import Sealed

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

Job: TypeAlias = tuple[Any, int]  # (value, attempt count)
# Whether the job is requeued unless finished, its TTL, and optionally its failure limit.
Taker: TypeAlias = tuple[Any, ...]
REMEMBERED: Final = 100_000  # IDs of completed jobs that are kept whatever their age
ID_LIFETIME_MS: Final = 3_600_000  # of log time, after the job's completion
MAX_RETIRED_IDS: Final = 10_000_000
JOB_OVERHEAD_BYTES: Final = 1024  # makes the size limit of a batch limit its number of jobs too


class RetiredIds(Retrying, kw_only=True):  # kw_only puts this field last
    """Keeps short hashes of the IDs that are no longer among the last `REMEMBERED`, until their time is up."""

    retired: Any = None  # a `RetiredKeys` once it is needed; stored as its buckets

    def _retire(self, name: str, completed_at: int) -> None:
        expires_at = completed_at + ID_LIFETIME_MS
        if expires_at >= _now_ms():
            self.retired = self.retired or RetiredKeys()
            self.retired.add(_hash_id(name), 0, expires_at)

    def _expire_ids(self) -> None:
        if self.retired is not None:
            self.retired.expire(_now_ms())

    def _is_retired(self, name: str) -> bool:
        return self.retired is not None and _hash_id(name) in self.retired

    def _check_room_for_ids(self) -> None:
        if self.retired is not None and self.retired.count >= MAX_RETIRED_IDS:
            raise Overloaded(
                f"this queue has completed {MAX_RETIRED_IDS:,} jobs with IDs within an hour, which is the limit, so "
                "this call added no job. Try again later, or spread the jobs over several queues"
            )


def _now_ms() -> int:
    return round(now() * 1000)


def _hash_id(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=16).digest()


def payload_size(value: Any) -> float:
    """Estimate the size of a job's value, with the same result on every node. An unsealed object is infinite."""
    kind = type(value)
    if kind is Sealed:
        return len(value.data)
    if kind is str or kind is bytes:
        return len(value)
    if kind in PLAIN_TYPES:
        return 8 + (value.bit_length() // 8 if kind is int else 0)
    if not is_flat_container(value):
        return inf
    return sum(map(payload_size, (*value, *value.values()) if kind is dict else value))


@renamed_from("rayraft.machine.coordination.queues.Jobs")
class QueueState(RetiredIds):
    """The jobs of one queue.

    1. A job is queued, delayed, dead-lettered, held by one ticket, or finished.
    2. The oldest job is taken first. A requeued job keeps its position, but goes to the back after a backoff or
       `decline`.
    3. No consumer waits while a job is queued, and no producer waits while there is capacity.
    4. An ID belongs to at most one job at a time, and never to a recently completed job.
    5. ``order`` may contain canceled jobs, but never as its first entry.
    """

    jobs: dict[int, Job] = {}  # all jobs, by number
    last: int = 0  # the newest number
    maxsize: int = 0  # 0 means no limit
    order: list[int] = []  # a heap of the queued job numbers
    putters: dict[str, list[Any]] = {}  # tickets that wait for capacity, with their values
    taken: TicketIndex[int] = {}  # type: ignore[assignment]  # ticket -> job number
    takers: dict[str, Taker] = {}  # tickets that wait for a job
    ids: dict[Hashable, int] = {}  # ID -> number, for jobs whose ID is not their number
    names: dict[int, Hashable] = {}  # the inverse of ``ids``
    past: dict[str, int | None] = {}  # ID -> when its job was completed, oldest first; 1.3 stored no times
    past_before: dict[str, None] = {}  # the older part of ``past``, in a state of 1.3
    wanted: dict[str, Sequence[str]] = {}  # the job IDs of each waiting producer, if it gave any

    def __post_init__(self) -> None:
        self.putters, self.takers = OrderedDict(self.putters), OrderedDict(self.takers)
        self.taken = TicketIndex(int, self.taken)
        self.past = OrderedDict(self.past_before | self.past)
        self.past_before = {}
        if self.retired is not None:
            self.retired = RetiredKeys(self.retired)

    def dump(self) -> tuple[Any, ...]:
        *fields, retired = super().dump()
        return without_indexes([*fields, retired and retired.buckets])

    @property
    def queued(self) -> int:
        return len(self.jobs) - len(self.taken) - len(self.resting) - len(self.aside)

    def _skip_canceled(self) -> None:
        while self.order and self.order[0] not in self.jobs:
            heappop(self.order)

    # --- adding jobs --------------------------------------------------------------------------------------------------

    def _has_room(self, more: int) -> bool:
        return not self.maxsize or self.queued + more <= self.maxsize or not self.order

    def put(
        self,
        ticket: str,
        values: list[Any],
        wait: bool,
        coord: Coordinator,
        ids: Sequence[str] = (),
        delay: float = 0.0,
    ) -> bool | list[int] | None:
        """Enqueue values. Return True on success. If the queue is full, return None to wait, or False without ``wait``.

        With ``ids``, duplicates are skipped, and success is a one-item list with the number of jobs added.
        """
        if ids:
            ids, values = self._new(ids, values)
            if not ids:
                return [0]
            self._check_room_for_ids()
        if not delay and (self.putters or not self._has_room(len(values))):
            if wait:
                self.putters[ticket] = values
                if ids:
                    self.wanted[ticket] = ids
            return None if wait else False
        return self._add(values, ids, delay, coord)

    def _new(self, ids: Iterable[str], values: Iterable[Any]) -> tuple[list[str], list[Any]]:
        self._expire_ids()
        found: dict[str, Any] = {}
        for name, value in zip(ids, values, strict=True):
            if name not in self.ids and name not in self.past and not self._is_retired(name):
                found.setdefault(name, value)
        return [*found], [*found.values()]

    def _add(self, values: list[Any], ids: Sequence[str], delay: float, coord: Coordinator) -> bool | list[int]:
        for index, value in enumerate(values):
            self.last += 1
            self.jobs[self.last] = value, 0
            if ids:
                self._name(self.last, ids[index])
            if delay:
                self._rest(self.last, delay)
            else:
                heappush(self.order, self.last)
        self._hand_out(coord)
        return [len(values)] if ids else True

    def _name(self, number: int, name: Hashable) -> None:
        self.names[number] = name
        self.ids[name] = number

    def _admit(self, coord: Coordinator) -> None:
        while self.putters and self._has_room(len(next(iter(self.putters.values())))):
            ticket = next(iter(self.putters))
            values, ids = self.putters.pop(ticket), self.wanted.pop(ticket, ())
            answer: bool | list[int] = [0]
            if ids:
                ids, values = self._new(ids, values)
            if values:
                answer = self._add(values, ids, 0.0, coord)
            coord.tell(ticket, answer)
            coord.end(ticket)

    # --- taking jobs --------------------------------------------------------------------------------------------------

    def take(self, ticket: str, taker: Taker, wait: bool, coord: Coordinator) -> list[Any] | bool | None:
        """Return a job and its attempt count. If there is none, return None to wait, or False without ``wait``."""
        if self.order:
            job = self._give(ticket, taker, coord)
            self._admit(coord)
            return job
        if wait:
            self.takers[ticket] = taker
        return None if wait else False

    def _give(self, ticket: str, taker: Taker, coord: Coordinator) -> list[Any]:
        number = heappop(self.order)
        self._skip_canceled()
        value, attempt = self.jobs[number]
        self.jobs[number] = value, attempt + 1
        keep, ttl, *limit = taker
        if keep:
            self.taken[ticket] = number
            if limit:
                self.limits[ticket] = limit[0]
            coord.begin(ticket, ttl)
            return self.answer(ticket) or []
        self._remove(number, done=True)
        coord.end(ticket)
        return [value, attempt + 1]

    def move_to_front(self, name: Any, ticket: str) -> bool:
        number = self._number(name)
        if number is None or not (self._end_own_backoff(number, ticket) or number in self.order):
            return False
        if self.order[:1] != [number]:  # it is a heap again once its root is popped
            self.order = [number, *sorted(each for each in self.order if each != number)]
        return True

    def _hand_out(self, coord: Coordinator) -> None:
        while self.takers and self.order:
            ticket = next(iter(self.takers))
            coord.tell(ticket, self._give(ticket, self.takers.pop(ticket), coord))

    # --- finishing jobs -----------------------------------------------------------------------------------------------

    def finish(self, ticket: str, coord: Coordinator) -> bool:
        """Mark the caller's job as done. Return False if the caller no longer holds it."""
        number = self.taken.pop(ticket, None)
        if number is None:
            return False
        self.limits.pop(ticket, None)
        self._remove(number, done=True)
        coord.end(ticket)
        return True

    def _remove(self, number: int, *, done: bool) -> None:
        del self.jobs[number]
        self.failures.pop(number, None)
        name = self.names.pop(number, None)
        if name is not None:
            del self.ids[name]
            if done and isinstance(name, str):
                self._remember(name)

    def _remember(self, name: str) -> None:
        self.past[name] = _now_ms()
        if len(self.past) > REMEMBERED:
            oldest = next(iter(self.past))
            self._retire(oldest, self.past.pop(oldest) or _now_ms())

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        if (number := self.taken.pop(ticket, None)) is not None:
            if not begun:
                value, attempt = self.jobs[number]
                self.jobs[number] = value, attempt - 1
            if error is None or self._set_back(number, ticket, error):
                heappush(self.order, number)
        self.limits.pop(ticket, None)
        self.takers.pop(ticket, None)
        self.putters.pop(ticket, None)
        self.wanted.pop(ticket, None)
        coord.end(ticket)
        self._hand_out(coord)
        self._admit(coord)

    def copy_of(self, ticket: str) -> tuple[Hashable, Job]:
        """Return what `restore` needs for the job that ``ticket`` holds."""
        number = self.taken[ticket]
        return self.names.get(number, number), self.jobs[number]

    def restore(self, copies: Sequence[tuple[Hashable, Job]], coord: Coordinator) -> list[Hashable]:
        """Put finished jobs back at the front, in this order. Return their IDs, which are new if now in use."""
        number, names = min([1, *self.order[:1]]), []
        for name, job in reversed(copies):
            number -= 1
            while number in self.jobs:
                number -= 1
            if self._number(name) is not None:  # an empty queue restarts its numbers
                name = self.last + 1
            if isinstance(name, int):
                self.last = max(self.last, name)
            elif isinstance(name, str):
                self.past.pop(name, None)
                if self.retired is not None:
                    self.retired.discard(_hash_id(name))
            self.jobs[number] = job
            self._name(number, name)
            heappush(self.order, number)
            names.append(name)
        self._hand_out(coord)
        return names[::-1]

    def decline(self, ticket: str, coord: Coordinator) -> None:
        """Requeue a job at the back, so that a worker that cannot handle it gets the next one."""
        if ticket in self.taken:
            self.taken[ticket] = self._last_in_line(self.taken[ticket])
        self.leave(ticket, coord)

    def wake(self, coord: Coordinator) -> None:
        for number in self._rested():
            heappush(self.order, self._last_in_line(number) if number in self.failures else number)
        self._hand_out(coord)

    def _last_in_line(self, number: int) -> int:
        """Renumber a job to put it at the back of the queue. Its ID is unchanged."""
        self.last += 1
        self.jobs[self.last] = self.jobs.pop(number)
        if number in self.failures:
            self.failures[self.last] = self.failures.pop(number)
        self._name(self.last, self.names.pop(number, number))
        return self.last

    # --- user operations ----------------------------------------------------------------------------------------------

    def _number(self, name: Hashable) -> int | None:
        if isinstance(name, int) and name in self.jobs and name not in self.names:
            return name
        return self.ids.get(name)

    def drop(self, name: Hashable, coord: Coordinator) -> bool:
        number = self._number(name)
        if number is None:
            return False
        if number in self.resting or number in self.aside:
            self._clear(number)
        elif number in self.taken.groups:
            [ticket] = self.taken.groups[number]
            del self.taken[ticket]
            self.limits.pop(ticket, None)
            coord.tell(ticket, None)
            coord.end(ticket)
        self._remove(number, done=False)
        if len(self.order) > 2 * self.queued:
            self.order = sorted(each for each in self.order if each in self.jobs)
        self._skip_canceled()
        self._admit(coord)
        return True

    def retry(self, names: Sequence[Hashable], items: str | None, coord: Coordinator) -> int:
        """Requeue delayed or dead-lettered jobs now, or all failed jobs without ``names``. Return how many."""
        asked = dict.fromkeys(map(self._number, names)) if names else self._failed()
        numbers = [each for each in asked if each is not None and (each in self.resting or each in self.aside)]
        for number in numbers:
            self._clear(number)
            heappush(self.order, number)
        self._hand_out(coord)
        return len(numbers)

    def _id_and_value(self, item: int) -> tuple[Any, Any]:
        return self.names.get(item, item), self.jobs[item][0]

    @property
    def is_idle(self) -> bool:
        return not (self.jobs or self.takers or self.putters or self.past or self.retired)

    def waits(self, ticket: str) -> bool:
        return ticket in self.takers or ticket in self.putters

    def answer(self, ticket: str) -> list[Any] | None:
        number = self.taken.get(ticket)
        if number is None:
            return None
        # Clients of the first version send no failure limit and expect two values.
        return [*self.jobs[number], *((self.names.get(number, number),) if ticket in self.limits else ())]

    def summary(self) -> dict[str, Any]:
        unless_none = {"resting": len(self.resting), "failed": len(self.aside)}
        return {
            "size": self.queued,
            "taken": len(self.taken),
            "waiting": len(self.takers) + len(self.putters),
            "workers": [process_of(ticket) for ticket in self.taken],
            **{name: count for name, count in unless_none.items() if count},
        }

    def check(self) -> None:
        super().check()
        assert not self.order or self.order[0] in self.jobs, "5: the first job is not canceled"
        there = [*(each for each in self.order if each in self.jobs), *self.taken.values(), *self.resting, *self.aside]
        assert sorted(there) == sorted(self.jobs), "1: each job is in one place"
        assert not (self.takers and self.order), "3: nobody waits for a job that is there"
        assert not self.putters or not self._has_room(len(next(iter(self.putters.values())))), "3: nor for room"
        assert self.ids == {name: number for number, name in self.names.items()}, "4: one job for each id"
        assert self.names.keys() <= self.jobs.keys(), "4: which is there"
        assert not self.ids.keys() & self.past.keys(), "4: and was not done"
