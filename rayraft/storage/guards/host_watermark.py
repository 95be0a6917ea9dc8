"""The host watermark: a node's last synced write, recorded outside its directory.

If a directory is rolled back while its process restarts, no peer that is reachable may remember its last
acknowledgments. The machine does. The file is mapped into memory, so an update needs no system call and survives a
crash of the process. It is never synced, so its name must change with every boot.
"""

import contextlib
import mmap
from collections.abc import MutableSequence
from pathlib import Path
from typing import cast

from rayraft.storage.files import private_opener

_SEQUENCE_NUMBER, _INCARNATION = 0, 1
_BYTES = 16


class HostWatermark:
    """Two counters. They are only in memory if ``path`` is None or unusable, and the peers then vouch alone."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.counters: MutableSequence[int] = [0, 0]  # the log store writes the first one
        if path is not None:
            with contextlib.suppress(OSError), open(path, "a+b", buffering=0, opener=private_opener) as file:
                file.write(bytes(max(0, _BYTES - file.tell())))
                self.counters = cast("MutableSequence[int]", memoryview(mmap.mmap(file.fileno(), _BYTES)).cast("Q"))

    @property
    def sequence_number(self) -> int:
        """RocksDB's sequence number of the last synced write (`sync_watermark`)."""
        return self.counters[_SEQUENCE_NUMBER]

    @property
    def incarnation(self) -> int:
        """The ID of the last process that took part in the group from this machine, or 0."""
        return self.counters[_INCARNATION]

    def record_incarnation(self, incarnation: int) -> None:
        self.counters[_INCARNATION] = incarnation

    def discard(self) -> None:
        """Forget the disk after a clean stop, because all disks of a stopped group may be restored together."""
        if self._path is not None:
            with contextlib.suppress(OSError):
                self._path.unlink()
