"""`rayraft.Schedule`: starts a workflow on a cron schedule."""

import logging
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final
from zoneinfo import ZoneInfo

from rayraft.client.handle import Handle, other_python_of, supports_query
from rayraft.client.interception import recorded
from rayraft.client.waiting import LazyCall, SyncOrAsync, WaitGenerator, wait
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import BadCall, Unreadable
from rayraft.machine.coordination.cron import Cron, Timetable, tick_name
from rayraft.machine.coordination.pools import CLOSED, ENVIRONMENT_LOST
from rayraft.machine.coordination.runs import ARGUMENTS, CANCELLED, DONE, FAILED
from rayraft.machine.coordination.schedules import CATCH_UP_TICKS, RUN_PREFIX, TICK, Definition
from rayraft.machine.coordination.workflows import Submission
from rayraft.machine.pickling.bytecode import CLOUDPICKLE_MARKER
from rayraft.machine.pickling.portable import load_with_stubs
from rayraft.util.parameters import Duration, normalize_arguments
from rayraft.workflows.cron import compile_cron
from rayraft.workflows.effects.children import perform_recorded_operation
from rayraft.workflows.engine.execution import current_branch
from rayraft.workflows.engine.runtime import backend_for
from rayraft.workflows.flow import Flow, continue_as_new
from rayraft.workflows.outcomes import unpack
from rayraft.workflows.steps import step
from rayraft.workflows.values.classes import Classes, MissingCode
from rayraft.workflows.values.code import Call, PackedCode, pack_code
from rayraft.workflows.waits import receive

log = logging.getLogger("rayraft")
MISSED_TICK_POLICIES: Final = "latest", "skip", "all"
OVERLAP_POLICIES: Final = "allow", "skip"
UTC: Final = ZoneInfo("UTC")


@dataclass(frozen=True)
class Scheduler:
    """A schedule's options, and the workflow that drives one which was stored before coordinators had timers.

    Stored runs refer to this class and its fields by name.
    """

    name: str
    cron: str
    timezone: str
    missed: str
    overlap: str
    timeout: float | timedelta | None  # only earlier versions stored a timedelta
    call: Call
    created: float | None = None  # ticks count from this time; if None, from the first execution

    def compile(self, now: float) -> Cron:
        return compile_cron(self.cron, self.timezone, now)

    def due(self, last: float | None, now: float) -> tuple[list[datetime], float, datetime | None]:
        """Return the ticks to start, the time up to which they cover the schedule, and the next tick."""
        timetable, zone = Timetable([(0, self.compile(now))]), ZoneInfo(self.timezone)
        last = last or self.created or now
        ticks, covered = timetable.due(int(last), int(now), self.missed, CATCH_UP_TICKS)
        settled = covered if len(ticks) == CATCH_UP_TICKS else max(now, last)
        upcoming = timetable.next_tick(int(settled))
        return (
            [datetime.fromtimestamp(tick, zone) for tick in ticks],
            settled,
            None if upcoming is None else datetime.fromtimestamp(upcoming, zone),
        )

    def __call__(self, last: float | None = None, previous: str = "") -> None:
        branch = current_branch()
        assert branch is not None
        group = branch.run.coordinator

        @step
        def plan() -> Any:  # records the options too, so that a replay after an update makes the same calls
            return *self.due(last, backend_for(group).now()), self.overlap

        ticks, settled, upcoming, overlap = plan()
        for tick in ticks:
            if overlap == "skip" and previous and not _is_finished(Flow(group, previous).status()):
                continue
            previous = tick_name(self.name, int(tick.timestamp()))
            function, args, kwargs = self.call
            run = Flow(group, previous, function, tick, *args, **kwargs).options(timeout=self.timeout, detached=True)
            try:
                run.start()
            except BadCall:  # the run may exist with the arguments from before an update
                if run.status()["state"] == "not begun":
                    raise
        with suppress(TimeoutError):
            updated = receive(upcoming)
            if upcoming is None or updated < upcoming.timestamp():  # a new expression applies from its update time
                settled = max(settled, updated)
        continue_as_new(settled, previous)


class _TickPlaceholder:
    """Pickles as a `datetime` whose timestamp is a unique marker, which the coordinator replaces for each tick."""

    def __init__(self, timezone: str) -> None:
        self.marker, self._zone = b"\x41" + secrets.token_bytes(TICK.size - 1), ZoneInfo(timezone)

    def __reduce__(self) -> tuple[Any, ...]:
        return datetime.fromtimestamp, (TICK.unpack(self.marker)[0], self._zone)


