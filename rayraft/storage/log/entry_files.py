"""Keep the data of large entries in files beside RocksDB, which would write it twice, each time with a slow checksum.

Each write with large entries has one *entry file*, which holds their data back to back. Their records in RocksDB hold
a `Location` instead.

1. A file and its name are durable before RocksDB gets a record that refers to it. A power loss therefore never leaves
   a record without its data, and data that is missing or fails its checksum is always damage.
2. A file is named after the last index and the first sequence number of its write. A number is used again only if its
   write was lost, so a file never changes while a record refers to it.
3. A file is deleted only if the durable log starts after its last index, or lacks its write.
"""

import os
import re
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from rayraft.raft.types import Entry
from rayraft.storage.files import file_size, private_opener, sync_directory, sync_file
from rayraft.storage.log.records import BadRecord, FiledEntry, Location

MIN_FILED_BYTES = 512 << 10  # smaller data does not repay the syncs of its file and the directory
_NAME_PATTERN = re.compile(r"(\d+)-(\d+)\.entries")


class _Name(NamedTuple):
    last_index: int
    sequence_number: int

    def path_in(self, directory: Path) -> Path:
        return directory / f"{self.last_index}-{self.sequence_number}.entries"


class NewEntryFile:
    """An entry file from its creation until its write has reached RocksDB. All methods raise OSError."""

    def __init__(self, directory: Path, last_index: int, sequence_number: int) -> None:
        self._directory = directory
        self._name = _Name(last_index, sequence_number)
        # It stays open, because a later descriptor might not report an error in writing it back.
        self._file = open(self._name.path_in(directory), "wb", buffering=0, opener=private_opener)  # noqa: SIM115

    def append(self, entry: Entry) -> FiledEntry:
        """Write the entry's data, and return the record to store in the entry's place."""
        location = Location(*self._name, self._file.tell(), len(entry.data), xxh3_64_intdigest(entry.data))
        rest = memoryview(entry.data)
        while rest:
            rest = rest[self._file.write(rest) :]
        return FiledEntry(entry.index, entry.term, entry.kind, location)

    def sync(self) -> None:
        sync_file(self._file)
        sync_directory(self._directory)

    def close(self) -> None:
        self._file.close()


def read_data(directory: Path, location: Location) -> bytes:
    """Return the verified data at ``location``. Raises BadRecord or OSError."""
    path = _Name(location.last_index, location.sequence_number).path_in(directory)
    try:
        with open(path, "rb", buffering=0) as file:
            data = os.pread(file.fileno(), location.size, location.offset)
    except FileNotFoundError:
        raise BadRecord(f"{path.name} is missing") from None
    if xxh3_64_intdigest(data) != location.checksum:
        raise BadRecord(f"the data at offset {location.offset} of {path.name} fails its checksum")
    return data


def load_entry(directory: Path, entry: Entry | FiledEntry) -> Entry:
    """Return ``entry`` with its data. Raises BadRecord or OSError."""
    if isinstance(entry, Entry):
        return entry
    return Entry(entry.index, entry.term, entry.kind, read_data(directory, entry.location))


def unused_files(directory: Path, first_index: int, last_write: int) -> list[Path]:
    """Return the files that a durable log with these bounds does not need (invariant 3), newest first."""
    matches = filter(None, map(_NAME_PATTERN.fullmatch, os.listdir(directory)))
    names = sorted((_Name(*map(int, match.groups())) for match in matches), reverse=True)
    unused = [name for name in names if name.last_index < first_index or name.sequence_number > last_write]
    return [name.path_in(directory) for name in unused]


def files_beyond(paths: Sequence[Path], kept_bytes: int) -> list[Path]:
    """Return the files after the first ones that fit in ``kept_bytes``."""
    totals = accumulate(file_size(path) or 0 for path in paths)  # another thread may be removing some
    return [path for path, total in zip(paths, totals, strict=True) if total > kept_bytes]
