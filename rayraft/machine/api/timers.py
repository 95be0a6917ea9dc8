"""Scheduled calls of the object's methods, triggered by log time or by the exit of a process."""

from collections.abc import Collection, Iterator, Mapping
from heapq import heapify, heappop, heappush
from itertools import takewhile
from typing import Any, NamedTuple

from rayraft.machine.calls import PICKLE_PREFIX
from rayraft.machine.disk.rows import RowStore
from rayraft.machine.disk.timer_table import Row, SavedTimers, TimerTable

MAX_TIMER_CALLS_PER_ENTRY = 1_000  # calls per log entry, so that the entry applies quickly


class Timer(NamedTuple):
    due: int  # log time in ms
    method: str
    call: bytes  # from `rayraft.machine.calls.encode_call`, with the arguments as they were when scheduled


class AtEnd(NamedTuple):
    process: str  # the call runs when this process exits (`rayraft.client.process.identity`)
    method: str
    call: bytes


type ScheduledCall = Timer | AtEnd


class WithTimers(NamedTuple):
    """Wraps the state in a snapshot if any call was ever scheduled. ``timers`` holds the pending calls."""

    last: int
    timers: dict[int, ScheduledCall] | SavedTimers
    saved: Any


def _call_of(row: Row) -> ScheduledCall:
    trigger, method, call = row
    return AtEnd(trigger, method, call) if isinstance(trigger, str) else Timer(trigger, method, call)


class _CallsOnDisk(Mapping[int, ScheduledCall]):
    def __init__(self, table: TimerTable) -> None:
        self._table = table

    def __len__(self) -> int:
        return self._table.length

    def __iter__(self) -> Iterator[int]:
        return self._table.numbers()

    def __getitem__(self, number: int) -> ScheduledCall:
        if (row := self._table.get(number)) is None:
            raise KeyError(number)
        return _call_of(row)


