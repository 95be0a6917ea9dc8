"""Python's clocks for the methods of a user's class.

A command reads the `EntryClock`. Queries and constructors read this node's estimate of the same clocks, because they
compare their readings with those of commands.
"""

import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, date, datetime, tzinfo
from functools import partial
from numbers import Integral
from typing import Any

from rayraft.machine.ambient.callers import is_in_current_command, is_users_reading
from rayraft.machine.ambient.entry_clock import NS_PER_MS, Reading
from rayraft.machine.ambient.outside import has_helper_threads
from rayraft.machine.api.apply_context import APPLY_CONTEXT, CONSTRUCTOR
from rayraft.machine.api.context import QUERY_TIME, now, wall_time
from rayraft.machine.wire.requests import SLEEP_RULES, SYSTEM_CALL_RULES
from rayraft.util.redirect import Function, builtin_subclass, redirect_builtin, redirect_class_method

NS_PER_SECOND = 1_000_000_000
_DURATION_CLOCKS = ("monotonic", "perf_counter", "process_time", "thread_time")


class _FirstQueryReading(threading.local):
    log_time = 0.0
    local_ns = 0


_first_query_reading = _FirstQueryReading()
_originals: dict[str, Function] = {}  # of the functions in `time`, once they are redirected


def real_perf_counter() -> Callable[[], float]:
    """Return `time.perf_counter` without its redirection, which takes far longer than the reading itself."""
    return _originals.get("perf_counter", time.perf_counter)


def redirect_clocks(undo: ExitStack) -> None:
    def redirect(name: str, replacement: Function) -> None:
        def wrap(original: Function) -> Function:
            _originals[name] = original
            return _in_users_methods(replacement, original)

        redirect_builtin(time, name, wrap, undo)

    def redirect_method(cls: type, name: str, replacement: Function) -> None:
        redirect_class_method(cls, name, lambda owner, real: _in_users_methods(partial(replacement, owner), real), undo)

    redirect("time", lambda original: wall_ns() / NS_PER_SECOND)
    redirect("time_ns", lambda original: wall_ns())
    for name in _DURATION_CLOCKS:
        redirect(name, lambda original: _monotonic_ns() / NS_PER_SECOND)
        redirect(f"{name}_ns", lambda original: _monotonic_ns())
    redirect("clock_gettime", partial(_read_clock, lambda ns: ns / NS_PER_SECOND))
    redirect("clock_gettime_ns", partial(_read_clock, int))
    for name in ("ctime", "gmtime", "localtime"):
        redirect(name, _convert_seconds)
    redirect("asctime", partial(_format_time, 0))
    redirect("strftime", partial(_format_time, 1))
    redirect("sleep", _sleep)
    real_date = builtin_subclass(object, "date")
    real_datetime = builtin_subclass(real_date, "datetime")
    redirect_method(real_date, "today", _today)
    redirect_method(real_datetime, "now", _now)
    redirect_method(real_datetime, "utcnow", _utcnow)


def _in_users_methods(replacement: Function, original: Function) -> Function:
    """Return a function that calls ``replacement(original, ...)`` for the user's methods, and else ``original``."""

    def choose(*args: Any, **kwargs: Any) -> Any:
        is_in_method = QUERY_TIME.clock is not None or CONSTRUCTOR.is_running or is_in_current_command()
        if is_in_method and is_users_reading(sys._getframe(1)):
            return replacement(original, *args, **kwargs)
        return original(*args, **kwargs)

    return choose


# --- the two clocks ---------------------------------------------------------------------------------------------------


def wall_ns() -> int:
    if is_in_current_command():
        return _read_entry_clock().wall
    return round(wall_time() * NS_PER_SECOND)


def _monotonic_ns() -> int:
    if is_in_current_command():
        return _read_entry_clock().monotonic
    if CONSTRUCTOR.is_running:
        return wall_ns()  # log time will start from the wall clock
    return _query_log_time_ns()


def _read_entry_clock() -> Reading:
    context = APPLY_CONTEXT
    assert context.entry_services is not None
    log_time = context.time or 0
    return context.entry_services.clock.read(context.index, log_time, context.wall_time or log_time)


def _query_log_time_ns() -> int:
    """Return `now`, which holds for a whole query, plus the time that has passed since it was first read."""
    log_time, local_ns = now(), time.monotonic_ns()
    first = _first_query_reading
    if first.log_time != log_time:
        first.log_time = log_time
        first.local_ns = local_ns
    rounded_up_ms = round(log_time * 1000) + 1  # a command may have read the clock within this millisecond
    return rounded_up_ms * NS_PER_MS + local_ns - first.local_ns


# --- the functions that read them -------------------------------------------------------------------------------------


def _read_clock(convert: Callable[[int], float], original: Function, clock: int, /) -> Any:
    real = original(clock)  # raises the usual errors
    if is_in_current_command() and APPLY_CONTEXT.entry_predates(SYSTEM_CALL_RULES):
        return real  # a reading would advance the entry's clock
    return convert(wall_ns() if clock == time.CLOCK_REALTIME else _monotonic_ns())


def _convert_seconds(original: Function, seconds: float | None = None, /) -> Any:
    return original(wall_ns() // NS_PER_SECOND if seconds is None else seconds)


def _format_time(position: int, original: Function, *args: Any) -> Any:
    """Supply the optional time tuple, which is the argument at ``position``."""
    if len(args) == position:
        return original(*args, time.localtime(wall_ns() // NS_PER_SECOND))
    return original(*args)


def _sleep(original: Function, seconds: float, /) -> None:
    original(0 if _can_skip_sleep(seconds) else seconds)
    if is_in_current_command():
        assert APPLY_CONTEXT.entry_services is not None
        _read_entry_clock()
        APPLY_CONTEXT.entry_services.clock.skip(float(seconds))


def _can_skip_sleep(seconds: float) -> bool:
    """A replay need not wait, unless the sleep must raise as it did, or may be giving a thread time to finish."""
    is_replay = is_in_current_command() and APPLY_CONTEXT.is_replay and not APPLY_CONTEXT.entry_predates(SLEEP_RULES)
    is_valid = isinstance(seconds, float | Integral) and 0 <= seconds <= threading.TIMEOUT_MAX
    return is_replay and is_valid and not has_helper_threads()


def _today(cls: type[date], original: Function) -> date:
    return cls.fromtimestamp(wall_ns() / NS_PER_SECOND)


def _now(cls: type[datetime], original: Function, tz: tzinfo | None = None) -> datetime:
    return cls.fromtimestamp(wall_ns() / NS_PER_SECOND, tz)


def _utcnow(cls: type[datetime], original: Function) -> datetime:
    return _now(cls, original, UTC).replace(tzinfo=None)
