"""Copy, compare and patch the content of one object, without following its references."""

import asyncio
import inspect
import io
import operator
import sys
import zlib
from collections import deque
from contextlib import suppress
from copy import deepcopy
from types import CellType, GeneratorType
from typing import Any

from rayraft.machine.hashing.digest import digest_of
from rayraft.workflows.values.attributes import attributes_of, has_own_attributes
from rayraft.workflows.values.call_identity import stable_content

type Patch = tuple[Any, str, Any]  # the object, the kind of its content, and the change
# The kinds of content. Histories store these values, and the set is closed.
ITEMS, PAIRS, MEMBERS, ATTRIBUTES, CELL, GENERATOR, OPAQUE = "items", "pairs", "set", "vars", "cell", "gen", "opaque"
EVENT = "event"


def content_kinds(value: Any) -> list[str]:
    """Return the kinds of mutable content that an object has."""
    cls = type(value)
    if cls is list or cls is dict:
        return [ITEMS if cls is list else PAIRS]
    if cls is CellType or cls is GeneratorType:
        return [CELL if cls is CellType else GENERATOR]
    if cls is asyncio.Event:
        return [EVENT]
    kinds = [ATTRIBUTES] if has_own_attributes(cls) else []
    if isinstance(value, (list, deque)):
        return [*kinds, ITEMS]
    if isinstance(value, (dict, set)):
        return [*kinds, PAIRS if isinstance(value, dict) else MEMBERS]
    if _is_array(value):
        return [OPAQUE]
    is_file = isinstance(value, io.IOBase) and not isinstance(value, (io.BytesIO, io.StringIO))
    return kinds or ([] if is_file or isinstance(value, tuple) else [OPAQUE])


def _is_array(value: Any) -> bool:
    return "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray)


def snapshot_content(value: Any, kind: str) -> Any:
    """Return a shallow copy or a hash of an object's content."""
    if kind == ITEMS:
        return [*value]
    if kind == PAIRS:
        return dict(value.items())
    if kind == MEMBERS:
        return {*value}
    if kind == ATTRIBUTES:
        return attributes_of(value)
    if kind == EVENT:
        return value.is_set()
    if kind == GENERATOR:
        return inspect.getgeneratorstate(value)
    try:
        if kind == CELL:
            return {"cell_contents": value.cell_contents}
        if type(value).__name__ == "ndarray" and value.flags.c_contiguous and value.dtype.kind in "biufc":
            return value.shape, zlib.crc32(value.data)
        return digest_of(value, stable_content)
    except Exception:
        return {} if kind == CELL else None


def diff_content(value: Any, kind: str, before: Any, whole: bool) -> Any:
    """Return the change that `apply_patch` needs to turn ``before`` into the current content, or None if equal."""
    if before is None:
        return None
    after = snapshot_content(value, kind)
    if kind == ITEMS:
        if len(before) == len(after) and all(map(operator.is_, before, after)):
            return None
        same = 0 if whole else [*map(operator.is_, before, after), False].index(False)
        return same, after[same:]
    if kind == MEMBERS:
        return None if before == after else (before - after, after if whole else after - before)
    if kind == EVENT:
        return None if after == before else after
    if kind == GENERATOR:
        return after if after != before or after == inspect.GEN_SUSPENDED else None
    if kind == OPAQUE:
        return None if after == before or after is None else _PicklesAsCopy(value)
    if len(before) == len(after) and all(map(operator.is_, (*before, *before.values()), (*after, *after.values()))):
        return None
    removed = [key for key in before if key not in after]
    if kind == PAIRS and [*after][: len(before) - len(removed)] != [key for key in before if key in after]:
        return [*before], after  # the keys were reordered
    return removed, {key: new for key, new in after.items() if whole or key not in before or before[key] is not new}


class _PicklesAsCopy:
    """A wrapper that makes a step's argument pickle by value instead of as a reference into the arguments."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> Any:
        return operator.getitem, ([deepcopy(self._value)], 0)


def is_equal(one: Any, other: Any) -> bool:
    with suppress(Exception):
        return digest_of(one, stable_content) == digest_of(other, stable_content)
    return False


def apply_patch(value: Any, kind: str, change: Any, concurrent: bool) -> None:
    """Apply a step's recorded mutation to an object.

    With ``concurrent``, other tasks may have made the same change and may hold references to its objects.
    """
    if kind == ITEMS:
        same, tail = change
        old = [value.pop() for _ in range(len(value) - same)][::-1]
        kept = [mine if concurrent and is_equal(mine, new) else new for mine, new in zip(old, tail, strict=False)]
        value.extend(kept + tail[len(kept) :])
    elif kind == MEMBERS:
        value.difference_update(change[0])
        value.update(change[1])
    elif kind == EVENT:
        value.set() if change else value.clear()
    elif kind == GENERATOR:
        value.close()
    elif kind == OPAQUE:
        _overwrite_state(value, change)
    else:
        current = snapshot_content(value, kind) if concurrent or change[0] else {}
        for key in change[0]:
            if key in current:
                del current[key]
                value.__delitem__(key) if kind == PAIRS else object.__delattr__(value, key)
        for key, new in change[1].items():
            if not (concurrent and key in current and is_equal(current[key], new)):
                value.__setitem__(key, new) if kind == PAIRS else object.__setattr__(value, key, new)


def _overwrite_state(value: Any, new: Any) -> None:
    """Overwrite the state of a third-party object with the state of another."""
    if (_is_array(value) and value.shape == new.shape) or type(value).__name__ == "Tensor":
        value[...] = new
    elif isinstance(value, bytearray):
        value[:] = new
    elif hasattr(value, "bit_generator"):
        value.bit_generator.state = new.bit_generator.state
    elif hasattr(value, "__setstate__"):
        value.__setstate__(new.__reduce_ex__(2)[2])
    else:
        for name, each in attributes_of(new).items():
            object.__setattr__(value, name, each)
    if type(value).__name__ != "Tensor" and not is_equal(value, new):
        raise ValueError("its state still differs after the update")
