"""Corrupt a node's files by flipping bits, as failing hardware does. The node may be running."""

import enum
import os
from pathlib import Path
from typing import Final

from rayraft.lab.chaos.testbed.machines import BedError
from rayraft.storage.log.records import HARD_STATE, BadRecord, unpack

_HARD_STATE_PUT: Final = b"\x01\x01" + HARD_STATE  # the prefix of a RocksDB put record: type, key length, key


class Part(enum.Enum):
    LOG = "log"
    HARD_STATE = "hard state"
    SNAPSHOT = "snapshot"


def flip_bit(path: Path, offset: int) -> None:
    """Flip one bit in place, so a process that has the file open sees the change."""
    file = os.open(path, os.O_RDWR)
    try:
        (byte,) = os.pread(file, 1, offset)
        os.pwrite(file, bytes([byte ^ 1]), offset)
    finally:
        os.close(file)


def flip(node: Path, part: Part) -> Path:
    """Flip a bit in ``part`` of the directory ``node``, and return the file. Raise BedError if the part is empty."""
    return {Part.LOG: _flip_log, Part.HARD_STATE: _flip_hard_state, Part.SNAPSHOT: _flip_snapshot}[part](node)


def _flip_log(node: Path) -> Path:
    path = max(_wal_files(node), default=None)
    if path is None or not (written := len(path.read_bytes().rstrip(b"\0"))):
        raise BedError(f"{node} has written nothing since it started")
    flip_bit(path, written // 2)
    return path


def _flip_hard_state(node: Path) -> Path:
    """Corrupt the latest term and vote record that RocksDB did not split across blocks."""
    for path in sorted(_wal_files(node), reverse=True):
        data = path.read_bytes()
        offset = data.rfind(_HARD_STATE_PUT)
        while offset >= 0:
            begin = offset + len(_HARD_STATE_PUT) + 1
            try:
                unpack(HARD_STATE, data[begin : begin + data[begin - 1]])
            except BadRecord, IndexError:
                offset = data.rfind(_HARD_STATE_PUT, 0, offset)
                continue
            flip_bit(path, begin + data[begin - 1] - 1)
            return path
    raise BedError(f"{node} has written no term or vote since it started")


def _flip_snapshot(node: Path) -> Path:
    """Corrupt all snapshots: the latest may not be in use until the next iteration, which deletes the others."""
    paths = sorted((node / "snapshots").glob("*.snapshot"))
    if not paths:
        raise BedError(f"{node} has no snapshot yet")
    for path in paths:
        flip_bit(path, path.stat().st_size // 2)
    return paths[-1]


def _wal_files(node: Path) -> list[Path]:
    """Return RocksDB's write-ahead log files."""
    return list((node / "log" / "rocksdb").glob("*.log"))
