"""Repairs: an operator's decisions, in the log, on how an earlier entry is applied.

A repair may come long after its entry, and every node must obey it when it applies the entry. So it counts as soon as
it is committed, and followers learn that the entry is committed only together with the repair.

      index       16   17        18     19     20
      kind        …    COMMAND   NOOP   NOOP   REPAIR of 17
                       ^ applied by every node as the repair says
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from rayraft.raft.quorum import UNBOUNDED
from rayraft.raft.types import Entry, EntryKind


class Repair(msgspec.Struct, frozen=True, array_like=True):
    """The data of a REPAIR entry: how to apply the entry at ``index``, which ends the processes that apply it.

    ``skipped`` is the command to leave out: (request, call), counted from 0. ``upgrade`` is a packed class that takes
    over before the entry is applied.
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
    """The repairs in one log, in the order of the log.

    1. ``first`` is the lowest index that any of them is about; `UNBOUNDED` if there is none.
    """

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self._about: dict[int, int] = {}  # the index of each repair -> that of the entry which it is about
        self.first = UNBOUNDED
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        if entry.kind is EntryKind.REPAIR and entry.data:  # witnesses get it without data
            self._about[entry.index] = decode_repair(entry.data).index
            self.first = min(self._about.values())

    def truncate(self, first: int) -> None:
        """Forget the repairs from index ``first`` on, because their entries are gone."""
        self._about = {at: entry for at, entry in self._about.items() if at < first}
        self.first = min(self._about.values(), default=UNBOUNDED)

    def of(self, index: int, commit: int) -> list[int]:
        """Return the indexes of the committed repairs of the entry at ``index``."""
        return [at for at, entry in self._about.items() if entry == index and at <= commit]

    def last_of(self, index: int) -> int:
        """Return the index of the last repair of any entry up to ``index``; 0 if there is none."""
        return max((at for at, entry in self._about.items() if entry <= index), default=0)

    def commit_for(self, commit: int, last: int) -> int:
        """Return how much of ``commit`` a node with the log up to ``last`` may apply: no entry without its repairs."""
        if commit < self.first:
            return commit
        return min([commit, *(entry - 1 for at, entry in self._about.items() if at > last)])
