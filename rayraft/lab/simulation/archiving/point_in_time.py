"""The "point in time" invariant: compare a restore with what the leaders' clocks showed in true time."""

import random
from functools import partial
from itertools import groupby, pairwise
from math import inf
from typing import TYPE_CHECKING

from rayraft.archive.records import RecordHeader, RecordKind
from rayraft.archive.restoring import RestorePoint, closing_entry, point_at, restore_to_disk
from rayraft.archive.timeline import TOLERANCE_SECONDS, reading_of
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.lab.simulation.archiving.clocks import LeaderClocks
from rayraft.lab.simulation.archiving.damage import needed_objects
from rayraft.lab.simulation.archiving.invariants import OUTAGE, POINT_IN_TIME, PREFIX, RETENTION
from rayraft.lab.simulation.images import WALL_CLOCK_START, History
from rayraft.raft.types import Configuration, EntryKind
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore

if TYPE_CHECKING:
    from rayraft.lab.simulation.archiving.invariants import ArchiveInvariants

ROUNDING_SECONDS = 0.01


def _changes(history: History) -> list[int]:
    """Return the indexes of the entries that change the object."""
    states = [(state.data, state.version, state.last_token) for state in history.states]
    return [index for index, (before, after) in enumerate(pairwise(states), 1) if before != after]


def _term_of_clock(header: RecordHeader) -> int:
    return header.clock.term if header.clock else 0


