"""Receive the files of a snapshot (`manifest`) from its stream, straight into their final form."""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from rayraft.errors import DamagedSnapshot
from rayraft.storage.files import file_size, make_directory, private_opener, sync_directory, sync_file
from rayraft.storage.snapshot.manifest import Manifest, SnapshotFile, verify_content

SYNC_INTERVAL_BYTES = 4 << 20  # a file system may flush all dirty data before it completes a log sync
_UNVERIFIED_SUFFIX = ".unverified"


class IncomingFiles:
    """The files of one partially received snapshot. All progress is in ``directory``, so it survives a restart.

    1. Files are named by their content. The transfer of a newer snapshot therefore skips what an earlier one delivered.
    2. A file loses its `_UNVERIFIED_SUFFIX` only once it is verified and synced, so no file is read twice.
    3. The files before ``offset`` have their full size. A damaged one is reported by `move_to`, because the sender
       recognizes a rejection only after its last chunk.

    All methods raise OSError.
    """

    def __init__(self, manifest: Manifest, directory: Path, local: Mapping[SnapshotFile, Path]) -> None:
        """``local`` maps the files of this node's own snapshots to their directories. They are linked, not received."""
        make_directory(directory)
        self.manifest, self._directory = manifest, directory
        for file in manifest.files:
            if file.is_immutable and file in local and file_size(source := local[file] / file.name) == file.size:
                with contextlib.suppress(OSError):  # it is already here, or the file system has no hard links
                    os.link(source, self._path(file))
        self._remaining = manifest.files[::-1]
        self._damage: DamagedSnapshot | None = None
        self._received = self._unsynced = 0  # of the current file
        self._later_bytes = sum(file.size for file in manifest.files if not self._path(file).exists())
        self.offset = len(manifest.encode())
        self._start_next_file()

    @property
    def missing_bytes(self) -> int:
        """The disk space that the rest of the transfer needs."""
        return self._later_bytes + (self._remaining[-1].size - self._received if self._remaining else 0)

    def _path(self, file: SnapshotFile, suffix: str = "") -> Path:
        return self._directory / f"{_content_name(file)}{suffix}"

    def _start_next_file(self) -> None:
        while self._remaining:
            file = self._remaining[-1]
            if self._path(file).exists():
                self.offset += self._remaining.pop().size
                continue
            with open(self._path(file, _UNVERIFIED_SUFFIX), "ab", opener=private_opener) as stream:
                self._received = stream.truncate(min(stream.tell(), file.size))
            self.offset, self._later_bytes = self.offset + self._received, self._later_bytes - file.size
            if self._received < file.size:
                return
            self._complete(self._remaining.pop())

    def write(self, offset: int, data: bytes) -> int:
        """Store the part of a chunk that continues the stream, and return the new offset."""
        while self._remaining and offset <= self.offset < offset + len(data):
            file, start = self._remaining[-1], self.offset - offset
            piece = data[start : start + file.size - self._received]
            with open(self._path(file, _UNVERIFIED_SUFFIX), "ab", opener=private_opener) as stream:
                stream.write(piece)
                self._unsynced += len(piece)
                if self._unsynced >= SYNC_INTERVAL_BYTES:
                    self._unsynced = 0
                    stream.flush()
                    os.fsync(stream.fileno())
            self.offset, self._received = self.offset + len(piece), self._received + len(piece)
            if self._received == file.size:
                self._complete(self._remaining.pop())
                self._start_next_file()
        # Surplus bytes belong to another node's version of the snapshot. Counting them ends the transfer.
        return self.offset if self._remaining else max(self.offset, offset + len(data))

    def _complete(self, file: SnapshotFile) -> None:
        path = self._path(file, _UNVERIFIED_SUFFIX)
        with open(path, "rb") as stream:
            try:
                verify_content(stream, file, f"received in {self._directory}")
            except DamagedSnapshot as error:
                self._damage = error
                return
            sync_file(stream)
        path.rename(self._path(file))

    def move_to(self, target: Path) -> None:
        """Durably give the files their own names in the directory ``target``. Raises DamagedSnapshot."""
        if self._damage is not None or self._remaining:
            for file in self.manifest.files:
                self._path(file, _UNVERIFIED_SUFFIX).unlink(missing_ok=True)
            raise self._damage or DamagedSnapshot(f"the snapshot received in {self._directory} is incomplete")
        for file in self.manifest.files:
            self._path(file).rename(target / file.name)
        sync_directory(target)


def unusable_files(manifest: Manifest, directory: Path) -> list[Path]:
    """Return the files that earlier transfers left in ``directory`` and that a new transfer does not reuse."""
    reusable = {_content_name(file) for file in manifest.files if file.is_immutable}
    return [path for path in directory.glob("*") if path.name.removesuffix(_UNVERIFIED_SUFFIX) not in reusable]


def _content_name(file: SnapshotFile) -> str:
    return f"{file.name}-{file.size}-{file.crc:08x}"
