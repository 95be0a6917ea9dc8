"""Store a log with large entries among small ones: ``python -m tests.releases.large_entries COMMIT``.

Format 1 has them in RocksDB, and format 2 in entry files. One write has replaced entries, and the log is compacted.
"""

import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from rayraft.raft.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.log.rocks_store import RocksLogStore

FILE = "large_entries.txz"
OWNER = "disk"
VOTERS = Configuration(voters=(1, 2, 3))


def entry(index: int, term: int) -> Entry:
    """Return an entry, which is large unless its index is a multiple of 3."""
    return Entry(index, term, EntryKind.COMMAND, b"%d.%d " % (index, term) * (150_000 if index % 3 else 1))


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as path:
        with closing(RocksLogStore(path, VOTERS, owner=OWNER)) as log:
            log.write(HardState(1), [entry(index, 1) for index in range(1, 5)])
            log.write(HardState(2, 3, 4), [entry(index, 2) for index in range(4, 7)])
            log.compact(SnapshotMeta(2, 1, VOTERS), 2)
        with tarfile.open(folder / FILE, "w:xz") as archive:
            for file in sorted(Path(path).rglob("*")):
                if file.is_file() and not file.name.startswith("LOG"):  # RocksDB's diagnostics describe the machine
                    archive.add(file, file.relative_to(path))
