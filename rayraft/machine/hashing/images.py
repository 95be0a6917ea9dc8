"""Find *images*: the bytes that a pickling hook makes of an object, such as a database file or a serialized table.

Equal objects can have different images, because an image may also hold counters, unused pages and the layout in memory.
Replicas compare them all the same, since a needless rebuild loses nothing. But an image never makes a replay fail.
"""

import copyreg
import sys
from typing import Any

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.hashing.content import PACKAGES_HASHED_BY_CONTENT, state_content
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.pickling.state import cached_property_names

PICKLING_HOOKS = frozenset({"__reduce__", "__reduce_ex__", "__getstate__"})
_IMAGE_TYPE_IDS = frozenset({id(bytes), id(bytearray)})
_KNOWN_PACKAGES = sys.stdlib_module_names | PACKAGES_HASHED_BY_CONTENT | {"rayraft"}


@cache_per_class
def may_make_image(cls: type) -> bool:
    """Return whether instances are hashed through a pickling hook that may depend on more than their value."""
    if hasattr(cls, DIGEST_HOOK):
        return False
    with_hooks = [base for base in cls.__mro__ if not PICKLING_HOOKS.isdisjoint(vars(base))]
    packages = {str(base.__module__).partition(".")[0] for base in with_hooks}
    return cls in [*copyreg.dispatch_table] or not packages <= _KNOWN_PACKAGES


class ImageFinder:
    """A `state_content` that records whether it has seen an image. With ``omits_images``, it leaves them out."""

    def __init__(self, *, omits_images: bool = False) -> None:
        self.omits_images = omits_images
        self.has_images = False

    def __call__(self, value: Any) -> Any:
        content = state_content(value)
        kind: type = type(value)
        is_settled = self.has_images and not self.omits_images
        if content is not value or is_settled or not may_make_image(kind):
            return content
        reducer = copyreg.dispatch_table.get(kind)
        try:
            reduced = value.__reduce_ex__(2) if reducer is None else reducer(value)
        except Exception:  # only cloudpickle can save it
            return value
        if isinstance(reduced, str):
            return value
        pickled = [*reduced[1:3]]  # the arguments and the state
        kept = [self.content_of_state(value, part) for part in pickled]
        is_changed = any(new is not old for new, old in zip(kept, pickled, strict=True))
        return (kind, kept) if is_changed else value

    def comparable_state(self, owner: Any, state: Any) -> Any:
        """Like `content_of_state`, but without the counters in the header of an SQLite database."""
        kind = type(state)
        parts = state.values() if kind is dict else state if kind is tuple or kind is list else (state,)
        if _IMAGE_TYPE_IDS.isdisjoint(map(id, map(type, parts))):
            return state
        state = self.content_of_state(owner, state)
        if type(state) is dict:
            return {name: _without_counters(part) for name, part in state.items()}
        return [*map(_without_counters, state)] if type(state) in (tuple, list) else _without_counters(state)

    def content_of_state(self, owner: Any, state: Any) -> Any:
        """Return what to hash for a ``state`` from a hook of ``owner``. Bytes that are its attributes are no images."""
        kind: type = type(owner)
        if not may_make_image(kind):
            return state
        if type(state) is dict:
            parts = [part for name, part in state.items() if name not in cached_property_names(kind)]
        else:
            parts = state if type(state) in (tuple, list) else [state]
        attribute_ids = set(map(id, getattr(owner, "__dict__", {}).values()))
        kept = [part for part in parts if type(part) not in (bytes, bytearray) or id(part) in attribute_ids]
        if len(kept) == len(parts):
            return state
        self.has_images = True
        return kept if self.omits_images else state


def _without_counters(part: Any) -> Any:
    if type(part) is bytes and part.startswith(b"SQLite format 3\0"):
        return part[60:72] + part[100:]  # the user's version and application ID, and the pages
    return part
