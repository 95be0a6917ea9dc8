"""The files in which a cluster's processes record what they saw. They are outside the disks that are destroyed."""

from pathlib import Path
from typing import Final, NamedTuple

import msgspec

RESTORED_FILE: Final = "restored.json"
JOURNAL_SUFFIX: Final = ".journal"


class LedgerLine(NamedTuple):
    writer: str
    sequence: int
    token: int


class WriteReply(msgspec.Struct, frozen=True):
    """An acknowledgement, or the name of the error that a write raised."""

    writer: str
    sequence: int
    durable: bool  # sent with durability="archive"
    time: float  # Unix time of the reply
    position: int = -1
    token: int = 0
    error: str = ""


class RestoredState(msgspec.Struct, frozen=True):
    """The ledger right after `start`, before any write."""

    lines: list[LedgerLine]
    first_token: int
    start_seconds: float


def read_replies(directory: Path) -> list[WriteReply]:
    """Return all writers' replies in time order, without a line that was cut short by a kill."""
    lines = [line for path in directory.glob(f"*{JOURNAL_SUFFIX}") for line in path.read_bytes().split(b"\n")[:-1]]
    return sorted((msgspec.json.decode(line, type=WriteReply) for line in lines), key=lambda reply: reply.time)
