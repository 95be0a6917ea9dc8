"""Detect poison commands by recording the entry being applied in memory that outlives the process.

The record is a memory-mapped page of a file, so an update needs no system call. The kernel keeps the page when the
process crashes and eventually writes it to disk. After a power loss the disk may hold an older page, in which case a
crash is counted late or not at all, and the node assumes that it may have applied its whole log.

The same page keeps the outcomes of the latest entries for `rayraft.replica.faults.replay_check`, and the checksum of
the results that the node has accepted for `rayraft.replica.agreement`.
"""

import contextlib
import ctypes
import mmap
import zlib
from collections.abc import Callable
from pathlib import Path

from rayraft.errors import StorageError
from rayraft.storage.files import write_file
from rayraft.storage.space import path_exists, translate_disk_errors

_PAGE_BYTES = 4096  # fully allocated, because writing to an unallocated part on a full disk would kill the process
_ERROR_SLOTS = 24  # as many as keep the record, up to the accepted results, within one sector


class CrashRecord(ctypes.Structure):
    """The layout of the marker file. Positions are 1-based, and 0 means none."""

    applying: int  # the entry being applied, or the most recent one
    applied: int  # the last entry that was applied
    request: int
    call: int
    suspect: int  # this field and the following ones describe earlier processes
    crashes: int
    suspect_request: int
    suspect_call: int
    repairs: int
    highest_applied: int
    boot: int  # identifies the boot whose memory may hold a newer page; 0 if the disk has the latest
    environment: int  # the ID of the packages with which this node has followed the log from the next index on
    environment_since: int
    outcomes_after: int  # the outcomes are known after this index, up to the next one, which has the given term
    outcomes_last: int
    outcomes_term: int


CrashRecord._fields_ = [
    *[(name, ctypes.c_uint64) for name in CrashRecord.__annotations__],
    # These two describe the entries whose outcome is not 0.
    ("error_indexes", ctypes.c_uint64 * _ERROR_SLOTS),
    ("error_outcomes", ctypes.c_uint64 * _ERROR_SLOTS),
    # These two are in the next sector.
    ("accepted_term", ctypes.c_uint64),
    ("accepted_results", ctypes.c_uint64 * 3),
]


