"""Find out whether code can still reach a value that a `DiskDict` has handed out."""

import array
import datetime
import gc
import io
import logging
import re
import sys
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator
from decimal import Decimal
from enum import Enum, IntEnum
from functools import cache
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any
from uuid import UUID

_CONSTANT_TYPES = frozenset(
    {bool, bytes, complex, float, int, str, type(None), BuiltinFunctionType, FunctionType, Decimal, UUID}
    | {datetime.date, datetime.datetime, datetime.time, datetime.timedelta, datetime.timezone}
    | {range, re.Pattern, weakref.ref}
)
# The garbage collector sees all parts of these, and whatever shares their memory refers to them.
_TRANSPARENT_TYPES = frozenset(
    {object, bytearray, defaultdict, deque, dict, frozenset, list, OrderedDict, set, slice, tuple}
    | {array.array, io.BytesIO, memoryview, *map(type, gc.get_referents(memoryview(b"")))}
)
# Classes of optional packages, by module and name. A NumPy view refers to its base, which `_array_parts` follows.
_ARRAY = "numpy", "ndarray"
_TRANSPARENT_MODULES = "pandas._libs."
_CONSTANT_BASES = frozenset(
    {("numpy", name) for name in ("bool", "bool_", "character", "datetime64", "dtype", "number")}
    | {("pyarrow.lib", name) for name in ("Array", "ChunkedArray", "DataType", "RecordBatch", "Schema", "Table")}
    | {("pandas._libs.missing", "C_NAType"), ("pandas._libs.tslibs.nattype", "_NaT")}
)


class _Kind(Enum):
    CONSTANT, TRANSPARENT, ARRAY, OPAQUE = range(4)


class Sharing(IntEnum):
    """What else refers to a value, from the weakest evidence to the strongest."""

    NONE = 0
    UNKNOWN = 1  # nothing that can be seen, but it has views of its own parts, or an opaque part such as a tensor
    PART = 2
    WHOLE = 3


_KINDS: weakref.WeakKeyDictionary[type, _Kind] = weakref.WeakKeyDictionary()


def sharing(holder: tuple[Any, ...], holders: int = 1) -> Sharing:
    """Return what refers to the first item of ``holder``, other than that many holders."""
    parts, expected, has_opaque_part = _mutable_parts(holder)
    expected[id(holder[0])] += holders - 1
    parts.append([])  # nothing else refers to this list, so it shows how many references the counting adds
    counts = [*map(sys.getrefcount, parts)]
    for part, count in zip(parts, counts, strict=True):
        if count - counts[-1] > expected[id(part)]:
            return Sharing.WHOLE if part is holder[0] else Sharing.PART
    return Sharing.UNKNOWN if has_opaque_part or _has_inner_view(parts, expected) else Sharing.NONE


def _has_inner_view(parts: list[Any], references: dict[int, int]) -> bool:
    """Return whether two parts share memory, which they would no longer do after pickling.

    The views within one pandas object do not count, because they are disjoint columns or a cache.
    """
    repeated = {key for key, count in references.items() if count > 1}
    if not repeated or "numpy" not in sys.modules:
        return False
    ndarray = sys.modules["numpy"].ndarray
    bases = [ndarray.base.__get__(part) for part in parts if issubclass(type(part), ndarray)]
    shared = repeated.intersection(_mutable_parts((bases,))[1])
    for part in parts:
        if shared and str(type(part).__module__).partition(".")[0] == "pandas":
            shared -= {key for key, count in _mutable_parts((part,))[1].items() if count == references[key]}
    return bool(shared)


def _mutable_parts(holder: tuple[Any, ...]) -> tuple[list[Any], defaultdict[int, int], bool]:
    """Return the parts, in the same order the number of inner references to each, and whether any is opaque."""
    parts: list[Any] = []
    references: defaultdict[int, int] = defaultdict(int)
    constants = _constant_types()
    level, has_opaque_part = [holder[0]], False
    while level:
        transparent: list[Any] = []
        in_arrays: list[Any] = []
        for part in level:
            cls = type(part)
            if cls in constants or (cls is tuple and constants.issuperset(map(type, part))):
                continue
            kind = _Kind.TRANSPARENT if cls in _TRANSPARENT_TYPES else _kind_of(cls)
            if kind is _Kind.CONSTANT:
                continue
            key = id(part)  # only once, because each call is an audit event
            if key not in references:
                parts.append(part)
                if kind is _Kind.OPAQUE or (kind is _Kind.ARRAY and part.dtype.hasobject and part.dtype.kind != "O"):
                    has_opaque_part = True
                else:
                    transparent.append(part)
                    in_arrays += _array_parts(part) if kind is _Kind.ARRAY else ()
            references[key] += 1
        level = gc.get_referents(*transparent) + in_arrays
    return parts, references, has_opaque_part


