"""Schedules: suspended runs whose wake-up timer creates the run of each tick, without involving a worker."""

from __future__ import annotations

import struct
from collections.abc import Hashable, Sequence
from heapq import heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple

from rayraft.machine.api.context import now
from rayraft.machine.coordination.cron import DOWNTIME, Cron, Timetable, tick_name
from rayraft.machine.coordination.flows import DRIFT, FAR
from rayraft.machine.coordination.runs import ARGUMENTS, CANCELLED, Run, SentMessage
from rayraft.machine.coordination.workflows import Submission, Workflows

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

RUN_PREFIX: Final = "schedule:"  # the name prefix of a schedule's own run
TICK: Final = struct.Struct(">d")  # a timestamp, as pickle writes a float
CATCH_UP_TICKS: Final = 100  # runs per command, shared among the schedules; each may create at least one
CATCH_UP_PAUSE: Final = 0.02  # seconds between those commands
HOLD, MAX_HOLD = 0.25, 30.0  # seconds; see `Schedules._hold`
MAX_SKEW: Final = 60  # seconds by which a client's clock may be ahead of the workers'


class Definition(NamedTuple):
    """What a client sends to create or update a schedule."""

    cron: Sequence[Any]  # the fields of a `Cron`
    head: bytes  # the code of a tick's run is ``head``, the packed `TICK` and ``tail``
    tail: bytes
    missed: str
    overlap: str
    submission: Sequence[Any]  # the fields of the `Submission` of a tick's run

    def code_for(self, tick: int) -> bytes:
        return self.head + TICK.pack(tick) + self.tail


class ScheduleState(Struct):
    """One schedule. Like a `PrimitiveState`, it is stored by field position."""

    definition: Sequence[Any] = ()  # the fields of a `Definition`
    expressions: list[tuple[int, Sequence[Any]]] = []  # a `Timetable` in built-in types
    covered: int = 0  # every tick up to this time has been started or dropped
    previous: str = ""  # the run of the last tick that was started
    held_since: float | None = None  # the log time since which its due ticks have waited for a worker's clock

    @property
    def held(self) -> float:
        return 0.0 if self.held_since is None else min(MAX_HOLD, now() - self.held_since)

    @property
    def timetable(self) -> Timetable:
        return Timetable((since, Cron(*cron)) for since, cron in self.expressions)


