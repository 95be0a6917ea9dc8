"""Normalize the arguments of public functions: options with two names, and durations given as a `timedelta`.

Arguments are normalized on entry, so the code below the public API sees one name and plain seconds. Logs, workflow
histories, pickles and messages therefore keep the form that earlier versions read.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from datetime import datetime, timedelta
from numbers import Real
from typing import Any, Final, TypeAlias, TypeVar, cast, overload

from rayraft.errors import BadCall

Duration: TypeAlias = float | timedelta  # a number is in seconds
Function = TypeVar("Function", bound=Callable[..., Any])

SYNONYMS: Final = (
    ("timeout", "timeout_s"),
    ("start_timeout", "start_timeout_s"),
    ("ignore_unreachable", "without_absent"),
    ("allow_acknowledged", "although_answered"),
    ("chunked", "in_parts"),
)


@overload
def to_seconds(duration: Duration) -> float: ...
@overload
def to_seconds(duration: Duration | None) -> float | None: ...
def to_seconds(duration: Any) -> Any:
    """Convert a `timedelta` to seconds. Any other value is returned unchanged, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def fields_to_seconds(settings: object, *names: str) -> None:
    """Convert these fields of a frozen dataclass to seconds. Call this from ``__post_init__``."""
    for name in names:
        object.__setattr__(settings, name, to_seconds(getattr(settings, name)))


def merge_synonyms(name: str, value: Any, synonym: str, other: Any) -> Any:
    """Return the value of an option that has two names. None counts as omitted. Raise BadCall if both are given."""
    if value is not None and other is not None:
        raise BadCall(f"{name} and {synonym} are two names for the same option: pass only one of them")
    return other if value is None else value


def normalize_arguments(function: Function) -> Function:
    """Decorate a public function so that it receives each `Duration` in seconds, and each option under one name.

    The function declares both names of a pair in `SYNONYMS`, so that type checkers and `help` know them. The one that
    it declares first receives the value. The other must be keyword-only, and always keeps its default. Arguments that
    the function does not declare are passed on unchanged.

    Type checkers still see a `Duration` inside the function. Use `to_seconds` where they require a float.
    """
    parameters = inspect.signature(function).parameters
    names = [*parameters]
    positions = {name: at for at, name in enumerate(names) if parameters[name].kind < inspect.Parameter.VAR_POSITIONAL}
    pairs = [sorted(pair, key=names.index) for pair in SYNONYMS if parameters.keys() >= {*pair}]
    # Annotations are strings here, and some of them name types that exist only for type checkers.
    durations = [name for name in names if "Duration" in str(parameters[name].annotation)]
    optional = {name for name in durations if "None" in str(parameters[name].annotation)}

    @functools.wraps(function)
    def normalized(*given: Any, **kwargs: Any) -> Any:
        args = [*given]
        for name, synonym in pairs:
            if synonym not in kwargs:
                continue
            if (at := positions.get(name, len(args))) < len(args):
                args[at] = merge_synonyms(name, args[at], synonym, kwargs.pop(synonym))
            else:
                kwargs[name] = merge_synonyms(name, kwargs.get(name), synonym, kwargs.pop(synonym))
        seconds = {}
        for name in durations:
            if name in kwargs:
                seconds[name] = kwargs[name] = to_seconds(kwargs[name])
            elif (at := positions.get(name, len(args))) < len(args):
                seconds[name] = args[at] = to_seconds(args[at])
        try:
            return function(*args, **kwargs)
        except TypeError as error:
            # Not checked in advance, because functions that validate a duration raise their own error types.
            invalid = [
                name
                for name, value in seconds.items()
                if not isinstance(value, Real | datetime) and not (value is None and name in optional)
            ]
            if not invalid or isinstance(error, BadCall):
                raise
            raise BadCall(f"{invalid[0]} must be seconds or a timedelta, not {seconds[invalid[0]]!r:.100}") from error

    return cast("Function", normalized)
