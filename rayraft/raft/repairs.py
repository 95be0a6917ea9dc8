"""Repairs: log entries that record an operator's decision on how to apply an earlier entry.

A repair may be appended long after its target, and every node must honor it when applying the target. It therefore
takes effect as soon as it is committed, and followers learn that the target is committed only together with the repair.

A repair directly follows a hold. A node that stores the hold does not apply the target until the next entry is
committed, so its report that it has not applied the target stays true until the decision is final. Any other entry in
that position, such as the no-op of a new leader, releases the hold.

      index       16   17        18     19           20
      kind        …    COMMAND   NOOP   hold of 17   REPAIR of 17
                       ^ every node applies this as the repair specifies
"""

from collections.abc import Iterable

import msgspec

from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.types import Entry, EntryKind, NodeId


class Repair(msgspec.Struct, frozen=True, array_like=True):
    """The data of a REPAIR entry: an operator's fix for the entry at ``index``, which crashes the process.

    ``skipped`` is the zero-based (request, call) position of the command to skip. ``upgrade`` is a serialized class
    that replaces the current one before the entry is applied.
    """

    index: int
    skipped: tuple[int, int] | None = None
    upgrade: bytes = b""


class Hold(msgspec.Struct, frozen=True, array_like=True):
    """The data of a NOOP entry that stops nodes before the entry at ``index``. Versions without holds ignore it.

    ``nodes`` must report whether they have applied that entry: every replica that has been a member since then.
    """

    index: int
    nodes: tuple[NodeId, ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Repair)
_hold_decoder = msgspec.msgpack.Decoder(Hold)


def encode_repair(repair: Repair | Hold) -> bytes:
    return _encoder.encode(repair)


def decode_repair(data: bytes) -> Repair:
    return _decoder.decode(data)


class Repairs:
    """The repairs in a log, and the holds that may still be in effect.

    1. ``lowest_target_index`` is the lowest index that any of them targets, or `UNBOUNDED_INDEX` if there are none.
    """

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self._target_by_repair_index: dict[int, int] = {}  # repair index -> target index
        self.holds: dict[int, Hold] = {}  # by the index of their own entry
        self.lowest_target_index = UNBOUNDED_INDEX
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        """Track ``entry`` if it is a repair or a hold, which is a no-op with data. Ignore any other entry."""
        if not entry.data:  # witnesses store both kinds without data
            return
        if entry.kind is EntryKind.REPAIR:
            target = decode_repair(entry.data).index
            self._target_by_repair_index[entry.index] = target
        elif entry.kind is EntryKind.NOOP:
            hold = _hold_decoder.decode(entry.data)
            target = hold.index
            self.holds[entry.index] = hold
        else:
            return
        self.lowest_target_index = min(self.lowest_target_index, target)

    def truncate(self, first: int) -> None:
        """Drop the repairs and holds at index ``first`` and later, whose entries have been truncated."""
        self._target_by_repair_index = {at: target for at, target in self._target_by_repair_index.items() if at < first}
        self.holds = {at: hold for at, hold in self.holds.items() if at < first}
        targets = list(self._target_by_repair_index.values())
        targets += [hold.index for hold in self.holds.values()]
        self.lowest_target_index = min(targets, default=UNBOUNDED_INDEX)

    def is_undecided(self, index: int, commit: int) -> bool:
        """Return whether the entry at ``index`` must wait, because it is held or its repair is not committed."""
        for hold_index, hold in self.holds.items():
            if hold.index == index and hold_index >= commit:  # a hold lasts until the entry after it is committed
                return True
        return any(target == index and at > commit for at, target in self._target_by_repair_index.items())

    def committed_repair_indexes(self, index: int, commit: int) -> list[int]:
        """Return the indexes of the committed repairs of the entry at ``index``."""
        return [at for at, target in self._target_by_repair_index.items() if target == index and at <= commit]

    def last_repair_up_to(self, index: int) -> int:
        """Return the index of the last repair that targets any entry up to ``index``, or 0."""
        return max((at for at, target in self._target_by_repair_index.items() if target <= index), default=0)

    def safe_commit_index(self, commit: int, last: int) -> int:
        """Cap ``commit`` for a node whose log ends at ``last``, so it applies no entry without its repairs."""
        if commit < self.lowest_target_index:
            return commit
        for repair_index, target in self._target_by_repair_index.items():
            if repair_index > last:  # the node lacks this repair, so it must stop before the target
                commit = min(commit, target - 1)
        return commit