class PointInTimeRestores:
    """Restores to random times. Each method raises InvariantViolated on failure."""

    def __init__(self, rules: ArchiveInvariants, clocks: LeaderClocks, rng: random.Random) -> None:
        self._rules, self._clocks, self._rng = rules, clocks, rng
        self._fail, self._counts = rules.fail, rules.store.trace.event_counts

    def try_one(self) -> None:
        rules = self._rules
        if rules.damage.is_mounted and (point := self.check(time := self._draw_time())) and self._rng.random() < 0.2:
            delay = self._rng.uniform(0.0, rules.head.retention)
            rules.store.scheduler.after(delay, partial(self._finish_late, rules.head, time, point))

    def _finish_late(self, head: RecordHeader, time: float, point: RestorePoint) -> None:
        """Continue a restore that was paused after it read ``head``, or after it chose ``point``."""
        rules, configuration = self._rules, Configuration((1,))
        if rules.damage.lost:
            return
        try:
            if self._rng.random() < 0.5 and (late := point_at(rules.chain, head, time)).last_index != point.last_index:
                message = f"a restore that races with cleanup ends at entry {late.last_index}, not {point.last_index}"
                raise self._fail(RETENTION, message)
            disk = MemoryLogStore(configuration), MemorySnapshotStore()
            restore_to_disk(rules.chain, point, closing_entry(point, None), configuration, *disk)
        except WrongArchive:
            self._counts["archive: restores overtaken by cleanup"] += 1
        except DamagedArchive as error:
            raise self._fail(RETENTION, f"a restore that races with cleanup reports damage: {error}") from error

    def _draw_time(self) -> float:
        """Return a time at which a recent command was proposed, one within the records, or one near their end."""
        rules, rng, dice = self._rules, self._rng, self._rng.random()
        retained = rules.retained_headers()
        if dice < 0.4 and (times := rules.writer_history.times[retained[0].last_index + 1 :]):
            return rng.choice(times).wall_time + rng.uniform(-0.05, 0.05)
        if dice < 0.8:
            return rng.choice(retained).time + rng.uniform(-0.5, 0.5)
        if dice < 0.9:
            return rng.uniform(retained[0].time - 0.1, rules.head.time)
        return WALL_CLOCK_START + rules.store.scheduler.now + rng.uniform(-2.0, 2.0)

    def check(self, time: float) -> RestorePoint | None:
        """Check the restore to ``time`` and return its point, or None if the archive rightly refuses it."""
        rules, head = self._rules, self._rules.head
        try:
            point = point_at(rules.chain, head, time)
        except (WrongArchive, DamagedArchive) as error:
            if isinstance(error, DamagedArchive) and not rules.damage.lost and head.base is not None:
                raise self._fail(PREFIX, str(error)) from error
            if self._must_be_restorable(time):
                name = RETENTION if rules.damage.lost else PREFIX
                raise self._fail(name, f"{time} is intact and outside all gaps, but is refused: {error}") from error
            self._counts["archive: point-in-time refusals"] += 1
            return None
        if not rules.check_point(point, may_be_damaged=bool(rules.damage.lost)):
            return None
        if time > head.time and not head.lease and point.last_index == head.last_index:
            return point  # nothing has happened since the shutdown
        self._check_reached(time, point)
        self._check_unambiguous(time, point)
        self._counts["archive: point-in-time restores"] += 1
        return point

    def _check_reached(self, time: float, point: RestorePoint) -> None:
        """A state lasts at most from the proposal of its last command until the next one is applied."""
        history = self._rules.writer_history
        changes = _changes(history)
        first = max((index for index in changes if index <= point.last_index), default=0)
        following = next((index for index in changes if index > point.last_index), None)
        start, end = history.times[first].proposed, inf if following is None else history.times[following].applied
        # The writer sees a jump only at its next reading, and takes the drift of its monotonic clock for one.
        max_drift = max(self._clocks.max_rate - 1, 1 - self._clocks.min_rate)
        drift = max_drift * (min(end, self._rules.store.scheduler.now) - max(start, 0.0))
        slack = TOLERANCE_SECONDS + ROUNDING_SECONDS + drift
        offsets = [WALL_CLOCK_START + skew for skew in self._clocks.skews(start, end)]
        readings = [(start + offset, end + offset) for offset in offsets]
        if len({entry.term for entry in history.entries[max(0, first - 1) : following]}) > 1 or not first:
            # A jump forward between two terms cannot be told from downtime.
            readings = [(min(low for low, _ in readings), max(high for _, high in readings))]
        if not any(low - slack <= time <= high + slack for low, high in readings):
            is_in_gap = any(low < time < high for low, high in self._rules.head.gaps)
            message = (
                f"the restore to {time} ends at entry {point.last_index}, the state from {start:.2f} to {end:.2f} s"
            )
            raise self._fail(OUTAGE if is_in_gap else POINT_IN_TIME, message)

    def _check_unambiguous(self, time: float, point: RestorePoint) -> None:
        """Check that no run of commands from one term and clock passes ``time`` with another state."""
        rules, history = self._rules, self._rules.archived
        if rules.head.gaps or rules.damage.lost:
            return
        restorable = [header for header in rules.retained_headers() if header.base is not None]
        changes = [index for index in _changes(history) if index > restorable[0].last_index]
        for (skew, _), run in groupby(
            changes, lambda index: (history.times[index].skew, history.entries[index - 1].term)
        ):
            indexes = list(run)
            first, last = indexes[0], indexes[-1]
            low, high = WALL_CLOCK_START + history.times[first].applied + skew, history.times[last].wall_time
            if low + TOLERANCE_SECONDS < time < high - TOLERANCE_SECONDS and not first <= point.last_index <= last:
                message = (
                    f"the restore to {time} ends at entry {point.last_index}, but entries {first} to {last} span it"
                )
                raise self._fail(POINT_IN_TIME, message)

    def _must_be_restorable(self, time: float) -> bool:
        rules = self._rules
        if any(low <= time <= high for low, high in rules.head.gaps) or rules.damage.was_rolled_back:
            return False
        if any(step.after <= time <= step.before for step in rules.head.clock_steps):
            return False  # the writer knows the moment of a jump only roughly
        return self._clocks.showed_once(time, TOLERANCE_SECONDS) and any(
            before.time <= time <= after.time and self._covers_the_time_between(before, after)
            for before, after in pairwise(rules.retained_headers())
        )

    def _covers_the_time_between(self, before: RecordHeader, after: RecordHeader) -> bool:
        is_continuous = after.kind is RecordKind.SEGMENT or after.last_index == before.last_index
        if self._rules.head.clock_steps and _term_of_clock(before) != _term_of_clock(after):
            return False  # it may be a jump rather than downtime
        if any(step.number == after.number for step in after.clock_steps):
            return False
        entries = self._rules.writer_history.entries[before.last_index : after.last_index]
        if any(entry.kind is EntryKind.COMMAND and reading_of(entry) is None for entry in entries):
            return False  # a command from before the archive was attached has no Unix time
        is_intact = needed_objects([before, after]) <= self._rules.store.bucket.objects.keys()
        return before.base is not None and after.number == before.number + 1 and is_continuous and is_intact
