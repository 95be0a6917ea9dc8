"""Find changes in place to the rows that a command may read but not write.

Such a row is in the shard that owns it, so a change that goes unnoticed still ends up in the right place. The search is
therefore limited, to keep reading a large row cheap.
"""

import math
import sys
from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cache
from itertools import chain
from operator import is_
from types import ModuleType
from typing import Any, Final

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.sharding.isolation.interception import SCALAR_TYPES
from rayraft.machine.wire.requests import FOREIGN_ROW_LIMIT_RULES

MAX_ITEMS: Final = 5_000  # per row; of the containers beyond that, only the length is compared
MAX_ARRAY_BYTES: Final = 256 << 10
CONTAINERS: Final = dict, list, tuple, deque, set
# The objects of these packages, such as loggers, threads and handles, are not data, and other threads may use them.
_INFRASTRUCTURE: Final = sys.stdlib_module_names - {"collections", "types", "queue"} | {"ray", "rayraft"}

type Row = tuple[str, Any]  # an attribute and a key


def is_same(old: Any, new: Any) -> bool:
    """Compare scalars by value, because whether two equal ones are one object differs between nodes."""
    return old is new or (type(old) in SCALAR_TYPES and type(old) is type(new) and repr(old) == repr(new))


def is_equal(old: Any, new: Any) -> bool:
    """Return whether a value has kept its content, since a command may rebuild a container from copies."""
    return is_same(old, new) or content_digest(old) == content_digest(new)


class _Image:
    """What one object holds, without the content of the objects in it. No method of a subclass runs."""

    __slots__ = ("fields", "items", "size", "value")

    def __init__(self, value: Any, max_items: float) -> None:
        cls: type = type(value)
        kind, has_fields = layout(cls)
        self.value = value
        self.fields = attributes_of(value) if has_fields else {}
        self.size = kind.__len__(value) if kind in CONTAINERS else 0
        self.items = items_of(value, kind) if kind is not None and self.size <= max_items else None

    def parts(self) -> list[Any]:
        return [part for part in chain(self.fields.values(), self.items or ()) if type(part) not in SCALAR_TYPES]

    def has_changed(self) -> bool:
        """A new attribute does not count, because a read can fill a cached property."""
        now = _Image(self.value, 0 if self.items is None else self.size)
        if now.size != self.size:
            return True
        if not all(name in now.fields and is_same(old, now.fields[name]) for name, old in self.fields.items()):
            return True
        if self.items is None or now.items is None:
            return False
        if isinstance(self.value, set):
            return set(self.items) != set(now.items)
        return not (all(map(is_, self.items, now.items)) or all(map(is_same, self.items, now.items)))


class ForeignRows:
    """The foreign rows that one command has got hold of, as they were at that moment."""

    def __init__(self, stops: Iterable[Any], own_values: list[Any]) -> None:
        """No search goes beyond ``stops``. The command may change what ``own_values`` lead to, even through a row."""
        self._stops = {*map(id, stops)}
        self._seen = set(self._stops)
        self._own_values = own_values
        self._images: list[tuple[Row, _Image]] = []

    def add(self, row: Row, value: Any) -> None:
        max_items = math.inf if APPLY_CONTEXT.entry_predates(FOREIGN_ROW_LIMIT_RULES) else MAX_ITEMS
        for image in _walk([value], self._seen, max_items):
            self._images.append((row, image))

    def first_changed(self) -> Row | None:
        own_ids: set[int] = set()
        own_images = _walk(self._own_values, set(self._stops), math.inf)  # advanced only as far as needed
        for row, image in self._images:
            if not image.has_changed():
                continue
            while id(image.value) not in own_ids:
                if (own := next(own_images, None)) is None:
                    return row
                own_ids.add(id(own.value))
        return None


def _walk(roots: list[Any], seen: set[int], max_items: float) -> Iterator[_Image]:
    """Yield the images of the objects that ``roots`` lead to, nearest first."""
    pending = list(roots)
    for value in pending:
        if id(value) in seen:
            continue
        seen.add(id(value))
        image = _Image(value, max_items)
        yield image
        if image.items is not None:
            max_items -= image.size
        if max_items >= 0:
            max_items -= len(image.fields)
            pending += image.parts()


@cache
def layout(cls: type) -> tuple[Any, bool]:
    """Return the container or array that a class derives from, if any, and whether its attributes are data."""
    arrays = getattr(sys.modules.get("numpy"), "ndarray", None), getattr(sys.modules.get("torch"), "Tensor", None)
    kinds = *CONTAINERS, bytearray, array, *filter(None, arrays)
    kind = next((kind for kind in kinds if issubclass(cls, kind)), None)
    module = str(cls.__module__)
    is_infrastructure = module.partition(".")[0] in _INFRASTRUCTURE and not module.startswith(
        "rayraft.machine.keyvalue"
    )
    return kind, not (is_infrastructure or issubclass(cls, (type, Enum, ModuleType)))


def items_of(value: Any, kind: Any) -> list[Any] | None:
    """Return the items of a container, or the content of an array as one item unless it is too large."""
    if kind is dict:
        return [*dict.keys(value), *dict.values(value)]
    if kind in CONTAINERS:
        return [*kind.__iter__(value)]
    if kind in (bytearray, array):
        return [bytes(value)] if memoryview(value).nbytes <= MAX_ARRAY_BYTES else None
    if math.prod(value.shape) * value.dtype.itemsize > MAX_ARRAY_BYTES:
        return None
    if kind.__name__ == "Tensor":
        return [repr(value.detach().to_dense().tolist())]
    return [value.tobytes()]