def _array_parts(part: Any) -> list[Any]:
    """Return what a NumPy array refers to without telling the garbage collector. A subclass may override both."""
    ndarray = sys.modules["numpy"].ndarray
    if (base := ndarray.base.__get__(part)) is not None:
        return [base]
    return list(ndarray.flat.__get__(part)) if part.dtype.hasobject else []


@cache
def _constant_types() -> frozenset[type]:
    from zoneinfo import ZoneInfo  # loads Python's build configuration, which most clients do not need

    return _CONSTANT_TYPES | {ZoneInfo}


def _kind_of(cls: type) -> _Kind:
    return _KINDS.get(cls) or _KINDS.setdefault(cls, _classify(cls))


def _classify(cls: type) -> _Kind:
    names = {base: (str(base.__module__), base.__name__) for base in cls.__mro__}
    if issubclass(cls, (type, Enum)) or not _CONSTANT_BASES.isdisjoint(names.values()):
        return _Kind.CONSTANT
    for base, name in names.items():
        is_known = base in _TRANSPARENT_TYPES or name == _ARRAY or name[0].startswith(_TRANSPARENT_MODULES)
        if not (is_known or base in _constant_types() or _is_written_in_python(base)):
            return _Kind.OPAQUE
    return _Kind.ARRAY if _ARRAY in names.values() else _Kind.TRANSPARENT


def _is_written_in_python(cls: type) -> bool:
    members = vars(cls)
    return "__slots__" in members or "__dict__" in members or cls.__basicsize__ == cls.__mro__[1].__basicsize__


def shared_parts(holders: list[Any]) -> set[int]:
    """Return the IDs of the parts of ``holders`` that can also be reached without them."""
    parts, expected, _ = _mutable_parts((holders,))
    exempt = {id(holders), *map(id, holders)}
    parts.append([])  # as in `sharing`
    *counts, added = map(sys.getrefcount, parts)
    referenced = [
        part
        for part, count, (key, inner) in zip(parts[:-1], counts, expected.items(), strict=True)
        if count - added > inner and key not in exempt
    ]
    return set(_mutable_parts((referenced,))[1]) - {id(referenced)} if referenced else set()


def changeable_parts(value: Any) -> set[int]:
    """Return the IDs of the parts through which a value can change."""
    parts, references, _ = _mutable_parts((value,))
    fixed = set()
    for part in parts:
        if type(part) is object or issubclass(type(part), (tuple, frozenset)):
            fixed.add(id(part))
        elif getattr(getattr(type(part), "__dataclass_params__", None), "frozen", False):
            fixed.add(id(part))
            fixed.add(id(getattr(part, "__dict__", None)))
    return references.keys() - fixed


def reachable_parts(root: Any, seen: set[int]) -> Iterator[Any]:
    """Yield the objects that ``root`` leads to, and add their IDs to ``seen``. This does not look inside DiskDicts."""
    constants = _constant_types()
    level = [root]
    while level:
        transparent, in_arrays = list[Any](), list[Any]()
        for part in level:
            cls = type(part)
            if cls in constants or id(part) in seen or issubclass(cls, (ModuleType, logging.Logger)):
                continue
            seen.add(id(part))
            yield part
            kind = _Kind.TRANSPARENT if cls in _TRANSPARENT_TYPES else _kind_of(cls)
            if kind is not _Kind.CONSTANT and kind is not _Kind.OPAQUE and not hasattr(cls, "_is_disk_dict"):
                transparent.append(part)
                in_arrays += _array_parts(part) if kind is _Kind.ARRAY else ()
        level = gc.get_referents(*transparent) + in_arrays
