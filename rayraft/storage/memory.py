"""In-memory log and snapshot stores for tests and the simulator, where a crash loses unsynced writes."""

import io
from collections.abc import Callable, Sequence
from typing import BinaryIO

from rayraft.raft.types import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.log.invariants import check_bounds, check_compact, check_install
from rayraft.storage.snapshot.file_format import HEADER_BYTES, verify_snapshot, write_snapshot

type UndoRecord = tuple[int, list[Entry], HardState]
type _SnapshotKey = tuple[int, int]


class MemoryLogStore:
    """A log stored in a list. The object models a disk: its content survives `close` and `crash`.

    Invariants, in addition to those of `rayraft.storage.protocol`:

    1. ``_entries[i].index == _first + i``. Terms never decrease, and none is below ``_term_before_first_entry``.
    2. Applying ``_undo_records`` in reverse restores the synced state; each item is one unsynced `write`.
    3. ``commit`` is at most the last index, and no entry has a term above the hard state's. `write` does not check
       this, so that tests can build any log; the simulator calls `check`.
    """

    def __init__(self, initial: Configuration = Configuration()) -> None:  # noqa: B008 (immutable)
        self._snapshot = SnapshotMeta(configuration=initial)
        self._hard_state = HardState()
        self._first_index = 1
        self._term_before_first_entry = 0
        self._entries: list[Entry] = []
        self._undo_records: list[UndoRecord] = []

    def hard_state(self) -> HardState:
        return self._hard_state

    def snapshot(self) -> SnapshotMeta:
        return self._snapshot

    def first_index(self) -> int:
        return self._first_index

    def last_index(self) -> int:
        return self._first_index + len(self._entries) - 1

    def term(self, index: int) -> int:
        offset = index - self._first_index
        if offset == -1:
            return self._term_before_first_entry
        if not 0 <= offset < len(self._entries):
            raise KeyError(index)
        return self._entries[offset].term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        if low >= high:
            return []
        start, stop = low - self._first_index, high - self._first_index
        if start < 0 or stop > len(self._entries):
            raise KeyError(low if start < 0 else high - 1)
        entries = self._entries[start:stop]
        total = 0
        for count, entry in enumerate(entries):
            total += entry.size
            if total > max_bytes and count:
                return entries[:count]
        return entries

    def configuration_indexes(self) -> list[int]:
        return self._indexes_of_entry_kind(EntryKind.CONFIGURATION)

    def repair_indexes(self) -> list[int]:
        return self._indexes_of_entry_kind(EntryKind.REPAIR)

    def _indexes_of_entry_kind(self, kind: EntryKind) -> list[int]:
        covered = self._snapshot.index
        return [e.index for e in self._entries if e.kind is kind and e.index > covered]

    def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """See `LogStore`. Raises ValueError when the entries do not continue the log."""
        offset = len(self._entries)
        if entries:
            index = entries[0].index
            offset = index - self._first_index
            if offset > len(self._entries) or index <= self._snapshot.index:
                raise ValueError(
                    f"entry {index} does not continue the log after {self._snapshot.index}..{self.last_index()}"
                )
            for entry in entries:
                if entry.index != index:
                    raise ValueError(f"expected entry {index}, got {entry.index}")
                index += 1
        self._undo_records.append((offset, self._entries[offset:], self._hard_state))
        if entries:
            self._entries[offset:] = entries
        if hard_state is not None:
            self._hard_state = hard_state

    def sync(self, then: Callable[[], None] | None = None) -> None:
        self._undo_records.clear()
        if then is not None:
            then()

    def compact(self, snapshot: SnapshotMeta, first_index: int) -> None:
        """See `LogStore`. Raises ValueError if this would leave a gap or move the snapshot backward."""
        check_compact(self, snapshot, first_index)
        self.sync()
        self._snapshot = snapshot
        if first_index > self._first_index:
            self._term_before_first_entry = self.term(first_index - 1)
            del self._entries[: first_index - self._first_index]
            self._first_index = first_index

    def install(self, snapshot: SnapshotMeta, hard_state: HardState) -> None:
        """See `LogStore`. Raises ValueError for a snapshot older than the one recorded."""
        check_install(self, snapshot)
        self.sync()
        self._snapshot = snapshot
        self._hard_state = hard_state
        self._first_index = snapshot.index + 1
        self._term_before_first_entry = snapshot.term
        self._entries = []

    def close(self) -> None:
        """Do nothing. All writes remain, synced or not, as they do after a process exits."""

    # --- the simulated disk -------------------------------------------------------------------------------------------

    @property
    def unsynced_write_count(self) -> int:
        """The number of writes that a crash may lose."""
        return len(self._undo_records)

    def crash(self, keep: int = 0) -> None:
        """Simulate a power loss in which only the first ``keep`` unsynced writes reached the disk."""
        while len(self._undo_records) > keep:
            offset, replaced, self._hard_state = self._undo_records.pop()
            self._entries[offset:] = replaced
        self._undo_records.clear()

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold."""
        term = self._term_before_first_entry
        for index, entry in enumerate(self._entries, self._first_index):
            assert entry.index == index, f"entry {entry.index} is stored at index {index} (1)"
            assert entry.term >= term, f"term decreases from {term} to {entry.term} at {index} (1)"
            term = entry.term
        assert all(offset >= 0 for offset, _, _ in self._undo_records), (
            "an undo record precedes the start of the log (2)"
        )
        check_bounds(self, term)


class MemorySnapshotStore:
    """Snapshots stored in a dict. They use the file format, so damage is detected the same way."""

    def __init__(self) -> None:
        self._saved: dict[_SnapshotKey, bytes] = {}
        self._partially_received: dict[_SnapshotKey, bytearray] = {}

    def save(self, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        file = io.BytesIO()
        write_snapshot(file, meta, write)
        self._saved[_snapshot_key(meta)] = raw = file.getvalue()
        return len(raw)

    def size(self, meta: SnapshotMeta) -> int:
        return len(self._saved[_snapshot_key(meta)])

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        return self._saved[_snapshot_key(meta)][offset : offset + length]

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        file = io.BytesIO(self._saved[_snapshot_key(meta)])
        verify_snapshot(file, meta, f"in memory, {_snapshot_key(meta)}")
        file.seek(HEADER_BYTES)
        return file

    def has_files(self, meta: SnapshotMeta) -> bool:
        return False

    def free_bytes(self) -> int:
        return 0

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        name = _snapshot_key(meta)
        if name in self._saved:
            return len(self._saved[name])
        if name not in self._partially_received:
            if offset:
                return 0
            self._partially_received = {name: bytearray()}
        part = self._partially_received[name]
        if offset == len(part):
            part += data
        return len(part)

    def finish(self, meta: SnapshotMeta) -> None:
        name = _snapshot_key(meta)
        if name in self._saved:
            return
        raw = bytes(self._partially_received.pop(name))
        verify_snapshot(io.BytesIO(raw), meta, f"in memory, {name}")
        self._saved[name] = raw

    def discard_except(self, keep: SnapshotMeta, *in_use: SnapshotMeta) -> None:
        kept = {_snapshot_key(meta) for meta in (keep, *in_use)}
        self._saved = {name: raw for name, raw in self._saved.items() if name in kept}
        self._partially_received = {
            name: part for name, part in self._partially_received.items() if name > _snapshot_key(keep)
        }

    def crash(self) -> None:
        """Simulate a power loss, which drops partially received snapshots."""
        self._partially_received.clear()


def _snapshot_key(meta: SnapshotMeta) -> _SnapshotKey:
    return meta.index, meta.term
