"""The ``at`` of a point-in-time restore.

Strings have their own grammar, because `datetime.fromisoformat` differs between Python versions, and reads the offset
after a date, or the last digits of a long number, as a time of day.
"""

import re
import time
from datetime import date, datetime, timedelta, timezone
from numbers import Real

from rayraft.archive.restoring import format_time
from rayraft.errors import BadConfiguration

MAX_CLOCK_SKEW_SECONDS = 60.0  # a restore time further in the future is a mistake, probably of the time zone
_SUBSECOND_UNITS = {"milliseconds": 10**3, "microseconds": 10**6, "nanoseconds": 10**9}
_PLAUSIBLE_SECONDS = 1e8, 1e10  # from 1973 to 2286
_UNIX_TIME = re.compile(r"\d{9,}(\.\d+)?", re.ASCII)  # eight digits are a date
_ISO_TIME = re.compile(
    r"""
    (?P<year>\d{4}) (?P<dash>-?)
    (?: (?P<month>\d\d) (?P=dash) (?P<day>\d\d) | W (?P<week>\d\d) (?: (?P=dash) (?P<weekday>\d) )? )
    (?! -\d\d:\d\d $ )  # either a time of day or an offset
    (?:
        (?: \s+ | [^\d+Z] ) (?P<hour>\d\d)
        (?: (?P<colon>:?) (?P<minute>\d\d) (?: (?P=colon) (?P<second>\d\d) (?: [.,:] (?P<fraction>\d+) )? )? )?
    )?
    \s* (?P<zone> Z | UTC | (?P<sign>[+-]) (?P<offset> \d\d (?: :?[0-5]\d (?: :?[0-5]\d (?:\.\d+)? )? )? ) )?
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)


def parse_restore_time(at: object) -> float:
    """Return the Unix time for the ``at`` of a restore. A time without a zone is local. Raises BadConfiguration."""
    try:
        seconds = _unix_time(at)
        shown = format_time(seconds)
    except BadConfiguration:
        raise
    except ValueError, TypeError, OverflowError, OSError:
        raise BadConfiguration(
            'the restore time must be a datetime, a Unix time in seconds, or a string such as "2026-12-24 09:00" '
            f'(local time), "2026-12-24 09:00:30 UTC" or "2026-12-24 10:00+01:00", not {at!r}'
        ) from None
    if seconds > time.time() + MAX_CLOCK_SKEW_SECONDS:
        raise BadConfiguration(
            f"the restore time {at!r} is {shown}, which is in the future. Check its time zone, or omit it to restore "
            "the latest state"
        )
    return seconds


def _unix_time(at: object) -> float:
    if isinstance(at, str):
        text = at.strip()
        return _check_unit(at, float(text)) if _UNIX_TIME.fullmatch(text) else _instant(at, _parse_iso_time(text))
    if isinstance(at, datetime):  # a plain copy, because a pandas Timestamp without a zone counts as UTC
        return _instant(at, datetime.combine(at.date(), at.timetz()).replace(fold=at.fold))
    if isinstance(at, Real) and not isinstance(at, bool):
        return _check_unit(at, float(at))
    raise TypeError(at)


def _check_unit(at: object, number: float) -> float:
    low, high = _PLAUSIBLE_SECONDS
    for unit, per_second in _SUBSECOND_UNITS.items():
        if low <= number / per_second < high:
            raise BadConfiguration(
                f"the restore time {at!r} looks like a Unix time in {unit} ({format_time(number / per_second)}), but "
                f"it must be in seconds. Pass {number / per_second:.3f}"
            )
    return number


def _parse_iso_time(text: str) -> datetime:
    """Raises ValueError."""
    if (match := _ISO_TIME.fullmatch(text)) is None:
        raise ValueError(text)
    year, hour, minute, second = (int(match[name] or 0) for name in ("year", "hour", "minute", "second"))
    microsecond = int((match["fraction"] or "")[:6].ljust(6, "0"))
    if match["week"]:
        day = date.fromisocalendar(year, int(match["week"]), int(match["weekday"] or 1))
    else:
        day = date(year, int(match["month"]), int(match["day"]))
    if (hour, minute, second, microsecond) == (24, 0, 0, 0):
        day, hour = day + timedelta(days=1), 0
    digits = (match["offset"] or "").replace(":", "").ljust(6, "0")
    offset = timedelta(hours=int(digits[:2]), minutes=int(digits[2:4]), seconds=float(digits[4:]))
    zone = timezone(-offset if match["sign"] == "-" else offset) if match["zone"] else None
    return datetime(day.year, day.month, day.day, hour, minute, second, microsecond, zone)


def _instant(at: object, moment: datetime) -> float:
    """Return the Unix time of ``moment``, unless a change of the clocks has skipped it or made it ambiguous."""
    first, second = (moment.replace(fold=fold).timestamp() for fold in (0, 1))
    if first > second:
        problem = "does not exist, because the clocks were set forward over it"
    elif first < second and moment.tzinfo is None and not moment.fold:
        problem = "is ambiguous, because the clocks were set back and it occurred twice"
    else:
        return moment.timestamp()
    earlier, later = map(format_time, sorted((first, second)))
    raise BadConfiguration(f'the restore time {at!r} {problem}. Pass "{earlier}" or "{later}"')
