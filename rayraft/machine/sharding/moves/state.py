"""A shard's replicated record of the latest move that it took part in.

    source:  SENDING ---+-- the target's receipt matches --> DELETING --> MOVED
                        +-- otherwise --------------------------------> ABORTED
    target:  RECEIVING --> RECEIVED --+-- the source has let go ------> MOVED
                 +--------------------+-- it has not --> DISCARDING --> ABORTED

The source decides. Until it does, it keeps every row, and neither shard serves the slots.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

# Snapshots store these values.
SENDING: Final = "sending"
DELETING: Final = "deleting"
RECEIVING: Final = "receiving"
RECEIVED: Final = "received"
DISCARDING: Final = "discarding"
MOVED: Final = "moved"
ABORTED: Final = "aborted"
# The phases that the target can be in, for each phase of the source. An empty one means that it has not begun.
TARGET_PHASES: Final = {
    "": {""},
    SENDING: {"", RECEIVING, RECEIVED, DISCARDING},
    DELETING: {RECEIVED, MOVED},
    MOVED: {RECEIVED, MOVED},
    ABORTED: {"", RECEIVING, RECEIVED, DISCARDING, ABORTED},
}


class MoveState(msgspec.Struct):
    """Snapshots store its fields by name."""

    number: int
    phase: str
    slots: set[int] = set()  # empty once the move is over
    reason: str = ""  # why the source aborted; empty if another attempt may succeed
    started_at: int = 0  # the source's log time in ms, from which TTLs are counted
    last_timer_id: int = 0  # the source's, at the start
    cursor: Any = None  # where the target's next page must start
    expired_keys: list[Any] = []  # keys whose expiry waits until their shard is decided

    @property
    def is_over(self) -> bool:
        return self.phase in (MOVED, ABORTED)


class Tally(NamedTuple):
    """A summary of the rows in some slots that does not depend on their order."""

    rows: int = 0
    slots_hash: int = 0  # equal keys of different types, such as 1 and True, agree only on their slot
    records_hash: int = 0  # of the keys and values on disk; those in memory are covered by their page's checksum

    @classmethod
    def of_slot(cls, slot: int, rows: int, records_hash: int = 0) -> Tally:
        return cls(rows, rows * crc32(b"%d" % slot), records_hash)

    @classmethod
    def total(cls, parts: Iterable[Tally]) -> Tally:
        return cls(*map(sum, zip(*parts, strict=True)))
