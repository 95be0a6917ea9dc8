"""Date an archive's entries by the leaders' wall clocks, which may jump.

The writer compares the wall clock with log time, and lists each jump in the records' headers. The jumps split the
archive into periods, and only within a period do times increase.
"""

from itertools import pairwise
from math import inf
from typing import Any, NamedTuple

import msgspec

from rayraft.archive.records import MAX_CLOCK_STEPS, ClockReading, ClockStep, RecordHeader
from rayraft.raft.types import Entry, EntryKind

TOLERANCE_SECONDS = 0.5  # smaller jumps, and smaller differences between leaders, are ignored


class BatchTimes(msgspec.Struct, array_like=True):
    """A `CommandBatch` whose requests are not decoded."""

    time: int
    requests: msgspec.Raw
    founded: int = 0
    opened: bool = False
    limits_iteration: bool = False
    wall_time: int = 0
    rules: int = 0
    execution: msgspec.Raw = msgspec.Raw()
    reload_triggers: msgspec.Raw = msgspec.Raw()
    seed: msgspec.Raw = msgspec.Raw()
    hashes_linearly: bool = False


_decode_times = msgspec.msgpack.Decoder(BatchTimes).decode


def reading_of(entry: Entry) -> ClockReading | None:
    """Return the clocks at which a command was proposed, or None for an entry that carries no Unix time."""
    if entry.kind is not EntryKind.COMMAND or not (batch := _decode_times(entry.data)).wall_time:
        return None
    return ClockReading(entry.term, batch.time / 1000, batch.wall_time / 1000)


def log_time_of(command: Entry) -> float:
    return _decode_times(command.data).time / 1000


class UndatedEntry(Exception):
    """A command was proposed at an unknown moment between the two times in ``args``."""


class Timeline:
    """The time of the record after ``head``, as the readings of the leaders' clocks arrive in log order."""

    def __init__(self, head: RecordHeader) -> None:
        self._head, self._steps = head, list[ClockStep]()
        self.reading = head.clock or ClockReading(0, 0.0, head.time)
        self.time = head.time

    def advance(self, reading: ClockReading, last_index: int) -> None:
        """Apply a reading that was taken after the entry at ``last_index`` was proposed."""
        last = self.reading
        if reading[:2] <= last[:2]:  # a command that was still uncommitted at the last reading
            if self.time < reading.time <= self.time + TOLERANCE_SECONDS:  # the two clocks are rounded separately
                self.time = reading.time
            return
        if reading.term == last.term:
            passed = reading.log_time - last.log_time
            has_jumped = abs(reading.time - last.time - passed) > TOLERANCE_SECONDS
        else:  # any time may pass between two terms
            passed, has_jumped = 0.0, reading.time < last.time - TOLERANCE_SECONDS
        if has_jumped:  # at an unknown moment between the readings, so both periods include that interval
            before = max(self.time, last.time + passed)
            self._steps.append(ClockStep(self._head.number + 1, last_index, before, reading.time - passed))
        self.reading, self.time = reading, reading.time if has_jumped else max(self.time, reading.time)

    def changes(self) -> dict[str, Any]:
        """Return the fields of the record's header."""
        head = self._head
        steps = [step for step in head.clock_steps if step.number > head.oldest] + self._steps
        dated_from = steps[-MAX_CLOCK_STEPS - 1].number if len(steps) > MAX_CLOCK_STEPS else head.dated_from
        kept = tuple(steps[-MAX_CLOCK_STEPS:])
        return {"time": self.time, "clock": self.reading, "clock_steps": kept, "dated_from": dated_from}


class ClockPeriod(NamedTuple):
    """A part of the archive in which the wall clock does not jump."""

    start: float
    end: float
    records: range  # those whose ``time`` is in this period
    indexes: range  # of the entries that were proposed in it
    earlier_steps: tuple[ClockStep, ...]
    later_steps: tuple[ClockStep, ...]

    def skips(self, last: ClockReading, following: ClockReading | None) -> bool:
        """Return whether what looks like downtime between two readings is a difference between two leaders' clocks.

        It is if the clock had come back from within that interval, or later went back into it.
        """
        if following is None or following.term == last.term:
            return False
        visited = [step.before for step in self.earlier_steps if step.after < step.before]
        visited += [step.after for step in self.later_steps if step.after < step.before]
        return any(last.time < time < following.time for time in visited)


def first_dated_record(head: RecordHeader) -> int:
    return max(head.oldest, head.dated_from)


def clock_periods(head: RecordHeader) -> list[ClockPeriod]:
    """Return the periods in the order of the log. After a clean shutdown, the last one has no end."""
    first = first_dated_record(head)
    steps = tuple(step for step in head.clock_steps if step.number > first)
    opening = ClockStep(first, 0, -inf, -inf)
    closing = ClockStep(head.number + 1, head.last_index, head.time if head.lease or head.is_retired else inf, inf)
    return [
        ClockPeriod(
            start.after,
            end.before,
            range(start.number, end.number),
            range(start.last_index + 1, end.last_index + 1),
            steps[:position],
            steps[position:],
        )
        for position, (start, end) in enumerate(pairwise((opening, *steps, closing)))
    ]


def last_index_at(
    time: float, period: ClockPeriod, before: RecordHeader, header: RecordHeader, entries: list[Entry]
) -> int | None:
    """Return the last index up to ``time`` in the record after ``before``, or None if the period skips that time.

    Raises UndatedEntry.
    """
    timeline = Timeline(before)
    for entry in entries:
        previous, reading = timeline.reading, reading_of(entry)
        if reading is not None:
            timeline.advance(reading, entry.index - 1)
        if entry.kind is not EntryKind.COMMAND or entry.index < period.indexes.start:
            continue
        earliest, latest = (timeline.time,) * 2 if reading is not None else _bounds(entry, previous, before, header)
        if earliest + TOLERANCE_SECONDS < latest and earliest <= time < latest:
            raise UndatedEntry(earliest, latest)
        if latest > time or entry.index >= period.indexes.stop:
            return None if period.skips(previous, reading) else entry.index - 1
    return None if period.skips(timeline.reading, header.clock) else header.last_index


def last_index_proposed_by(time: float, period: ClockPeriod, entries: list[Entry]) -> int:
    """Return the index before the first command that is not known to be from ``period`` and up to ``time``."""
    for entry in entries:
        reading = reading_of(entry)
        is_early = reading is not None and reading.time <= time and entry.index in period.indexes
        if entry.kind is EntryKind.COMMAND and not is_early:
            return entry.index - 1
    return entries[-1].index


def _bounds(entry: Entry, last: ClockReading, before: RecordHeader, header: RecordHeader) -> tuple[float, float]:
    """Return the earliest and latest Unix time of a command that has only log time, which pauses between terms."""
    term, offset = (last.term, last.time - last.log_time) if last.term else (before.last_term, before.clock_offset)
    earliest, latest = log_time_of(entry) + offset, log_time_of(entry) + header.clock_offset
    return latest if entry.term == header.term else earliest, earliest if entry.term == term != header.term else latest
