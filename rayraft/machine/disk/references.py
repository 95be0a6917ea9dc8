"""Find out whether code can still reach a value that a `DiskDict` has handed out."""

from __future__ import annotations

import datetime
import gc
import logging
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from types import BuiltinFunctionType, FunctionType
from typing import Any
from uuid import UUID

log = logging.getLogger("rayraft")
MAX_WATCHED_VALUES = 128
MAX_WATCHED_RECORD_BYTES = 16 << 10
_CONSTANT_TYPES = frozenset(
    {bool, bytes, complex, float, int, str, type(None), BuiltinFunctionType, FunctionType, Decimal, UUID}
    | {datetime.date, datetime.datetime, datetime.time, datetime.timedelta}
)
# The garbage collector sees all parts of these. A NumPy array, in contrast, shares its memory without telling it.
_TRANSPARENT_TYPES = frozenset({object, bytearray, defaultdict, deque, dict, frozenset, list, OrderedDict, set, tuple})


def is_shared(holder: tuple[Any, ...]) -> bool:
    """Return whether anything but ``holder`` may refer to its first item, or to a mutable part of that."""
    parts, expected = _mutable_parts(holder)
    if parts is None:
        return True
    parts.append([])  # nothing else refers to this list, so it shows how many references the counting adds
    counts = [*map(sys.getrefcount, parts)]
    return any(count - counts[-1] > expected[id(part)] for part, count in zip(parts, counts, strict=True))


def _mutable_parts(holder: tuple[Any, ...]) -> tuple[list[Any] | None, Counter[int]]:
    """Return the parts, or None if some may be hidden, and the number of references to each from inside the value."""
    parts: list[Any] = []
    references = Counter[int]()
    level = [holder[0]]
    while level:
        known = len(parts)
        for part in level:
            kind = type(part)
            if kind in _CONSTANT_TYPES or issubclass(kind, (type, Enum)):
                continue
            if kind is tuple and _CONSTANT_TYPES.issuperset(map(type, part)):
                continue
            if not _is_transparent(kind):
                return None, references
            if id(part) not in references:
                parts.append(part)
            references[id(part)] += 1
        level = gc.get_referents(*parts[known:])
    return parts, references


def _is_transparent(kind: type) -> bool:
    """Return whether a type is a standard container, or a Python class that is built only on those."""
    return kind in _TRANSPARENT_TYPES or all(
        base in _TRANSPARENT_TYPES or _is_written_in_python(base) for base in kind.__mro__
    )


def _is_written_in_python(cls: type) -> bool:
    members = vars(cls)
    return "__slots__" in members or "__dict__" in members or cls.__basicsize__ == cls.__mro__[1].__basicsize__


class AliasWatch:
    """Warns when a value is changed through a reference that has outlived its command, as in ``self.last.append(x)``.

    Such a change cannot be stored or refused: only a search of the whole state would find the reference on all nodes
    alike. The watch is local to a node, never affects the state, and covers a bounded number of small values.
    """

    def __init__(self) -> None:
        self._watched: dict[bytes, tuple[Any, bytes]] = {}  # by row: the value, and the record that was stored for it
        self._has_warned = False

    def add(self, row_key: bytes, value: Any, record: bytes) -> None:
        if len(record) > MAX_WATCHED_RECORD_BYTES or self._has_warned:
            return
        if len(self._watched) >= MAX_WATCHED_VALUES:
            shared = [item for item in self._watched.items() if is_shared(item[1])]
            self._watched = dict(shared[: MAX_WATCHED_VALUES // 2])  # the oldest are the likeliest to be in attributes
        self._watched[row_key] = value, record

    def check(self, row_key: bytes, record: bytes, has_changed: Callable[[bytes, Any, bytes], bool]) -> None:
        """Call this when a row is read, which is when a dict would behave differently."""
        value, stored = self._watched.get(row_key, (None, None))
        if stored == record and has_changed(row_key, value, record):
            self._has_warned, self._watched = True, {}
            log.warning(
                "a %s from a DiskDict was changed through a reference that an earlier command kept, for example in an "
                "attribute. That reference is a copy, so the DiskDict does not have the change. Keep the key instead, "
                "and look the value up in each command",
                type(value).__name__,
            )