class CrashMarker:
    """Counts how many times a node's process has crashed while applying the same entry.

    1. ``suspect`` is the entry at which a process last crashed, until that entry is applied; 0 means none.
    2. An exit between two entries, or because of a handled error, does not count.
    3. If the disk names a ``suspect``, this node has applied no entry from that one on.
    4. `highest_applied` is never too low, even after a power loss, because a skip relies on it.

    The caller stores an entry's index in ``record.applying`` before applying it, and in ``record.applied`` afterwards.
    """

    def __init__(self, record: CrashRecord | None = None, sync: Callable[[], None] | None = None) -> None:
        """``record`` was left by earlier processes, and ``sync`` makes it durable. With None, nothing is persisted."""
        self._sync = sync
        self.record = CrashRecord() if record is None else record
        self._had_suspect = bool(self.record.suspect)  # an old page can also show an entry in progress that succeeded
        last, applied = self.record.applying, self.record.applied
        self.record.highest_applied = max(self.record.highest_applied, applied)
        if last != applied:
            self._count_crash(last)
        self.record.applying = self.record.applied = 0
        self.clear_current_call()

    @classmethod
    def open_file(cls, path: Path) -> CrashMarker:
        """Map the file at ``path``, creating it if necessary. Raises DiskFailed."""
        with translate_disk_errors(path):
            if not path_exists(path) or path.stat().st_size < _PAGE_BYTES:
                write_file(path, bytes(_PAGE_BYTES))
            with open(path, "r+b") as file:
                page = mmap.mmap(file.fileno(), _PAGE_BYTES)
            if hasattr(mmap, "MADV_DONTFORK"):  # a forked child would keep the disk busy after the node exits
                page.madvise(mmap.MADV_DONTFORK)

        def sync() -> None:
            with translate_disk_errors(path):
                page.flush()

        return cls(CrashRecord.from_buffer(page), sync)

    def begin_boot(self, boot_id: str, last_index: int) -> None:
        """Record the machine's boot, before any entry is applied. ``last_index`` is the end of the log."""
        record, boot = self.record, 1 + zlib.crc32(boot_id.encode())
        if record.boot not in (0, boot) and not self._had_suspect:
            record.highest_applied = max(record.highest_applied, last_index)
        record.boot = boot
        self._flush()

    def _flush(self) -> None:
        if self._sync is not None:
            self._sync()

    def _count_crash(self, index: int) -> None:
        record = self.record
        if record.suspect != index:
            record.suspect, record.crashes, record.repairs = index, 0, 0
            record.suspect_request = record.suspect_call = 0
        record.crashes += 1
        if record.request:
            record.suspect_request, record.suspect_call = record.request, record.call

    def close(self) -> None:
        """Unmap the file. Later updates are not persisted."""
        self.record.boot = 0  # one sector holds the record, so this reaches the disk only with the latest positions
        with contextlib.suppress(StorageError):
            self._flush()
        self.record, self._sync = CrashRecord.from_buffer_copy(self.record), None

    @property
    def crashed_entry_index(self) -> int:
        return self.record.suspect

    @property
    def crash_count(self) -> int:
        """The number of crashes while applying the same entry, since an operator last repaired that entry."""
        return self.record.crashes

    @property
    def crashed_call_position(self) -> tuple[int, int] | None:
        """The 0-based (request, call) position of the call that crashed the process, or None if unknown."""
        request, call = self.record.suspect_request, self.record.suspect_call
        return (request - 1, call - 1) if request else None

    @property
    def highest_applied(self) -> int:
        """The highest entry applied before the last start, restore or survival. Its callers may have replies."""
        return self.record.highest_applied

    def record_restore(self, index: int) -> None:
        """Record that the state was replaced by a snapshot at ``index``, which may be older than the state was."""
        self.record.highest_applied = max(self.record.highest_applied, self.record.applied, index)

    def record_survival(self) -> None:
        """Record durably that the suspect entry was applied, so that a power loss cannot make it look skippable."""
        self.record.highest_applied = max(self.record.highest_applied, self.record.suspect)
        self.clear_crashed_entry()

    def record_handled_error(self) -> None:
        """Record that the entry was not applied because of a handled error."""
        self.record.applying = self.record.applied

    def begin_call(self, request: int, call: int) -> None:
        """Record that this call of the entry is about to run."""
        self.record.call = call + 1
        self.record.request = request + 1

    def clear_current_call(self) -> None:
        self.record.request = self.record.call = 0

    def record_repairs(self, repairs: int) -> None:
        """Record how many operator repairs the crashing entry has. A new repair resets its crash count."""
        if self.has_new_repair(repairs):
            self.record.repairs = repairs
            self.record.crashes = self.record.suspect_request = self.record.suspect_call = 0

    def has_new_repair(self, repairs: int) -> bool:
        return repairs > self.record.repairs

    def reset_crash_count(self) -> None:
        """Reset the crash count, so that the entry that crashed the process is applied again."""
        self.record.crashes = 0

    def clear_crashed_entry(self) -> None:
        """Clear the record of the crashing entry, because it was applied or a later state was installed."""
        self.record.suspect = self.record.crashes = 0
        self._flush()

    def record_outcome(self, index: int, term: int, outcome: int) -> None:
        """Record the outcome of an entry, unless this node has applied it before."""
        record = self.record
        if index <= record.outcomes_last:
            return
        if index > record.outcomes_last + 1:
            record.outcomes_after = index - 1
        if outcome:
            indexes = record.error_indexes[:]
            slot = indexes.index(oldest := min(indexes))
            record.outcomes_after = max(record.outcomes_after, oldest)
            record.error_outcomes[slot], record.error_indexes[slot] = outcome, index
        record.outcomes_term, record.outcomes_last = term, index

    def outcome_at(self, index: int) -> int | None:
        """Return the outcome that the entry had when this node first applied it, or None if that is unknown."""
        record = self.record
        if not record.outcomes_after < index <= record.outcomes_last:
            return None
        indexes = record.error_indexes[:]
        return int(record.error_outcomes[indexes.index(index)]) if index in indexes else 0

    def record_accepted_results(self, term: int, checksum: tuple[int, int, int]) -> None:
        """Record a checksum of results, with the term of its entry. A process that dies meanwhile leaves none."""
        record = self.record
        record.accepted_term = 0
        record.accepted_results[:] = checksum
        record.accepted_term = term

    def accepted_results(self) -> tuple[int, list[int]]:
        """Return what `record_accepted_results` was last given. The term is 0 if there is nothing."""
        return self.record.accepted_term, self.record.accepted_results[:]

    def forget_outcomes(self) -> None:
        self.record.outcomes_last = self.record.outcomes_after = self.record.outcomes_term = 0
        self.record.error_indexes[:] = [0] * _ERROR_SLOTS
