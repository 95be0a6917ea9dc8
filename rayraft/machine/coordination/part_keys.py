"""The keys by which a ledger compares parts without their classes. Keys are stored, so they must never change."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath
from typing import Any, Final
from uuid import UUID

from rayraft.machine.hashing.digest import digest_of

# A client sends (SEALED_PART, key, sealed part, *former keys) for a part that is not its key.
SEALED_PART: Final = "__rayraft_part__"
_INSTANCE: Final = "__rayraft_instance__"
_OWN_KEY: Final = frozenset(
    {str, int, bytes, float, bool, type(None), complex, range}
    | {date, timedelta, Decimal, Fraction, UUID, PosixPath, PurePosixPath}
)
_BASE_VALUES: Final[dict[Any, Any]] = {str: str.__str__, int: int.__int__, float: float.__float__, bytes: bytes}


def class_name(kind: type) -> tuple[str, str]:
    return kind.__module__.replace("__mp_main__", "__main__"), kind.__qualname__


def part_key(part: Any, name_of: Callable[[type], tuple[str, str]] = class_name) -> Any:
    """Return a value of standard types that identifies a part: the part itself if it has only such types.

    A part that equals a standard value, such as a named tuple, has that value as its key.
    """
    kind: Any = type(part)
    if kind in _OWN_KEY or (kind in (datetime, time) and (part.tzinfo is None or type(part.tzinfo) is timezone)):
        return part
    for container in tuple, frozenset:
        if isinstance(part, container) and kind.__eq__ is container.__eq__:
            keys = [part_key(each, name_of) for each in part]
            is_own_key = kind is container and all(key is each for key, each in zip(keys, part, strict=True))
            return part if is_own_key else container(keys)
    if (standard := _standard_value(part)) is not None and standard == part:
        return standard
    return _INSTANCE, *name_of(kind), _content(part, name_of)


def _standard_value(part: Any) -> Any:
    if type(part).__module__ == "numpy" and getattr(part, "shape", None) == ():
        return value if type(value := part.item()) in _OWN_KEY else None
    if isinstance(part, datetime) and part == part:  # pandas.NaT has no fields
        offset = part.utcoffset()
        return datetime.combine(part.date(), part.time(), None if offset is None else timezone(offset))
    return next((convert(part) for base, convert in _BASE_VALUES.items() if isinstance(part, base)), None)


def _content(part: Any, name_of: Callable[[type], tuple[str, str]]) -> Hashable:
    if isinstance(part, Enum):
        return part.name or digest_of(part.value)  # a combination of flags may have no name
    if is_dataclass(part) and not isinstance(part, type) and part.__dataclass_params__.eq:  # type: ignore[attr-defined]
        return tuple([part_key(getattr(part, field.name), name_of) for field in fields(part) if field.compare])
    compared = dict(getattr(part, "__dict__", ()))
    if hasattr(part, "__del__") or not _equals_copy(part, compared):
        return digest_of(part)
    for name in sorted(compared):
        if _equals_copy(part, fewer := {key: value for key, value in compared.items() if key != name}):
            compared = fewer
    return digest_of(sorted(compared.items()))


def _equals_copy(part: Any, attributes: dict[str, Any]) -> bool:
    """Return whether these attributes are all that the part's ``__eq__`` needs."""
    try:
        copy = object.__new__(type(part))
        vars(copy).update(attributes)
        return bool(copy == part and part == copy and hash(copy) == hash(part))
    except Exception:
        return False


def lacks_value(key: Any) -> bool:
    """Return whether a key only identifies its part, and cannot be given to a worker in its place."""
    return any(map(lacks_value, key)) if type(key) in (tuple, frozenset) else type(key) is str and key == _INSTANCE


def keys_and_value(sent: Any) -> tuple[Sequence[Hashable], Any]:
    """Return a part's current and former keys, and what its worker gets. Earlier clients do not seal their parts."""
    if type(sent) is tuple and len(sent) >= 3 and type(sent[0]) is str and sent[0] == SEALED_PART:
        return (sent[1], *sent[3:]), sent[2]
    return (part_key(sent),), sent
