"""Take the frame headers out of a pickle, and put them back.

Pickle begins a frame every 64 KiB. After an insertion, all later headers fall elsewhere in the data, so they would
change blocks whose content is the same.
"""

from __future__ import annotations

import pickle
import struct

Frames = list[tuple[int, int]]  # for each header, the bytes between it and the previous one, and the length in it
_HEADER = struct.Struct("<cQ")
# What can be outside of frames: the size of the opcode's argument, and whether that is the length of data that follows.
_UNFRAMED = {
    pickle.PROTO: (1, False),
    pickle.MEMOIZE: (0, False),
    pickle.STOP: (0, False),
    pickle.BINBYTES: (4, True),
    pickle.BINUNICODE: (4, True),
    pickle.BINBYTES8: (8, True),
    pickle.BINUNICODE8: (8, True),
    pickle.BYTEARRAY8: (8, True),
}


def remove_headers(stream: bytes) -> tuple[bytes, Frames]:
    """Headers that follow anything unexpected stay where they are, so `insert_headers` restores any bytes."""
    view = memoryview(stream)
    parts = []
    frames: Frames = []
    taken = 0
    position = 0
    while position + _HEADER.size <= len(stream):
        opcode, length = _HEADER.unpack_from(stream, position)
        if opcode == pickle.FRAME:
            parts.append(view[taken:position])
            frames.append((position - taken, length))
            taken = position + _HEADER.size
            position = taken + length
        elif opcode in _UNFRAMED:
            width, has_data = _UNFRAMED[opcode]
            position += 1 + width
            if has_data:
                position += int.from_bytes(view[position - width : position], "little")
        else:
            break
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
