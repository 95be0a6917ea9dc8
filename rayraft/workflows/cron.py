"""Compiles a cron expression and a time zone into plain data, so that the nodes need neither cronsim nor tzdata."""

from bisect import bisect_left
from calendar import monthrange
from datetime import date, datetime, timedelta
from functools import lru_cache
from typing import Any, Final
from zoneinfo import ZoneInfo

from rayraft.errors import BadCall
from rayraft.machine.coordination.cron import DAY, Cron, month_shape

CRON_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
YEAR: Final = 365 * DAY
PAST_YEARS, FUTURE_YEARS = 2, 50  # the range of the table of UTC offsets; outside it, the nearest offset applies
PROBE_SECONDS: Final = 3 * DAY  # no zone changes its offset twice within this time
_MONTH_OF_SHAPE: Final = {month_shape(year, month): (year, month) for year in range(2000, 2028) for month in (1, 2, 4)}


def compile_cron(expression: str, timezone: str, now: float) -> Cron:
    """Compile an expression for the decades around the timestamp ``now``. Raise BadCall if it is invalid."""
    try:
        zone = ZoneInfo(timezone)
    except Exception as error:
        raise BadCall(f'timezone is an IANA name such as "Europe/Berlin", not {timezone!r}') from error
    fields = _parse(expression)
    minute, hour = fields.parts[-5:-3]
    return Cron(
        sorted(fields.seconds),
        sorted(fields.minutes),
        sorted(fields.hours),
        sorted(fields.months),
        [_day_mask(fields, *month) for _, month in sorted(_MONTH_OF_SHAPE.items())],
        not minute.startswith("*") and not hour.startswith("*"),
        *_offset_table(zone, int(now // YEAR)),
    )


def _parse(expression: str) -> Any:
    try:
        from cronsim import CronSim, CronSimError
    except ImportError as error:
        raise BadCall("schedules require the cronsim package: install rayraft with the [schedules] extra") from error
    try:
        return CronSim(CRON_MACROS.get(expression, expression), datetime.min)
    except (CronSimError, AttributeError, TypeError) as error:
        raise BadCall(
            f"{expression!r} is not a cron expression ({error}): write minute, hour, day, month and weekday, as in "
            '"30 3 * * 1-5", with seconds in front if you need them'
        ) from error


def _day_mask(fields: Any, year: int, month: int) -> int:
    days = range(1, monthrange(year, month)[1] + 1)
    return sum(1 << day for day in days if fields.match_day(date(year, month, day)))


@lru_cache(maxsize=32)
def _offset_table(zone: ZoneInfo, year: int) -> tuple[list[int], list[int]]:
    """Return a zone's transitions and offsets. ``year`` counts from the epoch."""

    def offset_at(timestamp: int) -> int:
        return (datetime.fromtimestamp(timestamp, zone).utcoffset() or timedelta()) // timedelta(seconds=1)

    probes = range((year - PAST_YEARS) * YEAR, (year + 1 + FUTURE_YEARS) * YEAR, PROBE_SECONDS)
    transitions, offsets = list[int](), [offset_at(probes[0])]
    for probe in probes:
        if (offset := offset_at(probe)) != offsets[-1]:
            span = range(probe - PROBE_SECONDS, probe + 1)
            transitions.append(span[bisect_left(span, True, key=lambda second: offset_at(second) != offsets[-1])])
            offsets.append(offset)
    return transitions, offsets
