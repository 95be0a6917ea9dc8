"""The configurations in a log. A node always uses the newest one, committed or not (§6, thesis §4.1)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from rayraft.raft.membership import decode_configuration
from rayraft.raft.types import Configuration, Entry, EntryKind, NodeId


class Configurations:
    """The configuration in effect at each index, from the last snapshot to the end of the log.

    1. ``indexes`` is strictly increasing. It starts at the snapshot, or at a newer configuration that has been applied.
    2. The newest configuration is in effect. If its entry is truncated, the previous one takes effect again.
    """

    __slots__ = ("_values", "indexes", "newest")

    def __init__(self, index: int, configuration: Configuration, entries: Iterable[Entry] = ()) -> None:
        self.indexes = [index]
        self._values = [configuration]
        self.newest = configuration
        for entry in entries:
            self.append(entry)

    @property
    def newest_index(self) -> int:
        return self.indexes[-1]

    def at(self, index: int) -> Configuration:
        """Return the configuration in effect at ``index``, which must not precede the first known index."""
        return self._values[max(0, bisect_right(self.indexes, index) - 1)]

    def append(self, entry: Entry) -> None:
        if entry.kind is EntryKind.CONFIGURATION:
            self.indexes.append(entry.index)
            self.newest = decode_configuration(entry.data)
            self._values.append(self.newest)

    def truncate(self, first: int) -> None:
        """Drop the configurations at index ``first`` and later, whose entries have been truncated."""
        while len(self.indexes) > 1 and self.indexes[-1] >= first:
            self.indexes.pop()
            self._values.pop()
        self.newest = self._values[-1]

    def drop_before(self, index: int) -> None:
        """Drop the configurations that were superseded at or before ``index``."""
        while len(self.indexes) > 1 and self.indexes[1] <= index:
            del self.indexes[0], self._values[0]

    def has_removed(self, node: NodeId, upto: int) -> bool:
        """Return whether ``node`` has been removed as of the committed index ``upto``.

        Removal is permanent, because node IDs are never reused.
        """
        settled = self.newest if len(self.indexes) == 1 else self.at(upto)
        return node <= settled.highest_id and not settled.has_member(node)

    def check(self) -> None:
        assert self.indexes == sorted(set(self.indexes)), "1: indexes are strictly increasing"
        assert self.newest is self._values[-1], "2: the newest configuration is in effect"
