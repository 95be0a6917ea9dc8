"""The format of a snapshot that consists of files: a manifest, followed on the wire by the files in its order.

One file is a plain snapshot (`file_format`) of the state in memory. The others are a RocksDB checkpoint.
"""

import os
import re
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import google_crc32c
import msgspec

from rayraft.errors import DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.storage.files import sync_file

MANIFEST_MAGIC = b"rayraft\x02"  # the last byte is the format version; 1 is a plain snapshot
IMMUTABLE_SUFFIXES = (".sst", ".blob")  # RocksDB never changes these files, so they can be shared by hard links
CHUNK_BYTES = 1 << 20
_PREFIX = struct.Struct(">8sII")  # magic, length and CRC-32 of the encoded manifest
_MAX_MANIFEST_BYTES = 256 << 20
_FILE_NAME = re.compile(r"\w[\w.-]*")


class SnapshotFile(msgspec.Struct, frozen=True, array_like=True):
    name: str
    size: int
    crc: int  # CRC-32C

    @property
    def is_immutable(self) -> bool:
        return self.name.endswith(IMMUTABLE_SUFFIXES)


class Manifest(msgspec.Struct, frozen=True):
    """The files of a snapshot. The immutable ones come first."""

    index: int
    term: int
    files: list[SnapshotFile]

    def encode(self) -> bytes:
        data = msgspec.msgpack.encode(self)
        return _PREFIX.pack(MANIFEST_MAGIC, len(data), zlib.crc32(data)) + data

    def offsets(self) -> Iterator[tuple[int, SnapshotFile]]:
        """Yield each file with its position in the stream."""
        offset = len(self.encode())
        for file in self.files:
            yield offset, file
            offset += file.size

    @property
    def total_bytes(self) -> int:
        return len(self.encode()) + sum(file.size for file in self.files)


def manifest_length(start: bytes) -> int | None:
    """Return the length of the manifest that a stream starts with, or None for a plain snapshot.

    If ``start`` is too short to tell, return a length that is enough for that.
    """
    if not MANIFEST_MAGIC.startswith(start[: len(MANIFEST_MAGIC)]):
        return None
    if len(start) < _PREFIX.size:
        return _PREFIX.size
    return _PREFIX.size + min(_MAX_MANIFEST_BYTES, int(_PREFIX.unpack_from(start)[1]))


def read_manifest(file: BinaryIO, meta: SnapshotMeta, name: str, magic: bytes = b"") -> Manifest | None:
    """Read a manifest, or return None for a plain snapshot. ``magic`` was already read. Raises DamagedSnapshot."""
    if (magic := magic or file.read(len(MANIFEST_MAGIC))) != MANIFEST_MAGIC:
        return None
    prefix = magic + file.read(_PREFIX.size - len(magic))
    data = file.read((manifest_length(prefix) or 0) - len(prefix))
    if prefix != _PREFIX.pack(MANIFEST_MAGIC, len(data), zlib.crc32(data)):
        raise DamagedSnapshot(f"snapshot {name} has a damaged or truncated manifest")
    try:
        manifest = msgspec.msgpack.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise DamagedSnapshot(f"snapshot {name} has a manifest that this version cannot read: {error}") from error
    if (manifest.index, manifest.term) != (meta.index, meta.term):
        actual = f"index {manifest.index}, term {manifest.term}"
        raise DamagedSnapshot(f"snapshot {name} has {actual}, but expected index {meta.index}, term {meta.term}")
    if not all(_FILE_NAME.fullmatch(each.name) for each in manifest.files):
        raise DamagedSnapshot(f"snapshot {name} lists a file outside its directory")
    return manifest


def checksum(stream: BinaryIO, size: int) -> tuple[int, int]:
    """Read up to ``size`` bytes, and return their number and their CRC-32C."""
    length = crc = 0
    while chunk := stream.read(min(CHUNK_BYTES, size - length)):
        length, crc = length + len(chunk), google_crc32c.extend(crc, chunk)
    return length, crc


def verify_content(stream: BinaryIO, file: SnapshotFile, name: str) -> None:
    """Read one file's content from ``stream``. Raises DamagedSnapshot."""
    length, crc = checksum(stream, file.size)
    if (length, crc) != (file.size, file.crc):
        problem = "fails its checksum" if length == file.size else f"has {length} of {file.size} bytes"
        raise DamagedSnapshot(f"the file {file.name} of snapshot {name} {problem}")


def verify_file(directory: Path, file: SnapshotFile, *, uncached: bool = False) -> None:
    """Raise DamagedSnapshot unless the file is intact, or OSError if it cannot be read."""
    try:
        with open(directory / file.name, "rb") as stream:
            if uncached and hasattr(os, "posix_fadvise"):
                os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            verify_content(stream, file, str(directory))
    except FileNotFoundError:
        raise DamagedSnapshot(f"the file {file.name} of snapshot {directory} is missing") from None


def read_range(manifest: Manifest, directory: Path, offset: int, length: int) -> bytes:
    """Return a byte range of the stream. Raises OSError."""
    pieces, end = [manifest.encode()[offset : offset + length]], offset + length
    for start, file in manifest.offsets():
        if start < end and offset < start + file.size:
            low, high = max(0, offset - start), min(file.size, end - start)
            with open(directory / file.name, "rb") as stream:
                # A truncated file keeps its length in the stream, so that the receiver rejects it by its checksum.
                pieces.append(os.pread(stream.fileno(), high - low, low).ljust(high - low, b"\0"))
    return b"".join(pieces)


def describe_files(directory: Path, known: dict[str, SnapshotFile]) -> list[SnapshotFile]:
    """Sync and checksum the files in ``directory``, and return them in manifest order. Raises OSError.

    ``known`` has the immutable files of the same database's previous snapshot, which are not read again. It is updated.
    """
    files = []
    for path in directory.iterdir():
        if (file := known.get(path.name)) is None:
            with open(path, "rb") as stream:
                file = SnapshotFile(path.name, *checksum(stream, path.stat().st_size))
                sync_file(stream)
        files.append(file)
    for name in known.keys() - {file.name for file in files}:
        known.pop(name, None)
    known.update((file.name, file) for file in files if file.is_immutable)
    return sorted(files, key=lambda file: (not file.is_immutable, file.name))
