"""Repairs: log entries that record an operator's decision on how to apply an earlier entry.

A repair may be appended long after its target, and every node must honor it when applying the target. It therefore
takes effect as soon as it is committed, and followers learn that the target is committed only together with the repair.

      index       16   17        18     19     20
      kind        …    COMMAND   NOOP   NOOP   REPAIR of 17
                       ^ every node applies this as the repair specifies
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import Entry, EntryKind


class Repair(msgspec.Struct, frozen=True, array_like=True):
    """The data of a REPAIR entry: an operator's fix for the entry at ``index``, which crashes the process.

    ``skipped`` is the zero-based (request, call) position of the command to skip. ``upgrade`` is a serialized class
    that replaces the current one before the entry is applied.
    """

    index: int
    skipped: tuple[int, int] | None = None
    upgrade: bytes = b""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Repair)


def encode_repair(repair: Repair) -> bytes:
    return _encoder.encode(repair)


def decode_repair(data: bytes) -> Repair:
    return _decoder.decode(data)


class Repairs:
    """The REPAIR entries in a log. Each records an operator's fix for an earlier entry that crashes nodes.

    1. ``first`` is the lowest index that any repair targets, or `UNBOUNDED_INDEX` if there are no repairs.
    """

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self._target_by_repair_index: dict[int, int] = {}  # repair index -> target index
        self.lowest_target_index = UNBOUNDED_INDEX
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        if entry.kind is EntryKind.REPAIR and entry.data:  # witnesses store it without data
            self._target_by_repair_index[entry.index] = decode_repair(entry.data).index
            self.lowest_target_index = min(self._target_by_repair_index.values())

    def truncate(self, first: int) -> None:
        """Drop the repairs at index ``first`` and later, whose entries have been truncated."""
        self._target_by_repair_index = {at: entry for at, entry in self._target_by_repair_index.items() if at < first}
        self.lowest_target_index = min(self._target_by_repair_index.values(), default=UNBOUNDED_INDEX)

    def committed_repair_indexes(self, index: int, commit: int) -> list[int]:
        """Return the indexes of the committed repairs of the entry at ``index``."""
        return [at for at, entry in self._target_by_repair_index.items() if entry == index and at <= commit]

    def last_repair_up_to(self, index: int) -> int:
        """Return the index of the last repair that targets any entry up to ``index``, or 0."""
        return max((at for at, entry in self._target_by_repair_index.items() if entry <= index), default=0)

    def safe_commit_index(self, commit: int, last: int) -> int:
        """Cap ``commit`` for a node whose log ends at ``last``, so it applies no entry without its repairs."""
        if commit < self.lowest_target_index:
            return commit
        return min([commit, *(entry - 1 for at, entry in self._target_by_repair_index.items() if at > last)])
