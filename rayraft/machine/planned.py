"""Check the calls that `check_determinism` gets, so that one with a mistake in it does not pass for a good result."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable
from types import FunctionType
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.calls import Call


def planned_calls(cls: type, methods: Collection[str], calls: Iterable[Any]) -> list[Call]:
    """Return each of ``calls`` with its arguments. Raise BadCall, which shows how to write the call."""
    if isinstance(calls, str) or not isinstance(calls, Iterable):
        raise BadCall(f"calls must be a list such as [{_written('method', ('argument',))}], not {calls!r}")
    return [_planned(cls, methods, f"call {number}", call) for number, call in enumerate(calls, 1)]


def _planned(cls: type, methods: Collection[str], which: str, call: Any) -> Call:
    name, *rest = call if isinstance(call, (tuple, list)) and call else (call,)
    if callable(name) and (known := getattr(name, "__name__", None)) in methods:
        raise BadCall(f"{which} must name its method with a string: {known!r}, not {name!r}")
    if not isinstance(name, str) or name not in methods:
        raise BadCall(f"{which}: {cls.__name__} has no command or query {name!r}: use {', '.join(methods)}")
    keywords = rest.pop() if len(rest) > 1 and isinstance(rest[-1], dict) else {}
    if len(rest) != 1 or not isinstance(rest[0], (tuple, list)):
        only_names = len(rest) == 1 and isinstance(rest[0], dict) and not keywords
        meant = _written(name, (), rest[0]) if only_names else _written(name, tuple(rest), keywords)
        raise BadCall(f"{which}, {call!r}, must have its arguments in a tuple. Write {meant}")
    args = tuple(rest[0])
    owner = (None,) if isinstance(inspect.getattr_static(cls, name), FunctionType) else ()
    signature = inspect.signature(getattr(cls, name), follow_wrapped=False)
    try:
        signature.bind(*owner, *args, **keywords)
    except TypeError as error:  # it would not even begin, so nothing would be checked
        raise BadCall(f"{which}, {_written(name, args, keywords)}, does not fit {name}{signature}: {error}") from None
    return Call(name, args, keywords)


def _written(name: str, args: tuple[Any, ...], kwargs: dict[str, Any] | None = None) -> str:
    return f'("{name}", {args!r}, {kwargs!r})' if kwargs else f'("{name}", {args!r})'
