"""A node's cache of the classes that the prefixes of calls stand for (`rayraft.machine.pickling.class_prefix`).

A call must load the same with and without the cache, which differs between nodes. So the cache decides nothing. It
records what the full comparison has returned for the same bytes, and only if that cannot change:

1. All the exports belong to shipped or stored classes. The owner drops the cache when it replaces any.
2. A sentinel is the one of a stored class only while that class is unchanged, since commands can rebind its globals.
"""

from collections.abc import Callable
from contextlib import suppress
from operator import is_
from typing import Any, NamedTuple

from rayraft.machine.pickling.class_prefix import exports_pickle, prefix_of
from rayraft.machine.pickling.watch import PickleWatch

_MAX_PREFIXES = 256
_MAX_BYTES = 16 << 20
_MISSES_BEFORE_LEARNING = 8  # learning costs two loads, and some classes change with every call
_MISSES_AFTER_FAILURE = 100  # the classes of a query may never be stored


class _Entry(NamedTuple):
    exports: tuple[Any, ...]
    watch: PickleWatch | None  # of the classes, if there are sentinels


class KnownPrefixes:
    def __init__(self) -> None:
        self._entries: dict[bytes, _Entry] = {}
        self._misses_left: dict[int, int] = {}  # until the next attempt to learn a prefix, by its hash

    def exports(self, prefix: bytes) -> tuple[Any, ...] | None:
        """Return the exports of a prefix, or None if the prefix must be loaded."""
        entry = self._entries.get(prefix)
        if entry is None:
            return None
        if entry.watch is not None and not entry.watch.is_unchanged():
            self._entries.pop(prefix, None)
            return None
        return entry.exports

    def note_miss(self, data: bytes | memoryview, load: Callable[[bytes], tuple[Any, ...]]) -> None:
        """Count a call that was loaded whole. ``load`` unpickles with the group's classes, and stores none."""
        if (prefix := prefix_of(data)) is None:
            return
        if len(self._misses_left) >= _MAX_PREFIXES:
            self._misses_left.clear()
        key = hash(prefix)
        misses_left = self._misses_left.get(key, _MISSES_BEFORE_LEARNING) - 1
        self._misses_left[key] = misses_left or _MISSES_AFTER_FAILURE
        if not misses_left:
            with suppress(Exception):  # its calls are then loaded whole
                self._learn(prefix, load)

    def _learn(self, prefix: bytes, load: Callable[[bytes], tuple[Any, ...]]) -> None:
        """What two loads have in common belongs to the group. Everything else was built from the pickle."""
        exports = load(exports_pickle(prefix))
        classes = tuple(each for each in exports if isinstance(each, type))
        watch = PickleWatch(classes) if len(classes) < len(exports) else None
        again = load(exports_pickle(prefix))
        if not all(map(is_, exports, again)):
            return
        if len(self._entries) >= _MAX_PREFIXES or sum(map(len, [*self._entries])) > _MAX_BYTES:
            self._entries.clear()
        self._entries[prefix] = _Entry(exports, watch)
        self._misses_left.pop(hash(prefix), None)
