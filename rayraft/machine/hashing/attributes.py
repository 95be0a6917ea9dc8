"""Hash the small attributes of an object quickly enough to do so between two commands."""

import math
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.hashing.images import ImageFinder
from rayraft.machine.hashing.linear import in_name_order, linear_digest
from rayraft.machine.hashing.tags import TaggedContent
from rayraft.machine.pickling.state import (
    added_attributes,
    has_custom_state,
    object_state,
    saves_added_attributes,
    state_attributes,
)

MAX_VALUES, MAX_BYTES = 20_000, 4 << 20  # of any one part
MAX_CPU_SECONDS = 0.05  # for all attributes
MAX_ATTRIBUTES = 256  # a state with more is hashed as a whole
MAX_FAILURES = 2  # per attribute; the first may be due to a garbage collection
WHOLE_STATE = ""  # the only attribute of a state that is not a dict
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_ARRAY_PACKAGES = ("numpy", "pandas", "scipy", "torch")


class OverLimit(BaseException):
    """Ends the hashing of an attribute."""


class AttributeHasher:
    """Hashes one object repeatedly, and gives up on attributes that are too large, too slow or unpicklable."""

    def __init__(self, hash_value: Callable[..., bytes] = linear_digest) -> None:
        self._hash_value = hash_value
        self._failures = Counter[str]()

    def digests(self, obj: Any, tag: str) -> dict[str, bytes | None] | None:
        """Return each attribute's digest, or None in its place. Return None if the attributes are unknown."""
        deadline = time.thread_time() + MAX_CPU_SECONDS
        try:
            _check_size(obj)
            return {name: self._digest(name, value, tag, deadline) for name, value in _named_parts(obj).items()}
        except BaseException:  # the user's hooks may raise anything
            return None

    def _digest(self, name: str, value: Any, tag: str, deadline: float) -> bytes | None:
        if self._failures[name] < MAX_FAILURES and time.thread_time() < deadline:
            with suppress(Exception, OverLimit):
                content = TaggedContent(tag)
                return self._hash_value(value, content.images, content.without_rows, partial(_check_limits, deadline))
            self._failures[name] += 1
        return None


def _named_parts(obj: Any) -> dict[str, Any]:
    """Split an object's state into the parts to hash, by attribute. What cannot be split is named `WHOLE_STATE`."""
    cls: type = type(obj)
    hook = getattr(cls, DIGEST_HOOK, None)
    state = hook(obj) if hook else _state_of(obj)
    state = ImageFinder().comparable_state(obj, in_name_order(state, obj))
    if hook is None and saves_added_attributes(cls):
        return {WHOLE_STATE: state, **added_attributes(obj)}
    if type(state) is not dict and (hook or has_custom_state(cls)):  # the user has chosen its form
        return {WHOLE_STATE: state}
    parts = state_attributes(state)
    if parts is None or len(parts) > MAX_ATTRIBUTES or not all(type(name) is str for name in parts):
        return {WHOLE_STATE: state}
    return parts


def _state_of(obj: Any) -> Any:
    """Return `object_state`, and put back what ``__getstate__`` has dropped from ``__dict__`` instead of a copy."""
    attributes = getattr(obj, "__dict__", {})
    before, state = attributes.copy(), object_state(obj)
    if state is attributes and has_custom_state(type(obj)):
        state = attributes.copy()
        attributes.clear()
        attributes.update(before | {name: value for name, value in state.items() if value is not None})
    return state


def _check_limits(deadline: float, value: Any) -> None:
    if time.thread_time() > deadline:
        raise OverLimit
    _check_size(value)


def _check_size(value: Any) -> None:
    """Raise OverLimit for a large object, before pickle's hooks copy it in one uninterruptible step."""
    kind = type(value)
    has_hook = has_custom_state(kind) or hasattr(kind, DIGEST_HOOK)
    for part in (value, *(getattr(value, "__dict__", {}).values() if has_hook else ())):
        kind = type(part)
        if issubclass(kind, _CONTAINERS):
            is_large = len(part) > MAX_VALUES
        elif kind.__module__.partition(".")[0] in _ARRAY_PACKAGES and hasattr(kind, "shape"):
            is_large = 8 * math.prod(part.shape) > MAX_BYTES
        else:
            is_large = issubclass(kind, (str, bytes, bytearray, array)) and len(part) > MAX_BYTES
        if is_large:
            raise OverLimit