class Timers:
    """The pending scheduled calls. They are part of the replicated state.

    1. Timer numbers are never reused.
    2. ``_heap`` contains every timed call in memory, and possibly canceled ones, which make up at most half of it.
    3. ``_numbers_by_process`` maps each process to the numbers of the calls in memory that wait for its exit.
    4. The calls are all in memory or all in ``_table``, where any access may raise RowFault. Snapshots and digests
       differ between the two, so only a command moves the calls.
    """

    __slots__ = (
        "_calls",
        "_heap",
        "_numbers_by_process",
        "_rows",
        "_table",
        "awaited_processes",
        "last_timer_id",
        "pending_calls",
        "process_generation",
    )
    _calls: dict[int, ScheduledCall]
    _table: TimerTable | None
    last_timer_id: int
    pending_calls: Mapping[int, ScheduledCall]
    awaited_processes: Collection[str]  # those whose exit triggers a call

    def __init__(self, rows: RowStore) -> None:
        self._rows = rows
        self._heap: list[tuple[int, int]] = []  # a heap of (due, number)
        self.process_generation = 0  # incremented whenever a call starts to wait for a process; not part of the state
        self.replace(0, {})

    @property
    def is_on_disk(self) -> bool:
        return self._table is not None

    def move_to_disk(self) -> None:
        """Keep the pending calls, and all later ones, in rows."""
        if self._table is None:
            table = TimerTable(self._rows)
            for number, later in self._calls.items():
                table.add(number, *later)
            self.replace(self.last_timer_id, table.saved())

    def add(self, later: ScheduledCall) -> int:
        self.last_timer_id = number = self.last_timer_id + 1
        if type(later) is AtEnd:
            self.process_generation += 1
        if self._table is not None:
            self._table.add(number, *later)
            return number
        self._calls[number] = later
        if isinstance(later, Timer):
            heappush(self._heap, (later.due, number))
        else:
            self._numbers_by_process.setdefault(later.process, {})[number] = None
        return number

    def pop(self, number: int) -> ScheduledCall | None:
        if self._table is not None:
            return None if (row := self._table.pop(number)) is None else _call_of(row)
        call = self._calls.pop(number, None)
        if type(call) is AtEnd:
            calls = self._numbers_by_process[call.process]
            del calls[number]
            if not calls:
                del self._numbers_by_process[call.process]
        if len(self._heap) > 2 * len(self._calls) + 100:
            self._rebuild_heap()
        return call

    def scheduled_methods(self) -> set[str]:
        return {call.method for call in self._calls.values()} if self._table is None else set(self._table.methods)

    def calls_with_pickles(self) -> list[ScheduledCall]:
        """Return the calls whose arguments may contain objects."""
        if self._table is not None and not self._table.pickled_calls:
            return []
        return [later for later in self.pending_calls.values() if PICKLE_PREFIX in later.call]

    @property
    def next_due_time(self) -> int | None:
        if self._table is not None:
            return next(self._table.earliest(1), (None,))[0]
        heap = self._heap
        while heap and heap[0][1] not in self._calls:
            heappop(heap)
        return heap[0][0] if heap else None

    def due_timer_ids(self, time: int) -> list[int]:
        """Return the numbers of up to `MAX_TIMER_CALLS_PER_ENTRY` calls that are due at ``time``, in order."""
        if self._table is not None:
            earliest = self._table.earliest(MAX_TIMER_CALLS_PER_ENTRY)
            return [number for _, number in takewhile(lambda entry: entry[0] <= time, earliest)]
        entries: list[tuple[int, int]] = []
        while len(entries) < MAX_TIMER_CALLS_PER_ENTRY and (due := self.next_due_time) is not None and due <= time:
            entries.append(heappop(self._heap))
        for item in entries:  # they stay pending until their log entry is applied
            heappush(self._heap, item)
        return [number for _, number in entries]

    def timer_ids_for_exited_processes(self, ended: Collection[str]) -> list[int]:
        """Return the numbers of up to `MAX_TIMER_CALLS_PER_ENTRY` calls that wait for one of these processes."""
        numbers: list[int] = []
        for process in ended:
            if self._table is None:
                numbers += self._numbers_by_process.get(process, ())
            else:
                numbers += self._table.waiting_for(process, MAX_TIMER_CALLS_PER_ENTRY)
            if len(numbers) >= MAX_TIMER_CALLS_PER_ENTRY:
                break
        return numbers[:MAX_TIMER_CALLS_PER_ENTRY]

    def saved(self) -> dict[int, ScheduledCall] | SavedTimers:
        """Return everything that is not in rows, for `replace`. It is valid until the next change."""
        return self._calls if self._table is None else self._table.saved()

    def replace(self, last: int, saved: dict[int, ScheduledCall] | SavedTimers) -> None:
        """Continue from the result of `saved`. The rows must be the same as they were then."""
        self.last_timer_id = last
        self._table = table = TimerTable(self._rows, saved) if isinstance(saved, SavedTimers) else None
        self._calls = {} if isinstance(saved, SavedTimers) else dict(saved)
        self._rebuild_heap()
        self._numbers_by_process: dict[str, dict[int, None]] = {}
        self.process_generation += 1
        for number, later in self._calls.items():
            if type(later) is AtEnd:
                self._numbers_by_process.setdefault(later.process, {})[number] = None
        self.pending_calls = self._calls if table is None else _CallsOnDisk(table)
        self.awaited_processes = self._numbers_by_process if table is None else table.processes

    def _rebuild_heap(self) -> None:
        self._heap = [(later.due, number) for number, later in self._calls.items() if type(later) is Timer]
        heapify(self._heap)

    def summary(self) -> list[tuple[int, int | str, str]] | tuple[int, int]:
        """Return the state that is equal on all nodes. Arguments are omitted because their pickles may differ."""
        if self._table is not None:
            return self._table.length, self._table.hash
        return [(number, later[0], later.method) for number, later in sorted(self._calls.items())]

    def check(self) -> None:
        timers = {(later.due, number) for number, later in self._calls.items() if type(later) is Timer}
        assert max(self.pending_calls, default=0) <= self.last_timer_id, "1: numbers are never reused"
        assert timers <= set(self._heap), "2: every timed call is in the heap"
        assert len(self._heap) <= 2 * len(self._calls) + 100, "2: canceled calls are bounded"
        ends = {(later.process, number) for number, later in self._calls.items() if type(later) is AtEnd}
        assert ends == {(process, number) for process, calls in self._numbers_by_process.items() for number in calls}, (
            "3: the process index is accurate"
        )
        assert all(self._numbers_by_process.values()), "3: every indexed process has a call"
        if self._table is not None:
            assert not self._calls, "4: the calls are in one place"
            self._table.check()
