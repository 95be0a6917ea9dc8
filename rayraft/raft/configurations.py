"""The configurations in a log: a node always uses the newest one, committed or not (§6, thesis §4.1)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from rayraft.raft.membership import decode_configuration
from rayraft.raft.types import Configuration, Entry, EntryKind, NodeId


class Configurations:
    """The configuration in force at each index, from the last snapshot to the end of the log.

    1. ``indexes`` ascend strictly. The first is that of the snapshot, or of a newer configuration that was applied.
    2. The newest is in force; when its entry is truncated, the one before it is in force again.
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
        """Return the configuration in force at ``index``, which is at or above the first that is known."""
        return self._values[max(0, bisect_right(self.indexes, index) - 1)]

    def append(self, entry: Entry) -> None:
        if entry.kind is EntryKind.CONFIGURATION:
            self.indexes.append(entry.index)
            self.newest = decode_configuration(entry.data)
            self._values.append(self.newest)

    def truncate(self, first: int) -> None:
        """Forget the configurations from index ``first`` on, because their entries are gone."""
        while len(self.indexes) > 1 and self.indexes[-1] >= first:
            self.indexes.pop()
            self._values.pop()
        self.newest = self._values[-1]

    def forget_before(self, index: int) -> None:
        """Forget the configurations that were in force only before ``index``: nobody will ask for them."""
        while len(self.indexes) > 1 and self.indexes[1] <= index:
            del self.indexes[0], self._values[0]

    def has_removed(self, node: NodeId, upto: int) -> bool:
        """Return whether ``node`` was removed by the configuration at ``upto``, a committed index: that is final.

        A later configuration cannot bring the node back, because ids are never used again.
        """
        settled = self.newest if len(self.indexes) == 1 else self.at(upto)
        return node <= settled.highest_id and not settled.has_member(node)

    def check(self) -> None:
        assert self.indexes == sorted(set(self.indexes)), "1: indexes ascend"
        assert self.newest is self._values[-1], "2: the newest is in force"
