"""Encode a small record as a human-readable line of JSON, followed by a line with its checksum."""

import zlib
from pathlib import Path
from typing import Protocol

import msgspec

from rayraft.errors import DamagedLog, StorageError


class _Versioned(Protocol):
    @property
    def format(self) -> int: ...


def encode_record(record: msgspec.Struct) -> bytes:
    return _with_checksum(msgspec.json.encode(record))


def decode_record[RecordT: _Versioned](
    content: bytes, kind: type[RecordT], *, path: Path, version: int, consequence: str
) -> RecordT:
    """Return the record that was read from ``path``. ``consequence`` says what damage to it means for the node.

    Raises DamagedLog, or StorageError if the record does not have format ``version``.
    """
    line = content.partition(b"\n")[0]
    if content != _with_checksum(line):
        raise DamagedLog(
            f"{path} is damaged, so {consequence}. Replace the node (`rayraft replace` or replace_node)",
            directory=str(path.parent),
        )
    try:
        record = msgspec.json.decode(line, type=kind)
    except msgspec.DecodeError as error:
        raise StorageError(f"{path} cannot be read by this version of rayraft: {error}") from error
    if record.format != version:
        raise StorageError(
            f"{path} has format {record.format}, but this version of rayraft reads format {version}: use a newer "
            "version"
        )
    return record


def _with_checksum(line: bytes) -> bytes:
    return b"%s\n%08x\n" % (line, zlib.crc32(line))
