"""Hash any Python state, independent of object identity, shared references and set order."""

from __future__ import annotations

import hashlib
import sys
from collections import deque
from collections.abc import Callable, Iterable
from types import BuiltinFunctionType, FunctionType
from typing import Any, NamedTuple

import cloudpickle

from rayraft.machine.recursion import with_deep_stack
from rayraft.machine.state import cached_property_names

DIGEST_HOOK = "__rayraft_digest__"  # returns what to hash for an object that maintains its own digest
_DIGEST_SIZE = 16
_TYPES_HASHED_BY_NAME = (type, FunctionType, BuiltinFunctionType)
_STREAMING_THRESHOLD = 10_000  # items or bytes at which a value is hashed in place instead of from pickle's copy
_NO_STATE_OR_ITEMS = b"NoneType:None;" * 3
_bytes_wrapper_headers: dict[int, bytes] = {}  # by class ID, because a metaclass can make a class unhashable


class _StreamedList(NamedTuple):
    """A wrapper that is hashed like a list of ``length`` items, without building the list."""

    length: int
    items: Iterable[Any]


class _RawBytes(NamedTuple):
    """A wrapper that is hashed like the bytes of ``view``, without copying them."""

    view: memoryview


class _AncestorsWithSubstitution(dict[int, int]):
    """A map of the objects being hashed, for cycle detection, plus a callback that substitutes objects."""

    def __init__(self, stand_in: Callable[[Any], Any]) -> None:
        self.substitute_object = stand_in


def digest_of(value: Any, stand_in: Callable[[Any], Any] | None = None) -> bytes:
    """Return 16 bytes that are equal for equal states. Dict order counts, since all replicas insert alike.

    ``stand_in`` is called with every object except plain values, containers, classes and functions, and returns what to
    hash in its place.
    """
    return with_deep_stack(lambda: _digest(value, {} if stand_in is None else _AncestorsWithSubstitution(stand_in)))


def register_bytes_wrapper(cls: type) -> None:
    """Speed up hashing for a class that always reduces to ``cls(self.data)``. Its digests stay the same."""
    _bytes_wrapper_headers[id(cls)] = f"o{cls.__module__}.{cls.__qualname__}:tuple1:".encode()


def _digest(value: Any, ancestors: dict[int, int]) -> bytes:
    hasher = hashlib.blake2b(digest_size=_DIGEST_SIZE)
    _hash_value(hasher, value, ancestors)
    return hasher.digest()


def _hash_value(hasher: Any, value: Any, ancestors: dict[int, int]) -> None:
    """Hash ``value``. ``ancestors`` maps the ID of each enclosing object to its depth, to detect cycles."""
    kind = type(value)
    if kind is bytes:
        hasher.update(b"b%d:" % len(value))
        hasher.update(value)
    elif kind is str:
        data = value.encode("utf-8", "surrogatepass")
        hasher.update(b"s%d:" % len(data))
        hasher.update(data)
    elif kind is int:
        hasher.update(b"i%x;" % value)  # hexadecimal, because Python limits the length of decimal conversions
    elif kind is float or kind is bool or value is None or kind is complex:
        hasher.update(f"{kind.__name__}:{value!r};".encode())
    elif id(value) in ancestors:
        hasher.update(b"cycle%d;" % ancestors[id(value)])
    else:
        ancestors[id(value)] = len(ancestors)
        _hash_compound(hasher, value, ancestors)
        del ancestors[id(value)]


