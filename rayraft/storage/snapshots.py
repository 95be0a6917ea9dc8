"""Store snapshots as files named by index and term."""

from __future__ import annotations

import contextlib
import io
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from rayraft.errors import DamagedSnapshot, DiskFull
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import make_directory, private_opener, sync_directory
from rayraft.storage.snapshot_format import HEADER_BYTES, verify_snapshot, write_snapshot
from rayraft.storage.space import check_free_space, translate_disk_errors

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_SNAPSHOT_FILE_SUFFIX = ".snapshot"
_PARTIAL_SUFFIX = ".part"  # partially received
_TEMPORARY_SUFFIX = ".tmp"  # partially saved
_BUFFER_BYTES = 1 << 20
_SYNC_INTERVAL_BYTES = 4 << 20  # bytes; delays a log sync by 10 ms (40 ms for 16 MiB, 140 ms for 300 MB)
_TRUNCATE_CHUNK_BYTES = 2 << 20  # bytes; delays a log sync by 8 ms (20 ms for 8 MiB, 60 to 140 ms for a whole file)
_TRUNCATE_DELAY_SECONDS = 0.02  # seconds


class NoSnapshot(KeyError):
    """The snapshot's file does not exist."""


class _LowPriorityWriter(io.BufferedWriter):
    """Writes a snapshot at lower priority than the log on the same disk.

    It raises DiskFull rather than use the disk's reserve. It also syncs every ``_SYNC_INTERVAL_BYTES`` bytes, because a
    file system may flush all dirty data, however much, before it completes a log sync.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "wb", opener=private_opener), _BUFFER_BYTES)
        self._directory = path.parent
        self._unsynced_bytes = 0

    def write(self, data: ReadableBuffer, /) -> int:
        size = memoryview(data).nbytes
        check_free_space(self._directory, size)
        written = super().write(data)
        self._unsynced_bytes += size
        if self._unsynced_bytes >= _SYNC_INTERVAL_BYTES:
            self._unsynced_bytes = 0
            self.flush()
            getattr(os, "fdatasync", os.fsync)(self.fileno())
        return written


class FileSnapshotStore:
    """The snapshots of one node. All state is in the directory, so a forked child can save for its parent.

    1. A file whose name ends in ``.snapshot`` is complete and durable: it is synced before it is renamed.
    2. Partial snapshots have other suffixes. A partially saved one is removed when the store is reopened. A partially
       received one can be resumed, since `finish` verifies all of it. At most one is partially received.
    3. Partial snapshots never use space that the log needs: they are removed when space runs low.
    """

    def __init__(self, directory: str | Path) -> None:
        """Open or create the directory and remove partially saved snapshots. Raises DiskFailed."""
        self._directory = Path(directory)
        with translate_disk_errors(self._directory):
            make_directory(self._directory)
            for path in self._directory.iterdir():
                if path.suffix == _TEMPORARY_SUFFIX:
                    path.unlink(missing_ok=True)

    def save(self, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        """See `SnapshotStore`. Raises DiskFailed, or DiskFull while the log still has free space.

        Exceptions from ``write`` other than OSError propagate unchanged.
        """
        final = self._path(meta)
        temporary = self._temporary_path(meta, os.getpid())
        with translate_disk_errors(final):
            try:
                with _LowPriorityWriter(temporary) as file:
                    size = write_snapshot(file, meta, write)
                    _sync(file)
                os.replace(temporary, final)
            except BaseException:
                temporary.unlink(missing_ok=True)
                raise
            sync_directory(self._directory)
        return size

    def bytes_saved_so_far(self, meta: SnapshotMeta, process: int) -> int | None:
        """Return how many bytes a forked child has saved so far, or None if it has not started or has finished."""
        with translate_disk_errors(self._directory):
            return _size(self._temporary_path(meta, process))

    def remove_unfinished_save(self, meta: SnapshotMeta, process: int) -> None:
        """Remove the partially saved snapshot of a forked child that has exited."""
        if self.bytes_saved_so_far(meta, process) is not None:
            _remove_in_background([self._temporary_path(meta, process)])

    def size(self, meta: SnapshotMeta) -> int:
        size = _size(self._path(meta))
        if size is None:
            raise NoSnapshot(f"no snapshot {self._path(meta)}")
        return size

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        with translate_disk_errors(self._path(meta)), self._open(meta) as file:
            return os.pread(file.fileno(), length, offset)

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        """See `SnapshotStore`. The file is read twice, so that unverified data is never returned."""
        file = self._open(meta)
        try:
            with translate_disk_errors(self._path(meta)):
                verify_snapshot(file, meta, str(self._path(meta)))
                file.seek(HEADER_BYTES)
        except BaseException:
            file.close()
            raise
        return file

    def verify(self, meta: SnapshotMeta) -> None:
        """Verify a saved snapshot, bypassing the page cache. This can run in a separate thread.

        Raises DamagedSnapshot, or NoSnapshot if it does not exist.
        """
        with self._open(meta) as file, translate_disk_errors(self._path(meta)):
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            verify_snapshot(file, meta, str(self._path(meta)))

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        """See `SnapshotStore`. Chunks that arrive after `finish` are ignored too. Raises DiskFailed."""
        whole = _size(self._path(meta))
        if whole is not None:
            return whole
        part = self._partial_path(meta)
        with self._discard_partial_if_disk_full(part):
            stored = _size(part) or 0
            if offset != stored:
                return stored
            if not stored:
                self.discard_partial()
            check_free_space(self._directory, max(total - stored, len(data)))
            with open(part, "ab", opener=private_opener) as file:
                file.write(data)
            return stored + len(data)

    def finish(self, meta: SnapshotMeta) -> None:
        """See `SnapshotStore`. Does nothing if the snapshot exists. Raises KeyError if nothing was received."""
        part = self._partial_path(meta)
        if _size(self._path(meta)) is not None:
            return
        if _size(part) is None:
            raise KeyError(f"nothing received for {self._path(meta)}")
        with self._discard_partial_if_disk_full(part):
            try:
                with open(part, "r+b") as file:
                    verify_snapshot(file, meta, str(part))
                    _sync(file)
            except DamagedSnapshot:
                part.unlink()
                raise
            os.replace(part, self._path(meta))
            sync_directory(self._directory)

    def discard_except(self, keep: SnapshotMeta) -> None:
        """See `SnapshotStore`. Keeps a snapshot that a forked child is still saving. Raises DiskFailed."""
        with translate_disk_errors(self._directory):
            keep_path, old = self._path(keep), []
            for path in self._directory.iterdir():
                newer = path.suffix == _PARTIAL_SUFFIX and path.stem > keep_path.stem
                if path.suffix in (_SNAPSHOT_FILE_SUFFIX, _PARTIAL_SUFFIX) and path != keep_path and not newer:
                    old.append(path.rename(path.with_name(f"{path.name}.old{_TEMPORARY_SUFFIX}")))
        if old:
            _remove_in_background(old)

    def discard_partial(self) -> None:
        """Remove partially received snapshots to free space. Raises DiskFailed."""
        with translate_disk_errors(self._directory):
            for path in self._directory.iterdir():
                if path.suffix == _PARTIAL_SUFFIX:
                    path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _discard_partial_if_disk_full(self, part: Path) -> Iterator[None]:
        try:
            with translate_disk_errors(part):
                yield
        except DiskFull:
            self.discard_partial()
            raise

    def _path(self, meta: SnapshotMeta) -> Path:
        return self._directory / f"{meta.index:020d}-{meta.term:020d}{_SNAPSHOT_FILE_SUFFIX}"

    def _temporary_path(self, meta: SnapshotMeta, process: int) -> Path:
        """Return the temporary path. It includes the PID, so that a forked child and its parent never share one."""
        return self._path(meta).with_suffix(f"{_SNAPSHOT_FILE_SUFFIX}.{process}{_TEMPORARY_SUFFIX}")

    def _partial_path(self, meta: SnapshotMeta) -> Path:
        return self._path(meta).with_suffix(_PARTIAL_SUFFIX)

    def _open(self, meta: SnapshotMeta) -> BinaryIO:
        try:
            return open(self._path(meta), "rb")
        except FileNotFoundError:
            raise NoSnapshot(f"no snapshot {self._path(meta)}") from None


def _remove_in_background(files: Sequence[Path]) -> None:
    threading.Thread(target=_remove, args=(files,), name="rayraft-discard", daemon=True).start()


def _remove(files: Sequence[Path]) -> None:
    """Remove files incrementally: freeing a few hundred megabytes at once blocks log syncs for 0.1 s.

    A file that cannot be removed now is removed the next time the store is opened.
    """
    for path in files:
        with contextlib.suppress(OSError):
            for size in range(path.stat().st_size - _TRUNCATE_CHUNK_BYTES, 0, -_TRUNCATE_CHUNK_BYTES):
                os.truncate(path, size)
                time.sleep(_TRUNCATE_DELAY_SECONDS)
            path.unlink(missing_ok=True)


def _size(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return None


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
