"""Evaluates a compiled cron expression with integer arithmetic, so that every node computes the same ticks.

All times are whole seconds since the epoch. A local time is a Unix timestamp plus the UTC offset.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from calendar import monthrange
from collections.abc import Iterator, Sequence
from datetime import date
from math import inf
from typing import Final, NamedTuple

DAY: Final = 86400
SEARCH_YEARS: Final = 50  # a leap day falls on each weekday at least every 40 years
DOWNTIME: Final = 10  # seconds; a shorter delay is load or an election, and drops no tick
SKIP_AFTER: Final = 60  # seconds of delay at which missed="skip" drops a tick
_EPOCH: Final = date(1970, 1, 1).toordinal()


class Cron(NamedTuple):
    """A cron expression and its time zone as plain data. `rayraft.workflows.cron` compiles it."""

    seconds: Sequence[int]  # sorted, like the next three
    minutes: Sequence[int]
    hours: Sequence[int]
    months: Sequence[int]
    days: Sequence[int]  # by `month_shape`, a mask in which bit N stands for day N
    is_fixed_time: bool  # neither the minute nor the hour is a wildcard
    transitions: Sequence[int]  # when the UTC offset changes
    offsets: Sequence[int]  # the UTC offset before the first transition and after each one

    def next_tick(self, after: int) -> int | None:
        """Return the first tick later than ``after``, or None if there is none.

        A fixed time is due when the local clock first reaches or passes it, so a skipped time runs right after the
        change and a repeated time runs once. Any other expression is due whenever the local clock matches.
        """
        return self._next_fixed_time(after) if self.is_fixed_time else self._next_match(after + 1)

    def _periods(self, since: int) -> Iterator[tuple[int, float, int]]:
        """Yield the start, end and UTC offset of each period with a constant offset, starting at ``since``."""
        for index in range(bisect_right(self.transitions, since), len(self.transitions)):
            yield since, self.transitions[index], self.offsets[index]
            since = self.transitions[index]
        yield since, inf, self.offsets[-1]

    def _next_fixed_time(self, after: int) -> int | None:
        index = bisect_right(self.transitions, after)
        reached = after + self.offsets[index]
        if index:  # the clock may have been set back
            reached = max(reached, self.transitions[index - 1] - 1 + self.offsets[index - 1])
        if (local := self._next_local_time(reached + 1)) is None:
            return None
        return next(max(start, local - offset) for start, end, offset in self._periods(after) if local - offset < end)

    def _next_match(self, since: int) -> int | None:
        for start, end, offset in self._periods(since):
            if (local := self._next_local_time(start + offset)) is None:
                break
            if local - offset < end:
                return local - offset
        return None

    def _next_local_time(self, since: int) -> int | None:
        """Return the first local time from ``since`` on that matches the fields."""
        today, second = divmod(since, DAY)
        for day in self._matching_days(date.fromordinal(_EPOCH + today)):
            if (found := self._next_time_of_day(second if day == today else 0)) is not None:
                return day * DAY + found
        return None

    def _matching_days(self, first: date) -> Iterator[int]:
        for year in range(first.year, first.year + SEARCH_YEARS + 1):
            for month in self.months:
                if (year, month) >= (first.year, first.month) and (mask := self.days[month_shape(year, month)]):
                    before = date(year, month, 1).toordinal() - 1
                    start = max(1, first.toordinal() - before)
                    yield from (before + day - _EPOCH for day in range(start, 32) if mask >> day & 1)

    def _next_time_of_day(self, since: int) -> int | None:
        for hour in self.hours[bisect_left(self.hours, since // 3600) :]:
            for minute in self.minutes[bisect_left(self.minutes, since // 60 - hour * 60) :]:
                start = hour * 3600 + minute * 60
                if (index := bisect_left(self.seconds, since - start)) < len(self.seconds):
                    return start + self.seconds[index]
        return None


def month_shape(year: int, month: int) -> int:
    """Return a number below 28 for a month's length and first weekday, which determine the days that match."""
    weekday, length = monthrange(year, month)
    return (length - 28) * 7 + int(weekday)


class Timetable(list[tuple[int, Cron]]):
    """The successive expressions of a schedule, each with the time after which it applies, oldest first."""

    def next_tick(self, after: int) -> int | None:
        for index, (since, cron) in enumerate(self, 1):
            tick = cron.next_tick(max(after, since))
            if tick is not None and (index == len(self) or tick <= self[index][0]):
                return tick
        return None

    def due(self, after: int, now: int, missed: str, limit: int, held: float = 0.0) -> tuple[list[int], int]:
        """Return up to ``limit`` ticks to start, and the time up to which no other tick is to be started.

        The caller has ``held`` the ticks back for that many seconds, which does not count as downtime.
        """
        tick = self.next_tick(after)
        if tick is not None and missed == "skip" and tick <= now - SKIP_AFTER:
            tick = self.next_tick(after := now - SKIP_AFTER)
        elif tick is not None and missed == "latest" and tick < now - held - DOWNTIME:
            times = range(tick, now + 1)
            tick = times[bisect_left(times, True, key=lambda time: (self.next_tick(time) or inf) > now)]
        ticks: list[int] = []
        while tick is not None and tick <= now and len(ticks) < limit:
            ticks.append(tick)
            tick = self.next_tick(after := tick)
        return ticks, after


def tick_name(schedule: str, tick: int) -> str:
    """Return the name of a tick's run."""
    day, second = divmod(tick, DAY)
    return f"{schedule}/{date.fromordinal(_EPOCH + day)}T{second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}Z"
