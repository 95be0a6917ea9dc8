"""Read and write the file of a backup: a header that says what it holds, then a snapshot as nodes keep them.

1. A file under its own name is whole and durable: it was synced before it got that name.
2. Only its owner can access it, like the disks of nodes.
3. A checksum covers every byte. A file that is too short or too long is refused as well.
4. The snapshot has no sessions. If a client of the old group had sent a command without an answer, it fails in the new
   group (SessionExpired) where it may have been applied. No command is applied twice.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from rayraft.errors import DamagedBackup, DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import private, sync_directory
from rayraft.storage.snapshot_format import verify_snapshot
from rayraft.storage.space import disk_errors

_MAGIC = b"rayraft backup\x01\n"  # the byte before the last is the version of this format
_WRITING = "writing the backup"
_PREFIX = struct.Struct(f">{len(_MAGIC)}sII")  # magic, bytes of the header, crc32 of the header
_MAX_HEADER = 256 << 20  # a longer one is damaged; the header has the class and the arguments of its constructor


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup holds. ``machine`` is pickled code: unpickle it only to restore, never to look at the file."""

    group: str
    cluster_id: str
    index: int  # the last entry in the state, which has every command that was acknowledged before the backup began
    term: int
    taken_at: float  # seconds since 1970, by the clock of the process that took it
    machine_name: str
    machine: bytes  # as `NodeSpec.machine`
    rayraft: str  # the version that wrote it
    snapshot_bytes: int

    @property
    def meta(self) -> SnapshotMeta:
        """The index and term that name the snapshot. Its configuration is up to the new group."""
        return SnapshotMeta(self.index, self.term)


class BackupWriter:
    """Writes a backup from beginning to end. Without `commit` nothing is left of it. Raises DiskFailed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # A random name: in a container the process id may be that of an earlier backup, which was killed.
        self._temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
        with disk_errors(path, _WRITING):
            self._file = open(self._temporary, "xb", opener=private)  # noqa: SIM115

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._temporary.unlink(missing_ok=True)

    def write_header(self, header: BackupHeader) -> None:
        data = msgspec.msgpack.encode(header)
        self.write(_PREFIX.pack(_MAGIC, len(data), zlib.crc32(data)) + data)

    def write(self, data: bytes) -> None:
        """Write the next part of the snapshot."""
        with disk_errors(self._path, _WRITING):
            self._file.write(data)

    def commit(self) -> BackupHeader:
        """Verify what was written, and give the file its name, durably. Raises DamagedBackup."""
        with disk_errors(self._path, _WRITING):
            self._file.flush()
            os.fsync(self._file.fileno())
            header = verify_backup(self._temporary)
            os.replace(self._temporary, self._path)
            sync_directory(self._path.parent)
        return header


def verify_backup(path: Path) -> BackupHeader:
    """Read the whole file, and return what it holds. Raises DamagedBackup."""
    with open_backup(path) as (header, file):
        with contextlib.suppress(OSError, AttributeError):  # pipes, some file systems and macOS cannot do this
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_SEQUENTIAL)
        try:
            start = file.tell()
            verify_snapshot(file, header.meta, f"in {path}")
            found = file.tell() - start
        except DamagedSnapshot as error:
            raise DamagedBackup(f"{error}. This backup cannot be used: take another one") from error
        if found != header.snapshot_bytes:
            raise DamagedBackup(
                f"{path} is damaged: its snapshot has {found} bytes, and its header says {header.snapshot_bytes}. Take "
                "another backup"
            )
        return header


@contextlib.contextmanager
def open_backup(path: Path) -> Iterator[tuple[BackupHeader, BinaryIO]]:
    """Yield the header, and the file at the beginning of its snapshot, which is not verified. Raises DamagedBackup."""
    try:
        file = open(path, "rb")  # noqa: SIM115
    except OSError as error:
        raise DamagedBackup(f"{path} cannot be read: {error}") from error
    with file:
        yield _read_header(file, path), file


def _read_header(file: BinaryIO, path: Path) -> BackupHeader:
    prefix = file.read(_PREFIX.size)
    if not prefix.startswith(_MAGIC[: len(prefix)]) or not prefix:
        raise DamagedBackup(f"{path} is not a backup of rayraft, or has a format that this version does not know")
    if len(prefix) < _PREFIX.size:
        raise DamagedBackup(f"{path} is cut short: it has fewer than {_PREFIX.size} bytes. Take another backup")
    _, length, crc = _PREFIX.unpack(prefix)
    data = file.read(length) if length <= _MAX_HEADER else b""
    if len(data) != length or zlib.crc32(data) != crc:
        raise DamagedBackup(f"{path} has a damaged header, or is cut short there. Take another backup")
    try:
        return msgspec.msgpack.decode(data, type=BackupHeader)
    except msgspec.DecodeError as error:
        raise DamagedBackup(f"{path} has a header that this version of rayraft cannot read: {error}") from error
