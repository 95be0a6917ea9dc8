"""Receive the files of a snapshot (`manifest`) from its stream, straight into their final form."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from rayraft.errors import DamagedSnapshot
from rayraft.storage.files import make_directory, private_opener, sync_directory
from rayraft.storage.manifest import Manifest, SnapshotFile, verify_file

SYNC_INTERVAL_BYTES = 4 << 20  # a file system may flush all dirty data before it completes a log sync


class IncomingFiles:
    """The files of one partially received snapshot. All progress is in ``directory``, so it survives a restart.

    1. The files before ``offset`` are complete, and no later file has been started.
    2. A file that is already on this disk is linked instead of received. The transfer of a newer snapshot therefore
       continues where that of the previous one ended.
    3. Each file is verified and synced before `finish` returns, usually as soon as it is complete.
    """

    def __init__(self, manifest: Manifest, directory: Path, local: Mapping[SnapshotFile, Path]) -> None:
        """``local`` maps files that this disk may have to their directories. All methods raise OSError."""
        make_directory(directory)
        self.manifest, self._directory, self._local = manifest, directory, local
        self._remaining = manifest.files[::-1]
        self._verified: set[str] = set()
        self._received = self._unsynced = 0  # of the current file
        self.offset = len(manifest.encode())
        self._skip_available_files()

    def _skip_available_files(self) -> None:
        while self._remaining:
            file = self._remaining[-1]
            path = self._directory / file.name
            if not path.exists() and not self._link(file, path):
                open(path, "wb", opener=private_opener).close()
            self._received = min(path.stat().st_size, file.size)
            self.offset += self._received
            if self._received < file.size:
                return
            self._remaining.pop()

    def _link(self, file: SnapshotFile, path: Path) -> bool:
        with contextlib.suppress(OSError):
            if (
                file.is_immutable
                and file in self._local
                and (self._local[file] / file.name).stat().st_size == file.size
            ):
                os.link(self._local[file] / file.name, path)
                return True
        return False

    def write(self, offset: int, data: bytes) -> int:
        """Store the part of a chunk that continues the stream, and return the new offset."""
        end = offset + len(data)
        while self._remaining and offset <= self.offset < end:
            file, start = self._remaining[-1], self.offset - offset
            piece = data[start : start + file.size - self._received]
            self.offset, self._received = self.offset + len(piece), self._received + len(piece)
            self._unsynced += len(piece)
            with open(self._directory / file.name, "ab", opener=private_opener) as stream:
                stream.write(piece)
                if self._unsynced >= SYNC_INTERVAL_BYTES:
                    self._unsynced = 0
                    stream.flush()
                    os.fsync(stream.fileno())
            if self._received == file.size:
                self._remaining.pop()
                with contextlib.suppress(DamagedSnapshot):  # `finish` reports it
                    self._verify_and_sync(file)
                self._skip_available_files()
        # Surplus bytes belong to another node's version of the snapshot. Counting them leads to `finish`, which fails.
        return self.offset if self._remaining else max(self.offset, end)

    def _verify_and_sync(self, file: SnapshotFile) -> None:
        verify_file(self._directory, file)
        with open(self._directory / file.name, "rb") as stream:
            os.fsync(stream.fileno())
        self._verified.add(file.name)

    def finish(self) -> None:
        """Make all files durable. Raises DamagedSnapshot."""
        for file in self.manifest.files:
            if file.name not in self._verified:
                self._verify_and_sync(file)
        sync_directory(self._directory)
