"""Detect poison commands by recording the entry being applied in memory that outlives the process.

The record is a memory-mapped page of a file, so an update needs no system call. The kernel keeps the page when the
process crashes and eventually writes it to disk. After a power loss the disk may hold an older page, in which case a
crash is counted late or not at all.
"""

from __future__ import annotations

import ctypes
import mmap
from pathlib import Path

from rayraft.storage.files import write_file
from rayraft.storage.space import disk_errors, is_there

_PAGE = 4096  # fully allocated, because writing to an unallocated part on a full disk would kill the process


class DeathNotes(ctypes.Structure):
    """The layout of the marker file. Positions are 1-based, and 0 means none."""

    applying: int  # the entry being applied, or the most recent one
    applied: int  # the last entry that was applied
    request: int
    call: int
    suspect: int  # this field and the following ones describe earlier processes
    deaths: int
    suspect_request: int
    suspect_call: int
    repairs: int
    highest: int

    _fields_ = [(name, ctypes.c_uint64) for name in __annotations__]


class Deaths:
    """Counts how many times a node's process has crashed while applying the same entry.

    1. ``suspect`` is the entry at which a process last crashed, until that entry is applied; 0 means none.
    2. An exit between two entries, or because of a handled error, does not count.

    The caller stores an entry's index in ``record.applying`` before applying it, and in ``record.applied`` afterwards.
    """

    def __init__(self, notes: DeathNotes | None = None) -> None:
        """``record`` was left by earlier processes. With None, there is no history and nothing is persisted."""
        self.notes = DeathNotes() if notes is None else notes
        last, applied = self.notes.applying, self.notes.applied
        self.notes.highest = max(self.notes.highest, applied)
        if last != applied:
            self._count(last)
        self.notes.applying = self.notes.applied = 0
        self.end_calls()

    @classmethod
    def on_disk(cls, path: Path) -> Deaths:
        """Map the file at ``path``, creating it if necessary. Raises DiskFailed."""
        with disk_errors(path):
            if not is_there(path) or path.stat().st_size < _PAGE:
                write_file(path, bytes(_PAGE))
            with open(path, "r+b") as file:
                page = mmap.mmap(file.fileno(), _PAGE)
            if hasattr(mmap, "MADV_DONTFORK"):  # a forked child would keep the disk busy after the node exits
                page.madvise(mmap.MADV_DONTFORK)
        return cls(DeathNotes.from_buffer(page))

    def _count(self, index: int) -> None:
        notes = self.notes
        if notes.suspect != index:
            notes.suspect, notes.deaths, notes.repairs = index, 0, 0
            notes.suspect_request = notes.suspect_call = 0
        notes.deaths += 1
        if notes.request:
            notes.suspect_request, notes.suspect_call = notes.request, notes.call

    def close(self) -> None:
        """Unmap the file. Later updates are not persisted."""
        self.notes = DeathNotes.from_buffer_copy(self.notes)

    @property
    def suspect(self) -> int:
        return self.notes.suspect

    @property
    def count(self) -> int:
        """The number of crashes at the suspect entry since its last repair."""
        return self.notes.deaths

    @property
    def position(self) -> tuple[int, int] | None:
        """The 0-based (request, call) position within the suspect entry, or None if unknown."""
        request, call = self.notes.suspect_request, self.notes.suspect_call
        return (request - 1, call - 1) if request else None

    @property
    def reached(self) -> int:
        """The highest entry applied by an earlier process of this node. Its callers may have received replies."""
        return self.notes.highest

    def note_refused(self) -> None:
        """Record that the entry was not applied because of a handled error."""
        self.notes.applying = self.notes.applied

    def begin_call(self, request: int, call: int) -> None:
        """Record that this call of the entry is about to run."""
        self.notes.call = call + 1
        self.notes.request = request + 1

    def end_calls(self) -> None:
        self.notes.request = self.notes.call = 0

    def repaired(self, repairs: int) -> None:
        """Record the number of repairs for the suspect entry. A new repair resets its crash count."""
        if self.is_news(repairs):
            self.notes.repairs = repairs
            self.notes.deaths = self.notes.suspect_request = self.notes.suspect_call = 0

    def is_news(self, repairs: int) -> bool:
        return repairs > self.notes.repairs

    def forgive(self) -> None:
        """Reset the crash count, so that the suspect entry is applied again."""
        self.notes.deaths = 0

    def acquit(self) -> None:
        """Clear the suspect entry, because it was applied or a later state was installed."""
        self.notes.suspect = self.notes.deaths = 0
