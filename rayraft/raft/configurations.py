"""The configurations in a log. A node always uses the newest one, committed or not (§6, thesis §4.1)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from rayraft.raft.membership import decode_configuration
from rayraft.raft.types import Configuration, Entry, EntryKind, NodeId


class Configurations:
    """The configuration in effect at each index, from the last snapshot to the end of the log.

    1. ``entry_indexes`` is strictly increasing. It starts at the snapshot, or at a newer configuration that has been
       applied.
    2. The newest configuration is in effect. If its entry is truncated, the previous one takes effect again.
    """

    __slots__ = ("_configurations", "entry_indexes", "newest")

    def __init__(self, index: int, configuration: Configuration, entries: Iterable[Entry] = ()) -> None:
        self.entry_indexes = [index]
        self._configurations = [configuration]
        self.newest = configuration
        for entry in entries:
            self.append(entry)

    @property
    def newest_index(self) -> int:
        return self.entry_indexes[-1]

    def in_effect_at(self, index: int) -> Configuration:
        """Return the configuration in effect at ``index``, which must not precede the first known index."""
        return self._configurations[max(0, bisect_right(self.entry_indexes, index) - 1)]

    def append(self, entry: Entry) -> None:
        if entry.kind is EntryKind.CONFIGURATION:
            self.entry_indexes.append(entry.index)
            self.newest = decode_configuration(entry.data)
            self._configurations.append(self.newest)

    def truncate(self, first: int) -> None:
        """Drop the configurations at index ``first`` and later, whose entries have been truncated."""
        while len(self.entry_indexes) > 1 and self.entry_indexes[-1] >= first:
            self.entry_indexes.pop()
            self._configurations.pop()
        self.newest = self._configurations[-1]

    def drop_before(self, index: int) -> None:
        """Drop the configurations that were superseded at or before ``index``."""
        while len(self.entry_indexes) > 1 and self.entry_indexes[1] <= index:
            del self.entry_indexes[0], self._configurations[0]

    def has_removed(self, node: NodeId, upto: int) -> bool:
        """Return whether ``node`` has been removed as of the committed index ``upto``.

        Removal is permanent, because node IDs are never reused.
        """
        settled = self.newest if len(self.entry_indexes) == 1 else self.in_effect_at(upto)
        return node <= settled.highest_id and not settled.has_member(node)

    def check(self) -> None:
        assert self.entry_indexes == sorted(set(self.entry_indexes)), "1: indexes are strictly increasing"
        assert self.newest is self._configurations[-1], "2: the newest configuration is in effect"
