"""Take the frame headers out of a pickle, and put them back.

Pickle begins a frame every 64 KiB. After an insertion, all later headers fall elsewhere in the data, so they would
change blocks whose content is the same.
"""

from __future__ import annotations

import pickle
import struct

Frames = list[tuple[int, int]]  # for each header, the bytes between it and the previous one, and the length in it
_HEADER = struct.Struct("<cQ")
# Outside of frames are large values, and runs of opcodes that are too short for a frame.
_LENGTH_BYTES = {
    pickle.BINBYTES: 4,
    pickle.BINUNICODE: 4,
    pickle.BINBYTES8: 8,
    pickle.BINUNICODE8: 8,
    pickle.BYTEARRAY8: 8,
}
_MAX_UNFRAMED_RUN = 8


def remove_headers(stream: bytes) -> tuple[bytes, Frames]:
    """Headers that follow anything unexpected stay where they are, so `insert_headers` restores any bytes."""
    view = memoryview(stream)
    parts = []
    frames: Frames = []
    taken = 0
    position = 0
    run = 0
    while position + _HEADER.size <= len(stream) and run <= _MAX_UNFRAMED_RUN:
        opcode, length = _HEADER.unpack_from(stream, position)
        if opcode == pickle.FRAME:
            parts.append(view[taken:position])
            frames.append((position - taken, length))
            taken = position + _HEADER.size
            position = taken + length
            run = 0
        elif opcode in _LENGTH_BYTES:
            start = position + 1 + _LENGTH_BYTES[opcode]
            position = start + int.from_bytes(view[position + 1 : start], "little")
            run = 0
        else:
            position += 1
            run += 1
    return b"".join([*parts, view[taken:]]), frames


def insert_headers(data: bytes, frames: Frames) -> bytes:
    view = memoryview(data)
    parts: list[bytes | memoryview] = []
    taken = 0
    for distance, length in frames:
        parts.append(view[taken : taken + distance])
        parts.append(_HEADER.pack(pickle.FRAME, length))
        taken += distance
    return b"".join([*parts, view[taken:]])
