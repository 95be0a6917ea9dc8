"""Hold a snapshot while its chunks arrive, until it is verified and ready to join the node's snapshots."""

import contextlib
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from rayraft.errors import DamagedSnapshot, DiskFull
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import (
    discard_in_background,
    file_size,
    make_temporary_directory,
    private_opener,
    remove_in_background,
    sync_file,
)
from rayraft.storage.snapshot.file_format import HEADER_BYTES, snapshot_stem, verify_snapshot
from rayraft.storage.snapshot.incoming_files import IncomingFiles, unusable_files
from rayraft.storage.snapshot.manifest import MANIFEST_MAGIC, Manifest, SnapshotFile, manifest_length, read_manifest
from rayraft.storage.space import check_free_space, translate_disk_errors

_PARTIAL_SUFFIX = ".part"
_FILES_DIRECTORY = "incoming"


class SnapshotInbox:
    """The partially received snapshot in a node's snapshot directory. All methods raise DiskFailed.

    1. At most one snapshot is partially received. It can be resumed after a crash, since all of it is verified.
    2. Its ``.part`` file has a plain snapshot or a manifest. The files of a manifest go to `IncomingFiles`.
    3. It never uses space that the log needs: it is removed when space runs low.
    """

    def __init__(self, directory: Path, local_files: Callable[[], Mapping[SnapshotFile, Path]]) -> None:
        """``local_files`` returns the files of the node's complete snapshots, with their directories."""
        self._directory, self._files_directory = directory, directory / _FILES_DIRECTORY
        self._local_files = local_files
        self._files: IncomingFiles | None = None

    def _part(self, meta: SnapshotMeta) -> Path:
        return self._directory / f"{snapshot_stem(meta)}{_PARTIAL_SUFFIX}"

    def receive(self, meta: SnapshotMeta, offset: int, data: bytes, total: int) -> int:
        """See `SnapshotStore.receive`."""
        part = self._part(meta)
        with self._discarding_if_disk_full():
            if not offset and not _may_continue(part, data):
                self._remove_parts()
            if (files := self._incoming_files(meta)) is None:
                if offset != (stored := file_size(part) or 0):
                    return stored
                # Only the whole manifest tells how much of its stream is already on this disk.
                has_files = (_start_of(part) + data[:HEADER_BYTES]).startswith(MANIFEST_MAGIC)
                check_free_space(self._directory, max(0 if has_files else total - stored, len(data)))
                with open(part, "ab", opener=private_opener) as file:
                    file.write(data)
                if (files := self._incoming_files(meta, is_new=True)) is None:
                    return stored + len(data)
            if not offset <= files.offset < offset + len(data):
                return files.offset
            check_free_space(self._directory, files.missing_bytes)
            return files.write(offset, data)

    def _incoming_files(self, meta: SnapshotMeta, *, is_new: bool = False) -> IncomingFiles | None:
        """Return the receiver of a snapshot's files once its manifest has arrived, or None for a plain snapshot."""
        if self._files is not None and (self._files.manifest.index, self._files.manifest.term) == (
            meta.index,
            meta.term,
        ):
            return self._files
        if (manifest := _received_manifest(self._part(meta), meta)) is None:
            return None
        if is_new and (unusable := unusable_files(manifest, self._files_directory)):
            trash = make_temporary_directory(self._directory)
            for path in unusable:
                path.rename(trash / path.name)
            remove_in_background([trash])
        self._files = IncomingFiles(manifest, self._files_directory, self._local_files())
        return self._files

    @contextlib.contextmanager
    def completed(self, meta: SnapshotMeta) -> Iterator[tuple[Path, Path | None]]:
        """Yield the verified, durable snapshot and the directory with its files, for the caller to rename.

        Raises DamagedSnapshot, or KeyError if nothing was received. Intact files are kept for the next attempt.
        """
        part = self._part(meta)
        with self._discarding_if_disk_full():
            if file_size(part) is None:
                raise KeyError(f"nothing received for {part}")
            files = self._incoming_files(meta)
            staging = None if files is None else make_temporary_directory(self._directory)
            try:
                with open(part, "r+b") as file:
                    if files is None or staging is None:
                        verify_snapshot(file, meta, str(part))
                    else:
                        files.move_to(staging)
                    sync_file(file)
                yield part, staging
            finally:
                self._remove_parts()
                if staging is not None and staging.exists():
                    remove_in_background([staging])

    def discard_up_to(self, meta: SnapshotMeta) -> None:
        """Remove what was received, unless it belongs to a snapshot after ``meta``."""
        with translate_disk_errors(self._directory):
            parts = list(self._directory.glob(f"*{_PARTIAL_SUFFIX}"))
            old = [part for part in parts if part.stem <= snapshot_stem(meta)]
            if old == parts:
                self._files = None
                old += self._directory.glob(_FILES_DIRECTORY)
            discard_in_background(old)

    def discard(self) -> None:
        """Free the space of everything that was received, before returning."""
        with translate_disk_errors(self._directory):
            self._remove_parts()
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self._files_directory)

    def _remove_parts(self) -> None:
        self._files = None
        for path in self._directory.glob(f"*{_PARTIAL_SUFFIX}"):
            path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _discarding_if_disk_full(self) -> Iterator[None]:
        try:
            with translate_disk_errors(self._directory):
                yield
        except DiskFull:
            self.discard()
            raise


def _start_of(part: Path) -> bytes:
    try:
        with open(part, "rb") as file:
            return file.read(HEADER_BYTES)
    except FileNotFoundError:
        return b""


def _may_continue(part: Path, first_chunk: bytes) -> bool:
    """Return whether ``part`` has the start of this stream. Two nodes' snapshots of one entry have different files."""
    start = _start_of(part)
    if not (start.startswith(MANIFEST_MAGIC) or first_chunk.startswith(MANIFEST_MAGIC)):
        return bool(start)
    return bool(start) and start.startswith(first_chunk[: len(start)])  # this includes the manifest's checksum


def _received_manifest(part: Path, meta: SnapshotMeta) -> Manifest | None:
    if (length := manifest_length(_start_of(part))) is None or length > (file_size(part) or 0):
        return None
    with open(part, "r+b") as file, contextlib.suppress(DamagedSnapshot):  # `completed` rejects it
        manifest = read_manifest(file, meta, str(part))
        file.truncate(length)  # the rest of the chunk belongs to the first file
        return manifest
    return None