def _is_finished(status: dict[str, Any]) -> bool:
    return status["state"] in (DONE, FAILED, CANCELLED, "not begun") and not status.get("cleaning_up")


def _unstarted_ticks(planned: list[int], calls: list[str]) -> list[int]:
    """Return the planned ticks that a `Scheduler` may still start, given the calls that it has completed."""
    if any(call.startswith("receive(") for call in calls):  # it has started or skipped them all
        return []
    started = sum(call.startswith("Flow.start(") for call in calls)
    return planned[started:]


class Schedule:
    """Starts a workflow run exactly once at each tick of a cron expression, even if processes fail.

    ```python
    rayraft.Schedule(coord, "report", "30 3 * * *", report, "sales").start(timezone="Europe/Berlin")
    ```

    Each run is named ``NAME/TICK``, with the tick in UTC, and receives the tick as its first argument.
    """

    def __init__(
        self,
        coordinator: Handle,
        name: str,
        cron: str | None = None,
        function: Callable[..., Any] | None = None,
        /,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """Create a reference to a schedule without contacting the coordinator.

        Args:
            coordinator: The handle of a `rayraft.Coordinator`.
            name: The name of the schedule.
            cron: Minute, hour, day, month and weekday, optionally preceded by seconds. Omit ``cron`` and ``function``
                to refer to an existing schedule.
            function: The workflow. It is called with the tick, a `datetime` in the schedule's time zone.
            args: Additional positional arguments for the function.
            kwargs: Keyword arguments for the function.
        """
        Flow(coordinator, name, function)
        self.name, self._coordinator, self._cron = name, coordinator, cron
        self._call = None if function is None else (function, args, kwargs)
        self._run = Flow(coordinator, RUN_PREFIX + name)

    @normalize_arguments
    def start(
        self,
        *,
        timezone: str = "UTC",
        missed: str = "latest",
        overlap: str = "allow",
        timeout: Duration | None = None,
    ) -> Schedule:
        """Create the schedule, or update its expression, options, code and arguments. Return the schedule.

        This also resumes a schedule whose run was cancelled, with a warning.

        Args:
            timezone: An IANA time zone. Daylight saving time is handled as in Debian's cron.
            missed: What to do with ticks that passed while the cluster was down. ``"latest"`` starts the last one,
                ``"all"`` starts each one, and ``"skip"`` drops those that are more than a minute late.
            overlap: With ``"skip"``, a tick is dropped while the previous run is unfinished.
            timeout: The timeout for each run. See `Flow.options`.
        """
        if self._cron is None or self._call is None:
            raise BadCall("to start a schedule, write rayraft.Schedule(coordinator, name, cron, function).start()")
        for option, value, allowed in (
            ("missed", missed, MISSED_TICK_POLICIES),
            ("overlap", overlap, OVERLAP_POLICIES),
        ):
            if value not in allowed:
                raise BadCall(f"{option} must be one of {', '.join(map(repr, allowed))}, not {value!r}")
        self._run.options(timeout=timeout)
        now = backend_for(self._coordinator).now()
        scheduler = Scheduler(self.name, self._cron, timezone, missed, overlap, timeout, self._call, now)
        if scheduler.compile(now).next_tick(int(now)) is None:
            raise BadCall(f"{self._cron!r} never matches a date: check its day and month")
        status = self._run.status()
        if status.get("paused") not in (None, ENVIRONMENT_LOST):  # then this call moves it
            log.warning(f"the schedule {self.name!r} stays paused until Flow(coordinator, {self._run.name!r}).retry()")
        elif status["state"] == CANCELLED:
            log.warning(
                f"start() resumes the stopped schedule {self.name!r}. To keep it stopped, remove this call and repeat "
                f"Flow(coordinator, {self._run.name!r}).cancel()"
            )
        wait(perform_recorded_operation(self._run, "start", lambda: self._set_timer(scheduler, status)))
        return self

    def _set_timer(self, scheduler: Scheduler, status: dict[str, Any]) -> WaitGenerator[None]:
        """Create or update the schedule in one command."""
        group = check_coordinator(self._coordinator)
        host = backend_for(group)
        code, definition = self._define(scheduler)
        options = pack_code((replace(scheduler, call=(id, (), {})), (), {})).data  # loadable without the user's code
        inherited = () if status.get("schedule") else (yield from self._scheduler_progress(scheduler))
        response = CLOSED
        while response == CLOSED:
            pool = yield SyncOrAsync(lambda: host.ensure_workers(group, code.modules.digest))
            arguments = options, host.now(), pool, [*definition], code.modules.sources, inherited
            response = yield LazyCall(group.set_schedule, self._run.name, *arguments)

    def _define(self, scheduler: Scheduler) -> tuple[PackedCode, Definition]:
        (function, args, kwargs), tick = scheduler.call, _TickPlaceholder(scheduler.timezone)
        run = Flow(self._coordinator, self.name, function, tick, *args, **kwargs).options(timeout=scheduler.timeout)
        branch = current_branch()
        code, _ = run._pack_code(None if branch is None else branch.run, required=True)
        head, tail = code.data.split(tick.marker)
        submission = Submission(timeout=run._timeout, detached=True, modules=code.modules.digest)
        cron = scheduler.compile(backend_for(self._coordinator).now())
        return code, Definition([*cron], head, tail, scheduler.missed, scheduler.overlap, [*submission])

    def _scheduler_progress(self, update: Scheduler) -> WaitGenerator[tuple[Any, ...]]:
        """Return the fields of a `ScheduleState` that continues the run of a `Scheduler`, if there is one.

        That run may start further ticks meanwhile. Their runs then exist, so the coordinator skips them.
        """
        status = yield from self._run._status()
        if status["state"] == "not begun" or status.get("schedule"):
            return ()
        scheduler = yield from self._stored_scheduler(update)
        history = yield from self._run._history()
        last, previous = scheduler.created, ""  # the arguments of `Scheduler.__call__`
        if continued := next((entry for entry in history if entry.key == ARGUMENTS), None):
            (last, previous), _kwargs = unpack(continued.data)
        done = [entry for entry in history if entry.succeeded]
        if plan := next((entry.data for entry in done if entry.call == "plan()"), None):
            ticks, settled, *_ = unpack(plan)
            times = [int(tick.timestamp()) for tick in ticks]
            unstarted = _unstarted_ticks(times, [entry.call for entry in done])
            last = unstarted[0] - 1 if unstarted else settled
            for tick in times:
                name = tick_name(self.name, tick)
                if (yield LazyCall(self._coordinator.runs, name, exact=True)):
                    previous = name
        covered = int(last or status["since"])
        cron = scheduler.compile(backend_for(self._coordinator).now())
        definition, expressions = (), [(covered, [*cron])]
        return definition, expressions, covered, previous

    def _stored_scheduler(self, default: Scheduler) -> WaitGenerator[Scheduler]:
        stored = yield LazyCall(self._coordinator.run, self._run.name, sys.maxsize)
        with suppress(Exception):  # the run is gone, or its code cannot be loaded here
            if isinstance(scheduler := self._load_scheduler(stored[0]), Scheduler):
                return scheduler
        return default

    def _load_scheduler(self, code: bytes) -> Any:
        return (Classes().load_code if other_python_of(self._coordinator) is None else load_with_stubs)(code)[0]

    @property
    def _place(self) -> str:
        return f"schedule/{self.name}"

    @recorded(query=True)
    def next_run(self) -> datetime | None:
        """Return the next tick in UTC, or None if the schedule does not exist, is paused or has no more ticks.

        Raise Unreadable if its runs would fail, because an older Python has stored their code. `start` replaces it.
        """
        if "paused" in self._run.status():
            return None
        if (stored := self._coordinator.run(self._run.name, sys.maxsize)) is None or stored[1] is not None:
            return None
        self._check_code(stored[0])
        now = backend_for(self._coordinator).now()
        tick = self._load_scheduler(stored[0]).compile(now).next_tick(int(now))
        return None if tick is None else datetime.fromtimestamp(tick, UTC)

    def _check_code(self, own_code: bytes) -> None:
        """``own_code`` has the function if a worker drives the schedule."""
        group = self._coordinator
        if other_python_of(group) is not None or not supports_query(group, "tick_code"):
            return
        code = group.tick_code(self._run.name) or own_code
        try:
            if CLOUDPICKLE_MARKER in code:
                Classes().load_stored_call(code, for_workers=True)
        except MissingCode as error:
            raise Unreadable(
                f"every run of the schedule {self.name!r} fails, because {error}. Replace that with "
                "Schedule(coordinator, name, cron, function).start(), which keeps the schedule's progress"
            ) from None
        except Exception:  # the workers may have packages that this process lacks
            return

    def delete(self) -> bool:
        """Delete the schedule without stopping its runs. Return False if it did not exist."""
        self._run.terminate()
        return self._run.forget()
