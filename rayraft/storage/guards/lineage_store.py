"""Store what a node knows about the group's disks, including its own.

``lineage`` is synced, and changes only when the node starts, stops or reaches a verdict. ``lineage-recent`` is
overwritten every few seconds without a sync, so it may be stale or torn after a power loss.
"""

import contextlib
import os
from pathlib import Path
from typing import Protocol

import msgspec

from rayraft.errors import DamagedLog
from rayraft.raft.types import NodeId
from rayraft.storage.files import PRIVATE_FILE_MODE, write_file
from rayraft.storage.guards.lineage import DiskLineage
from rayraft.storage.json_records import decode_record, encode_record
from rayraft.storage.space import translate_disk_errors

LINEAGE_FORMAT_VERSION = 1
LINEAGE_FILE, RECENT_LINEAGE_FILE = "lineage", "lineage-recent"


class LineageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One node's knowledge. It is stored as a line of JSON plus a checksum."""

    cluster_id: str
    sequence: int = 0  # counts the saves, to tell which file is newer
    lineages: dict[NodeId, DiskLineage] = {}
    stale: str = ""  # why this disk must never be used again, if it was found to be out of date
    split: str = ""  # why the group has stopped, if it may have two histories
    launch: str = ""  # the last cold start in which this disk passed probation
    format: int = LINEAGE_FORMAT_VERSION


class LineageStore(Protocol):
    def load(self, cluster_id: str) -> LineageRecord:
        """Return the newest record. It is empty for a new disk, and after `recover` has changed the cluster ID."""

    def save(self, record: LineageRecord, *, sync: bool) -> None:
        """Store ``record``. With ``sync``, make it durable or raise DiskFailed."""


class LineageFiles:
    """The `LineageStore` in a node's directory."""

    def __init__(self, directory: str | Path) -> None:
        self._synced, self._recent = Path(directory, LINEAGE_FILE), Path(directory, RECENT_LINEAGE_FILE)

    def load(self, cluster_id: str) -> LineageRecord:
        """See `LineageStore`. Raises DamagedLog or DiskFailed."""
        records = [_read(self._synced)]
        with contextlib.suppress(DamagedLog):
            records.append(_read(self._recent))
        own = [record for record in records if record is not None and record.cluster_id == cluster_id]
        return max(own, key=lambda record: record.sequence, default=LineageRecord(cluster_id=cluster_id))

    def save(self, record: LineageRecord, *, sync: bool) -> None:
        content = encode_record(record)
        if sync:
            with translate_disk_errors(self._synced, "writing it"):
                write_file(self._synced, content)
            return
        # In place, because ext4 flushes a file that is renamed over another or truncated to nothing.
        with contextlib.suppress(OSError):
            fd = os.open(self._recent, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE_MODE)
            try:
                os.ftruncate(fd, os.write(fd, content))
            finally:
                os.close(fd)


def _read(path: Path) -> LineageRecord | None:
    with translate_disk_errors(path, "reading it"):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
    # An interrupted overwrite of the recent file leaves the tail of a longer record behind the checksum.
    content = b"".join(content.splitlines(keepends=True)[:2])
    consequence = "the node cannot prove that its disk is current"
    return decode_record(content, LineageRecord, path=path, version=LINEAGE_FORMAT_VERSION, consequence=consequence)
