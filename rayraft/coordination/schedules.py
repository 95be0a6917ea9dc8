"""`rayraft.Schedule`: starts a workflow on a cron schedule."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice, takewhile
from typing import Any, Final
from zoneinfo import ZoneInfo

from rayraft.client.handle import Handle
from rayraft.coordination.features import require_lifecycle
from rayraft.coordination.flow import Flow, continue_as_new
from rayraft.coordination.pauses import receive
from rayraft.coordination.replay.classes import Classes
from rayraft.coordination.replay.code import Call
from rayraft.coordination.replay.execution import current_branch
from rayraft.coordination.replay.runtime import backend_for
from rayraft.coordination.steps import step
from rayraft.errors import BadCall
from rayraft.machine.coordination.runs import CANCELLED, DONE, FAILED

log = logging.getLogger("rayraft")
RUN_PREFIX: Final = "schedule:"  # name prefix of the run that drives a schedule
MISSED_TICK_POLICIES: Final = "latest", "skip", "all"
OVERLAP_POLICIES: Final = "allow", "skip"
MISSED_TICK_GRACE_SECONDS: Final = 60.0  # a tick more than this late counts as missed
MAX_CATCH_UP_TICKS: Final = 100  # ticks to start before the history is cleared
CRON_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
UTC: Final = ZoneInfo("UTC")


@dataclass(frozen=True)
class Scheduler:
    """The workflow that drives a schedule. Stored runs refer to this class and its fields by name."""

    name: str
    cron: str
    timezone: str
    missed: str
    overlap: str
    timeout: float | timedelta | None
    call: Call

    def ticks(self, start: float, *, reverse: bool = False) -> Iterator[datetime]:
        """Return the ticks after a timestamp, or before it. Raise BadCall if the schedule is invalid."""
        try:
            from cronsim import CronSim, CronSimError
        except ImportError as error:
            raise BadCall(
                "schedules require the cronsim package: install rayraft with the [schedules] extra"
            ) from error
        try:
            zone = ZoneInfo(self.timezone)
        except Exception as error:
            raise BadCall(f'timezone is an IANA name such as "Europe/Berlin", not {self.timezone!r}') from error
        try:
            ticks: Iterator[datetime] = CronSim(
                CRON_MACROS.get(self.cron, self.cron), datetime.fromtimestamp(start, zone), reverse=reverse
            )
        except (CronSimError, AttributeError) as error:
            raise BadCall(
                f"{self.cron!r} is not a cron expression ({error}): write minute, hour, day, month and weekday, as in "
                '"30 3 * * 1-5", with seconds in front if you need them'
            ) from error
        return ticks

    def due(self, last: float | None, now: float) -> tuple[list[datetime], float, datetime | None]:
        """Return the ticks to start, the time up to which they cover the schedule, and the next tick."""
        start = now if last is None else min(last, now)
        if self.missed == "skip":
            start = max(start, now - MISSED_TICK_GRACE_SECONDS)
        if self.missed == "latest":
            past = takewhile(lambda tick: tick.timestamp() > start, self.ticks(int(now) + 1, reverse=True))
            ticks = [*islice(past, 1)]
        else:
            ticks = [*islice(takewhile(lambda tick: tick.timestamp() <= now, self.ticks(start)), MAX_CATCH_UP_TICKS)]
        settled = ticks[-1].timestamp() if len(ticks) == MAX_CATCH_UP_TICKS else max(now, last or now)
        return ticks, settled, next(self.ticks(settled), None)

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
            previous = f"{self.name}/{tick.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
            function, args, kwargs = self.call
            Flow(group, previous, function, tick, *args, **kwargs).options(timeout=self.timeout, detached=True).start()
        with suppress(TimeoutError):
            updated = receive(upcoming)
            if upcoming is None or updated < upcoming.timestamp():  # a new expression applies from its update time
                settled = max(settled, updated)
        continue_as_new(settled, previous)


def _is_finished(status: dict[str, Any]) -> bool:
    return status["state"] in (DONE, FAILED, CANCELLED, "not begun") and not status.get("cleaning_up")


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
        require_lifecycle(coordinator, "schedules")
        self.name, self._coordinator, self._cron = name, coordinator, cron
        self._call = None if function is None else (function, args, kwargs)
        self._run = Flow(coordinator, RUN_PREFIX + name)

    def start(
        self,
        *,
        timezone: str = "UTC",
        missed: str = "latest",
        overlap: str = "allow",
        timeout: float | timedelta | None = None,
    ) -> Schedule:
        """Create the schedule, or update its expression, options, code and arguments. Return the schedule.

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
        scheduler = Scheduler(self.name, self._cron, timezone, missed, overlap, timeout, self._call)
        if next(scheduler.ticks(backend_for(self._coordinator).now()), None) is None:
            raise BadCall(f"{self._cron!r} never matches a date: check its day and month")
        status = self._run.status()
        if "paused" in status:
            log.warning(f"the schedule {self.name!r} stays paused until Flow(coordinator, {self._run.name!r}).retry()")
        if (state := status["state"]) == CANCELLED:
            self.delete()
        run = Flow(self._coordinator, self._run.name, scheduler).start()
        if state not in (CANCELLED, "not begun"):
            while not run._has_stored_code():  # a run keeps its code while a worker executes it
                time.sleep(0.1)
                run = Flow(self._coordinator, self._run.name, scheduler).start()
            run.send(backend_for(self._coordinator).now())
        return self

    def next_run(self) -> datetime | None:
        """Return the next tick in UTC, or None if the schedule does not exist, is paused or has no more ticks."""
        if "paused" in self._run.status():
            return None
        if (stored := self._coordinator.run(self._run.name, sys.maxsize)) is None or stored[1] is not None:
            return None
        tick = next(Classes().load_code(stored[0])[0].ticks(backend_for(self._coordinator).now()), None)
        return tick.astimezone(UTC) if tick is not None else None

    def delete(self) -> bool:
        """Delete the schedule without stopping its runs. Return False if it did not exist."""
        self._run.terminate()
        return self._run.forget()
