"""Note which entry a node is applying, in memory that outlives the process: this finds a command that ends it.

One page of a file is mapped into memory, so that a note needs no system call. After the death of the process the kernel
still has the page, and writes it to the disk some time later. After a loss of power the disk may have an older page:
then a death is counted later, or not at all.
"""

from __future__ import annotations

import ctypes
import mmap
from pathlib import Path

from rayraft.storage.files import write_file
from rayraft.storage.space import disk_errors, is_there

_PAGE = 4096  # the file has the whole page: writing to a part that a full disk has no room for would end the process


class DeathNotes(ctypes.Structure):
    """The notes in the order of the file. Positions count from 1 here, and 0 means none."""

    applying: int  # the entry that is being applied, or was the last one
    applied: int  # the last entry that was applied
    request: int
    call: int
    suspect: int  # this and the rest: of all processes before this one
    deaths: int
    suspect_request: int
    suspect_call: int
    repairs: int
    highest: int

    _fields_ = [(name, ctypes.c_uint64) for name in __annotations__]


class Deaths:
    """Counts how often the processes of one node have ended while they applied the same entry.

    1. ``suspect`` is the entry at which a process ended last, until that entry is applied; 0 means none.
    2. A process that ends between two entries, or by an error that it has noticed, does not count.

    Whoever applies an entry notes its index in ``notes.applying``, and in ``notes.applied`` when that is done.
    """

    def __init__(self, notes: DeathNotes | None = None) -> None:
        """``notes`` are those of the processes before. With None nothing is known, and nothing is kept."""
        self.notes = DeathNotes() if notes is None else notes
        last, applied = self.notes.applying, self.notes.applied
        self.notes.highest = max(self.notes.highest, applied)
        if last != applied:
            self._count(last)
        self.notes.applying = self.notes.applied = 0
        self.end_calls()

    @classmethod
    def on_disk(cls, path: Path) -> Deaths:
        """Use the file at ``path``, and create it if it is missing. Raises DiskFailed."""
        with disk_errors(path):
            if not is_there(path) or path.stat().st_size < _PAGE:
                write_file(path, bytes(_PAGE))
            with open(path, "r+b") as file:
                page = mmap.mmap(file.fileno(), _PAGE)
            if hasattr(mmap, "MADV_DONTFORK"):  # a forked child would keep the disk in use after the node's end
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
        """Release the disk. What is noted from now on is lost."""
        self.notes = DeathNotes.from_buffer_copy(self.notes)

    @property
    def suspect(self) -> int:
        return self.notes.suspect

    @property
    def count(self) -> int:
        """How often a process has ended at the suspect since its last repair."""
        return self.notes.deaths

    @property
    def position(self) -> tuple[int, int] | None:
        """(request, call) in the suspect, counted from 0, or None if that is not known."""
        request, call = self.notes.suspect_request, self.notes.suspect_call
        return (request - 1, call - 1) if request else None

    @property
    def reached(self) -> int:
        """The last entry that an earlier process of this node has applied: its callers may have an answer."""
        return self.notes.highest

    def note_refused(self) -> None:
        """Note that the entry was not applied, and that the process has noticed why."""
        self.notes.applying = self.notes.applied

    def begin_call(self, request: int, call: int) -> None:
        """Note that this call of the entry is about to be made."""
        self.notes.call = call + 1
        self.notes.request = request + 1

    def end_calls(self) -> None:
        self.notes.request = self.notes.call = 0

    def repaired(self, repairs: int) -> None:
        """Note how many repairs the suspect has. With a new one it gets all its chances again."""
        if self.is_news(repairs):
            self.notes.repairs = repairs
            self.notes.deaths = self.notes.suspect_request = self.notes.suspect_call = 0

    def is_news(self, repairs: int) -> bool:
        return repairs > self.notes.repairs

    def forgive(self) -> None:
        """Let the suspect be applied again, as if nothing had happened."""
        self.notes.deaths = 0

    def acquit(self) -> None:
        """Forget the suspect, because it was applied, or a state from behind it is here."""
        self.notes.suspect = self.notes.deaths = 0