class Schedules(Workflows, kw_only=True):
    """Extends `Workflows` with schedules.

    A schedule's own run gives it a name, a state and a worker pool. Any client can move ``ahead``, and a tick cannot be
    taken back, so schedules follow only the clocks of the cluster's own processes.

    1. A schedule's run is suspended or canceled. No worker ever gets it.
    2. ``covered`` never decreases, so no tick is due twice.
    3. The expressions of a schedule are ordered by time.
    """

    schedules: dict[str, ScheduleState] = {}
    clock_offset: float = 0.0  # the workers' wall-clock time minus log time
    reported_offset: float = 0.0  # the same, according to the last report alone
    has_new_expressions: bool = False  # whether the next report must revisit all schedules, as after the first
    # These belong to `Workflows`, but a new field must come last.
    mailboxes: dict[str, list[bytes]] = {}
    mailbox_senders: dict[str, list[SentMessage]] = {}
    outgoing: dict[Hashable, tuple[str, bytes]] = {}

    def __post_init__(self) -> None:
        super().__post_init__()
        self._dated: list[tuple[int, str]] = []  # a max-heap by the time of the last expression, with stale entries

    def _index_dates(self) -> None:
        self._dated = sorted((-schedule.expressions[-1][0], name) for name, schedule in self.schedules.items())

    def _index_date(self, name: str) -> None:
        heappush(self._dated, (-self.schedules[name].expressions[-1][0], name))
        if len(self._dated) > 2 * len(self.schedules):
            self._index_dates()

    # --- definition ---------------------------------------------------------------------------------------------------

    def set_schedule(
        self,
        name: str,
        code: bytes,
        clock: float,
        pool: str,
        definition: Definition,
        sources: bytes,
        inherited: Sequence[Any],
        coord: Coordinator,
    ) -> None:
        """Create or update a schedule. A new expression applies from ``clock``, and the old one up to that time.

        If a worker has been driving the schedule, ``inherited`` holds the fields of the equivalent `ScheduleState`.
        """
        old = self.runs.get(name)
        schedule = self.schedules.get(name) or ScheduleState(*inherited)
        is_over = old is None or bool(old.cancel) or self.is_in(name, [CANCELLED])
        since = int(max(clock, self.clock_offset + now()) if self.schedules else clock)
        expressions = [(since, definition.cron)] if is_over else _with_expression(schedule, since, definition.cron)
        schedule = ScheduleState(
            tuple(definition), expressions, schedule.covered, schedule.previous, schedule.held_since
        )
        schedule.timetable.next_tick(schedule.covered)  # invalid data raises before anything changes
        submission = Submission(*definition.submission)._replace(sources=sources)
        pause = old.doing[:1] if old is not None and not is_over and name in self.resting else []
        if not self.schedules:
            self.clock_offset = self.reported_offset = clock - now()
        if old is not None:
            self.drop(name, coord)
            self.forget(name, None, coord)
        self._take_mailbox(name)  # only a worker-driven schedule had messages, which announced updates
        self.runs[name] = Run(code=code, kept=True, since=now(), doing=pause)
        self.has_new_expressions |= not self.schedules
        self.schedules[name] = schedule
        self._index_date(name)
        self._assign(name, pool)
        self._add_modules(name, submission)
        if pause:
            self._suspend(name, None, False)
        else:
            self._wait_for_next_tick(name)

    def plan(self, name: str, code: bytes, keep: bool, delay: float, coord: Coordinator, *options: Any) -> bool:
        """Hand a schedule back to the workers if a client of an earlier version replaces its code."""
        if name not in self.schedules or code in (b"", self.runs[name].code):
            return super().plan(name, code, keep, delay, coord, *options)
        schedule, run, clock = self.schedules.pop(name), self.runs[name], self.clock_offset + now()
        tick = schedule.timetable.next_tick(schedule.covered)
        covered = max(schedule.covered, clock if tick is None else min(clock, tick - 1))
        run.code = code
        run.keep_steps({ARGUMENTS: ("continue_as_new()", b"", True, _pickled_call(covered, schedule.previous), now())})
        super().plan(name, code, keep, delay, coord, *options)
        if not run.doing:  # it is not paused
            self._wake_now(name, coord)
        return True

    def send(self, name: str, message: bytes, coord: Coordinator) -> bool:
        """Deliver a message. Nothing reads those of a schedule, so they are refused."""
        return name not in self.schedules and super().send(name, message, coord)

    def forget(self, name: str, steps: int | None, coord: Coordinator) -> bool:
        is_forgotten = super().forget(name, steps, coord)
        if name not in self.runs:
            self.schedules.pop(name, None)
        return is_forgotten

    def _retry_one(self, name: str, coord: Coordinator, *, told: bool) -> None:
        """Resume a stopped schedule from now on, as `set_schedule` does."""
        if (schedule := self.schedules.get(name)) is not None:
            since = int(max(self.ahead, self.clock_offset) + now())
            schedule.expressions = [(since, schedule.expressions[-1][1])]
            self._index_date(name)
        super()._retry_one(name, coord, told=told)

    def _outlives_retention(self, name: str) -> bool:
        return name in self.schedules or super()._outlives_retention(name)

    def status(self, name: str) -> dict[str, Any]:
        status = super().status(name)
        return status | {"schedule": True} if name in self.schedules else status

    # --- ticks --------------------------------------------------------------------------------------------------------

    def _offer(self, name: str, coord: Coordinator) -> None:
        """Hand a run to a worker, or start the due ticks of a schedule."""
        if (schedule := self.schedules.get(name)) is None:
            super()._offer(name, coord)
            return
        definition, limit = Definition(*schedule.definition), max(1, CATCH_UP_TICKS // len(self.schedules))
        self.runs[name].doing, clock = [], int(self.clock_offset + now())  # a cancellation leaves the mark of a pause
        if definition.missed != "all" and self._hold(name, schedule):
            return
        ticks, schedule.covered = schedule.timetable.due(
            schedule.covered, clock, definition.missed, limit, schedule.held
        )
        while schedule.expressions[1:] and schedule.expressions[1][0] <= schedule.covered:
            del schedule.expressions[0]
        self._wait_for_next_tick(name)
        if (self.runs[name].until or inf) > clock:
            schedule.held_since = None
        for tick in ticks:
            previous = self.runs.get(schedule.previous)
            if definition.overlap == "allow" or previous is None or previous.outcome is not None:
                schedule.previous = self._start_tick(name, tick, definition, coord)

    def _hold(self, name: str, schedule: ScheduleState) -> bool:
        """Delay a schedule while a client's clock suggests downtime that no worker has confirmed or refuted yet."""
        if self.ahead - self.clock_offset <= DOWNTIME or schedule.held >= MAX_HOLD:
            return False
        schedule.held_since = schedule.held_since or now()
        self._rest(name, HOLD)
        return True

    def _start_tick(self, name: str, tick: int, definition: Definition, coord: Coordinator) -> str:
        """Create a tick's run unless it exists, and return its name."""
        run = tick_name(name.removeprefix(RUN_PREFIX), tick)
        if run not in self.runs:
            code = definition.code_for(tick)
            self.submit(run, code, True, 0.0, self.pool_of(name), Submission(*definition.submission), coord)
            if name in self.displaced:
                self.displaced[run] = self.displaced[name]
        return run

    def _wait_for_next_tick(self, name: str) -> None:
        schedule, run = self.schedules[name], self.runs[name]
        tick = schedule.timetable.next_tick(schedule.covered)
        run.since, run.until = now(), None if tick is None else float(tick)
        self._rest(name, FAR if tick is None else min(FAR, max(CATCH_UP_PAUSE, tick - self.clock_offset - now())))

    def _wakeup_time(self, name: str) -> float | None:
        return None if name in self.schedules else super()._wakeup_time(name)

    def report_clock(self, clock: float) -> None:
        """Record the wall-clock time of a worker, the dispatcher or the program that has restarted the group.

        A report can be delayed but never early, so it takes two in a row to set the clock back.
        """
        offset, self.reported_offset = max(self.reported_offset, clock - now()), clock - now()
        names = self._correct_future_expressions(int(offset + now()))
        if abs(offset - self.clock_offset) > DRIFT or self.has_new_expressions:
            self.clock_offset, self.has_new_expressions, names = offset, False, [*self.schedules]
        for name in names:
            if name in self.resting and not self.runs[name].doing:
                self._wait_for_next_tick(name)

    def _correct_future_expressions(self, present: int) -> list[str]:
        """Move the expressions that a fast clock has dated back to the present. Return their schedules."""
        names = []
        while self._dated and -self._dated[0][0] > present + MAX_SKEW:
            _, name = heappop(self._dated)
            if (schedule := self.schedules.get(name)) and schedule.expressions[-1][0] > present + MAX_SKEW:
                schedule.expressions = [(min(since, present), cron) for since, cron in schedule.expressions]
                self._index_date(name)
                names.append(name)
        return sorted(names)  # stale entries must not affect the order

    # --- storage ------------------------------------------------------------------------------------------------------

    def dump(self) -> tuple[Any, ...]:
        schedules = {name: astuple(schedule) for name, schedule in self.schedules.items()}
        return tuple(schedules if value is self.schedules else value for value in super().dump())

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Any:
        made: Any = super().load(values)
        made.schedules = {name: ScheduleState(*schedule) for name, schedule in made.schedules.items()}
        made._index_dates()
        return made

    def check(self) -> None:
        super().check()
        for name, schedule in self.schedules.items():
            assert name in self.resting or self.runs[name].outcome is not None, "1: no worker gets a schedule"
            until = self.runs[name].until
            assert until is None or until > schedule.covered, "2: the next tick is not covered yet"
            times = [since for since, _ in schedule.expressions]
            assert times == sorted(times), "3: expressions are ordered"


def _with_expression(schedule: ScheduleState, since: int, cron: Sequence[Any]) -> list[tuple[int, Sequence[Any]]]:
    """Return the expressions after an update. The earlier ones are kept only if they have a tick up to ``since``."""
    since = max([since, *(time for time, _ in schedule.expressions)])
    tick = schedule.timetable.next_tick(schedule.covered)
    if tick is None or tick > since:
        return [(since, cron)]
    return schedule.expressions if schedule.expressions[-1][1] == cron else [*schedule.expressions, (since, cron)]


def _pickled_call(last: float, previous: str) -> bytes:
    """Return the pickle of ``((last, previous), {})``. It is assembled here so that all Python versions agree."""
    text = previous.encode(errors="surrogatepass")
    return b"\x80\x02G" + TICK.pack(last) + b"X" + struct.pack("<I", len(text)) + text + b"\x86}\x86."
