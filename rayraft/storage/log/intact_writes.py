"""Read the intact writes of a log that RocksDB cannot open, without changing its files."""

import contextlib
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from rayraft.raft.types import Entry
from rayraft.storage.log import records
from rayraft.storage.log.rocks_open import is_corruption_error
from rayraft.storage.log.wal_files import read_puts, read_records
from rayraft.storage.snapshot.manifest import IMMUTABLE_SUFFIXES
from rayraft.storage.space import disk_failed_error

MAX_MANIFEST_VERSIONS = 256  # how far back to look for a list of tables that all exist


@dataclass(slots=True)
class LogFragment:
    """The records of one write, or of all tables. ``sequence`` is a half-open range of RocksDB's sequence numbers."""

    sequence: tuple[int, int]
    entries: list[Entry | records.FiledEntry] = field(default_factory=list)
    start: records.LogStartRecord | None = None
    state: records.HardStateRecord | None = None

    def add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in rows:
            payload = records.unpack(key, value)
            if key == records.LOG_START_KEY:
                self.start = records.decode_log_start(payload)
            elif key == records.HARD_STATE:
                self.state = records.decode_hard_state_record(payload)
            else:
                self.entries.append(records.decode_entry(payload))


def read_fragments(database: Path) -> list[LogFragment]:
    """Return the fragments, oldest first. Writes may be missing between them. Raises DiskFailed or OSError."""
    fragments = []
    for wal in database.glob("*.log"):
        with _until_damage(wal):
            for record in read_records(wal.read_bytes(), checked=True):
                if record.sequence_range is not None:
                    fragment = LogFragment(record.sequence_range)
                    fragment.add(read_puts(record.content))
                    fragments.append(fragment)
    fragments += filter(None, map(_read_tables, database.glob("MANIFEST-*")))
    return sorted(fragments, key=lambda fragment: (fragment.sequence[1], -fragment.sequence[0]))


def _read_tables(manifest: Path) -> LogFragment | None:
    """Read the newest version of the database whose tables all exist."""
    data = manifest.read_bytes()
    ends = [record.end_offset for record in read_records(data, checked=True)]
    with tempfile.TemporaryDirectory() as view:
        for path in manifest.parent.iterdir():
            if path.suffix in IMMUTABLE_SUFFIXES:
                Path(view, path.name).symlink_to(path.resolve())
        Path(view, "CURRENT").write_text(f"{manifest.name}\n")
        for end in reversed(ends[-MAX_MANIFEST_VERSIONS:]):
            Path(view, manifest.name).write_bytes(data[:end])
            with _until_damage(manifest):
                db = Rdict(view, Options(raw_mode=True), access_type=AccessType.read_only(False))
                with contextlib.closing(db):
                    fragment = LogFragment((0, db.latest_sequence_number() + 1))
                    for first_key in (b"", records.HARD_STATE):  # the hard state sorts after any damaged entry
                        with _until_damage(manifest):
                            fragment.add(_rows(db, first_key))
                if fragment.state is not None and fragment.state.number:  # the MANIFEST counts unflushed writes too
                    fragment.sequence = 0, fragment.state.number + 1
                return fragment
    return None


def _rows(db: Rdict, first_key: bytes) -> Iterator[tuple[bytes, bytes]]:
    cursor = db.iter()
    cursor.seek(first_key)
    while cursor.valid():
        yield cursor.key(), cursor.value()
        cursor.next()
    cursor.status()


@contextlib.contextmanager
def _until_damage(path: Path) -> Iterator[None]:
    """Leave the block at the first damage. An error of the system may be transient, so it raises DiskFailed."""
    try:
        yield
    except Exception as error:
        if not is_corruption_error(error):
            raise disk_failed_error(path, error, "reading") from error
