"""The sync watermark: records how far the log was synced, to tell a lost tail from an unsynced one.

A torn final write looks the same whether or not it was synced. If it was, a vote or an acknowledged entry has been
lost. After every sync, the sequence number of the last synced write is therefore stored in a separate file. Sequence
numbers only increase, and truncation, compaction and hard state consume them just as entries do, so these rules have no
exceptions:

1. The file is never ahead of the log on disk: it is written after the sync returns, and need not be synced itself.
2. If the log ends at a lower number than the file records, synced data is missing.
3. After a power loss the file may hold an older number. `torn_tail` finds other evidence of how far the log was synced.
"""

import os
import struct
import zlib
from pathlib import Path

import msgspec

from rayraft.storage.files import flush_drive, write_file

_SYNC_POINT_STRUCT = struct.Struct(">QQQ")
_CRC = struct.Struct(">I")
_FILE_BYTES = _SYNC_POINT_STRUCT.size + _CRC.size
_CLOSED_FD = -1


class SyncPoint(msgspec.Struct, frozen=True):
    """A point in the log's write history, with the indexes to report if that write is missing."""

    sequence_number: int  # RocksDB's sequence number of the last operation in the last write
    lowest_written_index: int  # the lowest index written since the previous sync point
    last_index: int  # the last index of the log


_NOTHING_SYNCED = SyncPoint(sequence_number=0, lowest_written_index=0, last_index=0)


class SyncWatermark:
    """The file that holds the latest `SyncPoint`. It fits in one sector, so it is never partially written."""

    def __init__(self, path: Path) -> None:
        """Open an existing watermark file. Raises FileNotFoundError."""
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    @staticmethod
    def create(path: Path) -> SyncWatermark:
        """Create a watermark file that records no synced writes. Raises OSError."""
        write_file(path, _pack(_NOTHING_SYNCED))
        return SyncWatermark(path)

    def read(self) -> SyncPoint | None:
        """Return the sync point, or None if the file is damaged. An all-zero file records no synced writes."""
        data = os.pread(self._fd, _FILE_BYTES, 0)
        if not any(data):
            return _NOTHING_SYNCED
        if len(data) < _FILE_BYTES:
            return None
        point = SyncPoint(*_SYNC_POINT_STRUCT.unpack_from(data))
        if data != _pack(point):  # packing it again recomputes the checksum
            return None
        return point

    def store(self, point: SyncPoint) -> None:
        """Store ``point``. The log must already be durable up to that point. Raises OSError."""
        os.pwrite(self._fd, _pack(point), 0)

    def flush_drive(self) -> None:
        """Flush the log's drive through this file, because RocksDB does not expose its descriptors. Raises OSError."""
        flush_drive(self._fd)

    def close(self) -> None:
        if self._fd != _CLOSED_FD:
            os.close(self._fd)
            self._fd = _CLOSED_FD


def _pack(point: SyncPoint) -> bytes:
    """Return the contents of the file: the point, followed by its checksum."""
    data = _SYNC_POINT_STRUCT.pack(point.sequence_number, point.lowest_written_index, point.last_index)
    return data + _CRC.pack(zlib.crc32(data))