def _hash_compound(hasher: Any, value: Any, ancestors: dict[int, int]) -> None:
    kind = type(value)
    if kind is dict:
        hasher.update(b"d%d:" % len(value))
        for key, item in value.items():
            _hash_value(hasher, key, ancestors)
            _hash_value(hasher, item, ancestors)
    elif kind is list or kind is tuple:
        hasher.update(f"{kind.__name__}{len(value)}:".encode())
        for item in value:
            _hash_value(hasher, item, ancestors)
    elif kind is _StreamedList:
        hasher.update(b"list%d:" % value.length)
        for item in value.items:
            _hash_value(hasher, item, ancestors)
    elif kind is _RawBytes:
        hasher.update(b"b%d:" % value.view.nbytes)
        hasher.update(value.view)
    elif isinstance(value, (set, frozenset)):
        hasher.update(f"u{kind.__module__}.{kind.__qualname__}{len(value)}:".encode())
        _hash_set(hasher, value, ancestors)
        if kind is not set and kind is not frozenset:
            _hash_value(hasher, getattr(value, "__dict__", None), ancestors)
    elif isinstance(value, _TYPES_HASHED_BY_NAME):
        hasher.update(f"f{value.__module__}.{value.__qualname__};".encode())
    elif type(ancestors) is _AncestorsWithSubstitution and (other := ancestors.substitute_object(value)) is not value:
        _hash_value(hasher, other, ancestors)
    else:
        _hash_object(hasher, value, ancestors)


def _hash_set(hasher: Any, items: Iterable[Any], ancestors: dict[int, int]) -> None:
    for item in sorted(_digest(item, ancestors) for item in items):
        hasher.update(item)


def _hash_object(hasher: Any, value: Any, ancestors: dict[int, int]) -> None:
    """Hash any other object by its class and the state that pickle would store."""
    if (header := _bytes_wrapper_headers.get(id(type(value)))) is not None and type(value.data) is bytes:
        hasher.update(b"%bb%d:" % (header, len(value.data)))
        hasher.update(value.data)
        hasher.update(_NO_STATE_OR_ITEMS)
        return
    hasher.update(f"o{type(value).__module__}.{type(value).__qualname__}:".encode())
    if (summarize := getattr(type(value), DIGEST_HOOK, None)) is not None:
        _hash_value(hasher, summarize(value), ancestors)
        return
    try:
        reduced = _reduce_without_copy(value)
    except Exception:
        hasher.update(cloudpickle.dumps(value))
        return
    if isinstance(reduced, str):
        hasher.update(reduced.encode())
        return
    _, args, *rest = reduced
    state, items, pairs = (*rest[:3], None, None, None)[:3]
    kind: type = type(value)
    if type(state) is dict and (caches := cached_property_names(kind)) and not caches.isdisjoint(state):
        # Queries fill caches on only one node.
        state = {name: item for name, item in state.items() if name not in caches}
    for part in (args, state, _as_hashable_list(value, items, 3), _as_hashable_list(value, pairs, 4)):
        _hash_value(hasher, part, ancestors)


def _reduce_without_copy(value: Any) -> Any:
    """Return ``value.__reduce_ex__(2)``, but without copying the data of a large NumPy array."""
    numpy = sys.modules.get("numpy")
    if (
        numpy is None
        or type(value) is not numpy.ndarray
        or value.nbytes < _STREAMING_THRESHOLD
        or value.dtype.kind not in "biufcSU"
    ):
        return value.__reduce_ex__(2)
    if not value.flags.c_contiguous:
        return value.__reduce_ex__(2)
    make, args, (version, _, dtype, fortran, _) = numpy.empty(0, value.dtype).__reduce_ex__(2)
    return make, args, (version, value.shape, dtype, fortran, _RawBytes(memoryview(value.reshape(-1).view("B"))))


def _as_hashable_list(value: Any, items: Iterable[Any] | None, position: int) -> Any:
    """Return a value that is hashed like ``list(items)``.

    ``items`` is the element at ``position`` in the tuple that ``value.__reduce_ex__`` returns.
    """
    if items is None:
        return None
    if isinstance(value, (dict, list, deque)) and len(value) >= _STREAMING_THRESHOLD:
        return _StreamedList(sum(1 for _ in items), value.__reduce_ex__(2)[position])
    return list(items)
