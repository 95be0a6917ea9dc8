"""Damage the disk of a node as failing hardware does: flip bits in its files, also while the node runs."""

from __future__ import annotations

import enum
import os
from pathlib import Path
from typing import Final

from rayraft.lab.chaos.machines import BedError
from rayraft.storage.records import HARD_STATE, BadRecord, unpack

_SET: Final = b"\x01\x01" + HARD_STATE  # how RocksDB stores a value: its type, the length of the key, the key


class Part(enum.Enum):
    LOG = "log"
    HARD_STATE = "hard state"
    SNAPSHOT = "snapshot"


def flip_bit(path: Path, offset: int) -> None:
    """Flip one bit in place, so that a process that has the file open goes on using this file."""
    file = os.open(path, os.O_RDWR)
    try:
        (byte,) = os.pread(file, 1, offset)
        os.pwrite(file, bytes([byte ^ 1]), offset)
    finally:
        os.close(file)


def flip(node: Path, part: Part) -> Path:
    """Flip a bit in this part of the disk of ``node``, and return the file. Raise BedError if the part is empty."""
    return {Part.LOG: _flip_log, Part.HARD_STATE: _flip_hard_state, Part.SNAPSHOT: _flip_snapshot}[part](node)


def _flip_log(node: Path) -> Path:
    path = max(_logs(node), default=None)
    if path is None or not (written := len(path.read_bytes().rstrip(b"\0"))):
        raise BedError(f"{node} has written nothing since it came up")
    flip_bit(path, written // 2)
    return path


def _flip_hard_state(node: Path) -> Path:
    """Damage the newest record of term and vote that RocksDB did not split into two pieces."""
    for path in sorted(_logs(node), reverse=True):
        data = path.read_bytes()
        found = data.rfind(_SET)
        while found >= 0:
            begin = found + len(_SET) + 1
            try:
                unpack(HARD_STATE, data[begin : begin + data[begin - 1]])
            except (BadRecord, IndexError):
                found = data.rfind(_SET, 0, found)
                continue
            flip_bit(path, begin + data[begin - 1] - 1)
            return path
    raise BedError(f"{node} has written no term or vote since it came up")


def _flip_snapshot(node: Path) -> Path:
    """Damage every snapshot: the newest may not be in use before the next turn, and the others are deleted then."""
    paths = sorted((node / "snapshots").glob("*.snapshot"))
    if not paths:
        raise BedError(f"{node} has no snapshot yet")
    for path in paths:
        flip_bit(path, path.stat().st_size // 2)
    return paths[-1]


def _logs(node: Path) -> list[Path]:
    """Return the files of RocksDB's write-ahead log."""
    return list((node / "log" / "rocksdb").glob("*.log"))
