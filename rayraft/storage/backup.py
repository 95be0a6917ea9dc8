"""Read and write backup files: a descriptive header followed by a snapshot in the on-disk format.

1. A file with its final name is complete and durable: it is synced before it is renamed.
2. Only its owner can access the file, as with node data directories.
3. Every byte is covered by a checksum. A file that is too short or too long is also rejected.
4. The snapshot contains no sessions. A command that a client of the old group sent without getting a reply may have
   been applied, so it fails in the new group with SessionExpired. No command is applied twice.
"""

import contextlib
import os
import secrets
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from rayraft.errors import BadConfiguration, DamagedBackup, DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import private_opener, sync_directory, sync_file
from rayraft.storage.snapshot.file_format import verify_snapshot
from rayraft.storage.space import translate_disk_errors

SIGNATURE = b"rayraft backup"
_MAGIC = SIGNATURE + b"\x01\n"  # the second-to-last byte is the format version
_WRITE_ERROR_CONTEXT = "writing the backup"
_FILE_PREFIX_STRUCT = struct.Struct(f">{len(_MAGIC)}sII")  # magic, header length, CRC-32 of the header
_MAX_HEADER_BYTES = 256 << 20  # a longer header is damaged; it holds the class and its constructor arguments


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The metadata of a backup. ``machine`` is pickled code: unpickle it only to restore, never to inspect."""

    group: str
    cluster_id: str
    index: int  # last applied entry; covers every command acknowledged before the backup began
    term: int
    taken_at: float  # Unix time, by the clock of the process that took the backup
    machine_name: str
    machine: bytes  # the pickled class and its constructor arguments
    rayraft: str  # the version that wrote the backup
    snapshot_bytes: int
    backup_id: str = ""  # random, and the same in all files of a sharded object's backup; may be absent
    actor_options: dict[str, Any] = {}  # of the group's nodes; may hold secrets

    @property
    def meta(self) -> SnapshotMeta:
        """The index and term that identify the snapshot. The new group supplies the configuration."""
        return SnapshotMeta(self.index, self.term)


class BackupWriter:
    """Writes a backup sequentially, and leaves no file behind unless `commit` is called. Raises DiskFailed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Use a random name: in a container, an earlier backup that was killed may have had the same PID.
        self._temporary_path = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
        with translate_disk_errors(path, _WRITE_ERROR_CONTEXT):
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as existing:
                check_replaceable(path, existing.read(len(SIGNATURE)))
            self._file = open(self._temporary_path, "xb", opener=private_opener)  # noqa: SIM115

    def __enter__(self) -> BackupWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._temporary_path.unlink(missing_ok=True)

    def write_header(self, header: BackupHeader) -> None:
        data = msgspec.msgpack.encode(header)
        self.write(_FILE_PREFIX_STRUCT.pack(_MAGIC, len(data), zlib.crc32(data)) + data)

    def write(self, data: bytes) -> None:
        """Write the next chunk of the snapshot."""
        with translate_disk_errors(self._path, _WRITE_ERROR_CONTEXT):
            self._file.write(data)

    def commit(self) -> BackupHeader:
        """Verify the written file and durably rename it to its final name. Raises DamagedBackup."""
        with translate_disk_errors(self._path, _WRITE_ERROR_CONTEXT):
            sync_file(self._file)
            header = verify_backup(self._temporary_path)
            os.replace(self._temporary_path, self._path)
            sync_directory(self._path.parent)
        return header


def check_replaceable(target: str | Path, first_bytes: bytes) -> None:
    """Raise BadConfiguration unless a file that starts with these bytes is empty, or a backup of any format."""
    if not SIGNATURE.startswith(first_bytes):
        raise BadConfiguration(f"{target} is not a rayraft backup, so it was not replaced. Choose another name")


def verify_backup(path: Path) -> BackupHeader:
    """Verify the entire file and return its header. Raises DamagedBackup."""
    with open_backup(path) as (header, file):
        with contextlib.suppress(OSError, AttributeError):  # unsupported on pipes, macOS and some file systems
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_SEQUENTIAL)
        try:
            start = file.tell()
            verify_snapshot(file, header.meta, f"in {path}")
            size = file.tell() - start
        except DamagedSnapshot as error:
            raise DamagedBackup(f"{error}. This backup cannot be used: take another one") from error
        if size != header.snapshot_bytes:
            raise DamagedBackup(
                f"{path} is damaged: its snapshot has {size} bytes, but its header specifies "
                f"{header.snapshot_bytes}. Take another backup"
            )
        return header


@contextlib.contextmanager
def open_backup(path: Path) -> Iterator[tuple[BackupHeader, BinaryIO]]:
    """Yield the header and the file, positioned at the unverified snapshot. Raises DamagedBackup."""
    try:
        file = open(path, "rb")  # noqa: SIM115
    except OSError as error:
        raise DamagedBackup(f"{path} cannot be read: {error}") from error
    with file:
        yield _read_header(file, path), file


def _read_header(file: BinaryIO, path: Path) -> BackupHeader:
    prefix = file.read(_FILE_PREFIX_STRUCT.size)
    if not prefix.startswith(_MAGIC[: len(prefix)]) or not prefix:
        raise DamagedBackup(f"{path} is not a rayraft backup, or uses a format that this version does not support")
    if len(prefix) < _FILE_PREFIX_STRUCT.size:
        raise DamagedBackup(
            f"{path} is truncated: it has fewer than {_FILE_PREFIX_STRUCT.size} bytes. Take another backup"
        )
    _, length, crc = _FILE_PREFIX_STRUCT.unpack(prefix)
    data = file.read(length) if length <= _MAX_HEADER_BYTES else b""
    if len(data) != length or zlib.crc32(data) != crc:
        raise DamagedBackup(f"{path} has a damaged or truncated header. Take another backup")
    try:
        return msgspec.msgpack.decode(data, type=BackupHeader)
    except msgspec.DecodeError as error:
        raise DamagedBackup(f"{path} has a header that this version of rayraft cannot read: {error}") from error
