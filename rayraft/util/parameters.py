"""Normalize and validate the arguments of public functions: earlier names of options, and durations.

Arguments are normalized on entry, so the code below the public API sees one name and plain seconds. Logs, workflow
histories, pickles and messages therefore keep the form that earlier versions read.
"""

import functools
import inspect
from annotationlib import Format
from collections.abc import Callable
from datetime import datetime, timedelta
from numbers import Real
from typing import Any, Final, NamedTuple, cast, overload

from rayraft.errors import BadCall, BadConfiguration, RayraftError
from rayraft.formats.api_names import CURRENT_ARGUMENT_NAMES
from rayraft.util.tracebacks import hide_library_frames

Duration = float | timedelta  # a number is in seconds


@overload
def to_seconds(duration: Duration) -> float: ...
@overload
def to_seconds(duration: Duration | None) -> float | None: ...
def to_seconds(duration: Any) -> Any:
    """Convert a `timedelta` to seconds. Any other value is returned unchanged, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


class BadDuration(BadCall, BadConfiguration):
    """An invalid duration. Callers catch it as either base class, since durations are both arguments and settings."""


class DurationRule(NamedTuple):
    """The range of one kind of duration. No rule accepts NaN or a value that is not a number."""

    allowed: str  # completes "... must be"
    accepts: Callable[[Any], bool] = lambda seconds: True

    def check(self, name: str, duration: Any) -> float:
        """Return the duration in seconds, or raise BadDuration. An int stays an int, because histories hash it."""
        seconds: float = to_seconds(duration)
        if not (hasattr(seconds, "__float__") and seconds == seconds and self.accepts(seconds)):
            raise self.error(name, seconds)
        return seconds

    def error(self, name: str, given: object) -> BadDuration:
        return BadDuration(f"{name} must be {self.allowed}, not {given!r:.100}")


def _is_builtin_number(seconds: object) -> bool:
    return isinstance(seconds, int | float) and not isinstance(seconds, bool)


def logged_duration(lowest: float, highest: float = 9e8) -> DurationRule:
    """Return the rule for a duration that is stored in the log, where only an int or a float may go."""
    return DurationRule(
        f"a number of seconds or a timedelta, from {lowest:g} to {highest:g} s",
        lambda seconds: type(seconds) in (int, float) and lowest <= seconds <= highest,
    )


ANY_DURATION: Final = DurationRule("a number of seconds or a timedelta")  # a negative timeout has already expired
NOT_NEGATIVE: Final = DurationRule("0 or more seconds", lambda seconds: seconds >= 0)
POSITIVE: Final = DurationRule(
    "a number of seconds above 0", lambda seconds: isinstance(seconds, Real) and float(seconds) > 0
)
POSITIVE_OR_NEVER: Final = DurationRule("a positive number of seconds, or None for never", lambda seconds: seconds > 0)
WAIT_LIMIT: Final = DurationRule("a number of seconds, or None for no limit", _is_builtin_number)
DELAY: Final = DurationRule(
    "a non-negative number of seconds", lambda seconds: _is_builtin_number(seconds) and 0 <= seconds < 1e9
)
PAUSE: Final = DurationRule(
    "a non-negative duration", lambda seconds: isinstance(seconds, int | float) and 0 <= seconds < 9e8
)
CLOCK_ADVANCE: Final = DurationRule(
    "a non-negative number or a timedelta (the clock cannot go back)",
    lambda seconds: _is_builtin_number(seconds) and seconds >= 0,
)
RUN_TIMEOUT: Final = DurationRule(
    "a positive number of seconds or a timedelta", lambda seconds: type(seconds) in (int, float) and 0 < seconds < 9e8
)
LEASE_TTL: Final = DurationRule(
    "a positive number of seconds, or None for no limit",
    lambda seconds: isinstance(seconds, int | float) and 0 < seconds < 1e9,
)
KEY_TTL: Final = DurationRule(  # the limit is that of `rayraft.after`
    "None, a timedelta or seconds from 0 to under 1,000,000,000",
    lambda seconds: 0 <= seconds < 10**9 and isinstance(seconds, Real),
)
OPTION_VALUE: Final = DurationRule("a number")  # on the command line, in the option's own unit


def fields_to_seconds(settings: Any, *names: str) -> None:
    """Validate these fields of a frozen dataclass and convert them to seconds. Call this from ``__post_init__``."""
    for name in names:
        if (value := getattr(settings, name)) is not None or "None" not in str(
            settings.__dataclass_fields__[name].type
        ):
            object.__setattr__(settings, name, ANY_DURATION.check(name, value))


def _argument_to_seconds(name: str, value: Any) -> Any:
    return value if value is None or isinstance(value, datetime) else ANY_DURATION.check(name, value)


def _merge_spellings(name: str, value: Any, old_name: str, old_value: Any) -> Any:
    """Return the value of an option that was passed by its old name. None counts as omitted."""
    if value is not None and old_value is not None:
        raise BadCall(f"{name} and {old_name} are two names for the same option: pass only {name}")
    return old_value if value is None else value


def normalize_arguments[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate a public function so that it receives each `Duration` in seconds, and each option under one name.

    A parameter that the function declares is also accepted by its old name in `CURRENT_ARGUMENT_NAMES`. Arguments that
    the function does not declare are passed on unchanged. A RayraftError loses rayraft's frames.

    Type checkers still see a `Duration` inside the function. Use `to_seconds` where they require a float.
    """
    # Some annotations name types that exist only for type checkers.
    parameters = inspect.signature(function, annotation_format=Format.STRING).parameters
    names = [*parameters]
    positions = {name: at for at, name in enumerate(names) if parameters[name].kind < inspect.Parameter.VAR_POSITIONAL}
    renamed = [(old_name, name) for old_name, name in CURRENT_ARGUMENT_NAMES.items() if name in parameters]
    durations = [name for name in names if "Duration" in str(parameters[name].annotation)]
    optional = {name for name in durations if "None" in str(parameters[name].annotation)}

    @functools.wraps(function)
    def normalized(*given: Any, **kwargs: Any) -> Any:
        args = [*given]
        for old_name, name in renamed:
            if old_name not in kwargs:
                continue
            old_value = kwargs.pop(old_name)
            if (at := positions.get(name, len(args))) < len(args):
                args[at] = _merge_spellings(name, args[at], old_name, old_value)
            else:
                kwargs[name] = _merge_spellings(name, kwargs.get(name), old_name, old_value)
        seconds = {}
        for name in durations:
            if name in kwargs:
                seconds[name] = kwargs[name] = _argument_to_seconds(name, kwargs[name])
            elif (at := positions.get(name, len(args))) < len(args):
                seconds[name] = args[at] = _argument_to_seconds(name, args[at])
        try:
            return function(*args, **kwargs)
        except RayraftError as error:
            hide_library_frames(error)
            raise
        except TypeError as error:
            # Not checked in advance, because some functions work with None or a Decimal without declaring it.
            invalid = [
                name
                for name, value in seconds.items()
                if not isinstance(value, Real)
                and not (value is None and name in optional)
                and not (isinstance(value, datetime) and "datetime" in str(parameters[name].annotation))
            ]
            if not invalid:
                raise
            raise ANY_DURATION.error(invalid[0], seconds[invalid[0]]) from error

    return cast("Function", normalized)
