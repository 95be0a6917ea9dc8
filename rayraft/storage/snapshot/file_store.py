"""Store snapshots as files named by index and term."""

import contextlib
import io
import os
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from rayraft.errors import DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import (
    TEMPORARY_SUFFIX,
    discard_in_background,
    file_size,
    make_directory,
    make_temporary_directory,
    private_opener,
    remove_in_background,
    sync_directory,
    sync_file,
    write_file,
)
from rayraft.storage.snapshot.file_format import HEADER_BYTES, snapshot_stem, verify_snapshot, write_snapshot
from rayraft.storage.snapshot.inbox import SnapshotInbox
from rayraft.storage.snapshot.manifest import (
    Manifest,
    SnapshotFile,
    describe_files,
    read_manifest,
    read_range,
    verify_file,
)
from rayraft.storage.space import check_free_space, free_space, translate_disk_errors

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_SNAPSHOT_FILE_SUFFIX = ".snapshot"
_FILES_SUFFIX = ".files"  # the directory with the files that a snapshot's manifest lists
_BUFFER_BYTES = 1 << 20
_SYNC_INTERVAL_BYTES = 4 << 20  # bytes; delays a log sync by 10 ms (40 ms for 16 MiB, 140 ms for 300 MB)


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
       received one belongs to the `SnapshotInbox`.
    3. Partial snapshots never use space that the log needs: they are removed when space runs low.
    4. If the ``.snapshot`` file is a manifest (`rayraft.storage.snapshot.manifest`), its files were durable before it.
       `size`, `read` and `receive` treat the manifest and its files as one stream.
    """

    def __init__(self, directory: str | Path) -> None:
        """Open or create the directory and remove partially saved snapshots. Raises DiskFailed."""
        self._directory = Path(directory)
        self._inbox = SnapshotInbox(self._directory, self._local_files)
        self._publishing = threading.Lock()  # a thread may commit a snapshot while another is received or discarded
        with translate_disk_errors(self._directory):
            make_directory(self._directory)
            for path in self._directory.iterdir():
                if path.suffix == TEMPORARY_SUFFIX:
                    shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink(missing_ok=True)

    def save(
        self, meta: SnapshotMeta, write: Callable[[BinaryIO], None], check: Callable[[Path], None] | None = None
    ) -> int:
        """See `SnapshotStore`. Raises DiskFailed, or DiskFull while the log still has free space.

        ``check`` gets the complete file before it becomes a snapshot, and may raise to prevent that. Exceptions from
        ``write`` and ``check`` other than OSError propagate unchanged.
        """
        final = self._path(meta)
        temporary = self._temporary_path(meta, os.getpid())
        with translate_disk_errors(final):
            try:
                with _LowPriorityWriter(temporary) as file:
                    size = write_snapshot(file, meta, write)
                    sync_file(file)
                if check is not None:
                    check(temporary)
                os.replace(temporary, final)
            except BaseException:
                temporary.unlink(missing_ok=True)
                raise
            sync_directory(self._directory)
        return size

    def bytes_saved_so_far(self, meta: SnapshotMeta, process: int) -> int | None:
        """Return how many bytes a forked child has saved so far, or None if it has not started or has finished."""
        with translate_disk_errors(self._directory):
            return file_size(self._temporary_path(meta, process))

    def remove_unfinished_save(self, meta: SnapshotMeta, process: int) -> None:
        """Remove the partially saved snapshot of a forked child that has exited."""
        if self.bytes_saved_so_far(meta, process) is not None:
            remove_in_background([self._temporary_path(meta, process)])

    def new_staging_directory(self) -> Path:
        """Return an empty directory for the files of a snapshot, to pass to `commit_files`. Raises OSError."""
        return make_temporary_directory(self._directory)

    def commit_files(self, meta: SnapshotMeta, staging: Path, known: dict[str, SnapshotFile]) -> None:
        """Durably make the files in ``staging`` a snapshot. See `describe_files` for ``known``. Raises DiskFailed."""
        with translate_disk_errors(staging):
            manifest = Manifest(meta.index, meta.term, describe_files(staging, known))
            sync_directory(staging)
            with self._publishing:
                if self._path(meta).exists():
                    remove_in_background([staging])
                else:
                    self._publish_files(meta, staging)
                    write_file(self._path(meta), manifest.encode())

    def _publish_files(self, meta: SnapshotMeta, directory: Path) -> None:
        shutil.rmtree(self._files_path(meta), ignore_errors=True)  # left by a crash before its manifest was written
        directory.rename(self._files_path(meta))
        sync_directory(self._directory)

    def files(self, meta: SnapshotMeta) -> tuple[Path | None, list[SnapshotFile]]:
        """Return a snapshot's directory and files, if it has any. Raises NoSnapshot or DamagedSnapshot."""
        with self._open(meta) as file, translate_disk_errors(self._path(meta)):
            manifest = read_manifest(file, meta, str(self._path(meta)))
        return (None, []) if manifest is None else (self._files_path(meta), manifest.files)

    def has_files(self, meta: SnapshotMeta) -> bool:
        return self._files_path(meta).exists()

    def free_bytes(self) -> int:
        with translate_disk_errors(self._directory):
            free, _ = free_space(self._directory)
        return free

    def _manifest_to_send(self, file: BinaryIO, meta: SnapshotMeta) -> Manifest | None:
        """A damaged manifest is sent as it is, so that the receiver's rejection triggers a scrub."""
        with contextlib.suppress(DamagedSnapshot):
            return read_manifest(file, meta, "")
        return None

    def size(self, meta: SnapshotMeta) -> int:
        with translate_disk_errors(self._path(meta)), self._open(meta) as file:
            manifest = self._manifest_to_send(file, meta)
            return os.fstat(file.fileno()).st_size if manifest is None else manifest.total_bytes

    def read(self, meta: SnapshotMeta, offset: int, length: int) -> bytes:
        with translate_disk_errors(self._path(meta)), self._open(meta) as file:
            if (manifest := self._manifest_to_send(file, meta)) is None:
                return os.pread(file.fileno(), length, offset)
            try:
                return read_range(manifest, self._files_path(meta), offset, length)
            except FileNotFoundError as error:
                raise NoSnapshot(f"no snapshot file {error.filename}") from None

    def load(self, meta: SnapshotMeta) -> BinaryIO:
        """See `SnapshotStore`. The file is read twice, so that unverified data is never returned.

        For a snapshot with `files`, this is the state in memory. Only the sizes of the large files are verified,
        because RocksDB verifies each block that it reads.
        """
        directory, files = self.files(meta)
        if directory is not None:
            with translate_disk_errors(directory):
                for listed in files:
                    if not listed.is_immutable or file_size(directory / listed.name) != listed.size:
                        verify_file(directory, listed)
            return FileSnapshotStore(directory).load(meta)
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

        This leaves out immutable files, which `verify_files` checks. Raises DamagedSnapshot, or NoSnapshot if it does
        not exist.
        """
        directory, files = self.files(meta)
        if directory is not None:
            self.verify_files(meta, [file for file in files if not file.is_immutable])
            return
        with self._open(meta) as file, translate_disk_errors(self._path(meta)):
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            verify_snapshot(file, meta, str(self._path(meta)))

    def verify_files(self, meta: SnapshotMeta, files: list[SnapshotFile] | None = None) -> None:
        """Like `verify`, for some of a snapshot's files, by default all."""
        with translate_disk_errors(self._files_path(meta)):
            for file in self.files(meta)[1] if files is None else files:
                verify_file(self._files_path(meta), file, uncached=True)

    def verify_sizes(self, meta: SnapshotMeta) -> None:
        """Like `verify_files`, but read only the files that are missing or have the wrong size."""
        with translate_disk_errors(directory := self._files_path(meta)):
            suspect = [file for file in self.files(meta)[1] if file_size(directory / file.name) != file.size]
        self.verify_files(meta, suspect)

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int = 0) -> int:
        """See `SnapshotStore`. Chunks that arrive after `finish` are ignored too. Raises DiskFailed."""
        if file_size(self._path(meta)) is not None:
            return self.size(meta)
        return self._inbox.receive(meta, offset, data, total)

    def _local_files(self) -> dict[SnapshotFile, Path]:
        local: dict[SnapshotFile, Path] = {}
        for path in self._directory.glob(f"*{_SNAPSHOT_FILE_SUFFIX}"):
            with contextlib.suppress(ValueError, NoSnapshot, DamagedSnapshot):
                index, term = map(int, path.stem.split("-"))
                local |= dict.fromkeys(self.files(SnapshotMeta(index, term))[1], path.with_suffix(_FILES_SUFFIX))
        return local

    def finish(self, meta: SnapshotMeta) -> None:
        """See `SnapshotStore`. Does nothing if the snapshot exists. Raises KeyError if nothing was received."""
        if file_size(self._path(meta)) is not None:
            return
        with self._inbox.completed(meta) as (part, files), self._publishing:
            if file_size(self._path(meta)) is None:  # otherwise this node has just saved its own
                if files is not None:
                    self._publish_files(meta, files)
                os.replace(part, self._path(meta))
                sync_directory(self._directory)

    def discard_except(self, keep: SnapshotMeta, *in_use: SnapshotMeta) -> None:
        """See `SnapshotStore`. Keeps a snapshot that a forked child is still saving. Raises DiskFailed."""
        kept = {snapshot_stem(meta) for meta in (keep, *in_use)}
        with translate_disk_errors(self._directory), self._publishing:
            discard_in_background(
                path
                for path in sorted(self._directory.iterdir(), reverse=True)  # each manifest before its files
                if path.suffix in (_SNAPSHOT_FILE_SUFFIX, _FILES_SUFFIX) and path.stem not in kept
            )
        self._inbox.discard_up_to(keep)

    def discard_partial(self) -> None:
        """Remove partially received snapshots to free space. Raises DiskFailed."""
        self._inbox.discard()

    def _path(self, meta: SnapshotMeta) -> Path:
        return self._directory / f"{snapshot_stem(meta)}{_SNAPSHOT_FILE_SUFFIX}"

    def _temporary_path(self, meta: SnapshotMeta, process: int) -> Path:
        """Return the temporary path. It includes the PID, so that a forked child and its parent never share one."""
        return self._path(meta).with_suffix(f"{_SNAPSHOT_FILE_SUFFIX}.{process}{TEMPORARY_SUFFIX}")

    def _files_path(self, meta: SnapshotMeta) -> Path:
        return self._path(meta).with_suffix(_FILES_SUFFIX)

    def _open(self, meta: SnapshotMeta) -> BinaryIO:
        try:
            return open(self._path(meta), "rb")
        except FileNotFoundError:
            raise NoSnapshot(f"no snapshot {self._path(meta)}") from None
