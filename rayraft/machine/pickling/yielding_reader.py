"""Read and write a large pickle without holding the GIL for long, so that the process's other threads keep running."""

import io
from pickle import PickleBuffer
from typing import Any

from rayraft.util.buffers import prefer_huge_pages

CHUNK_BYTES = 4 << 20  # bytes per native call


class YieldingStream(io.BytesIO):
    """The pickler and the unpickler call these methods for each frame, which lets Python switch threads."""

    def write(self, data: Any, /) -> int:
        view = PickleBuffer(data).raw()  # an array may be in Fortran order
        for start in range(0, len(view), CHUNK_BYTES):
            super().write(view[start : start + CHUNK_BYTES])
        return len(view)

    def read(self, size: int | None = -1, /) -> bytes:
        return super().read(size)

    def readinto(self, buffer: Any, /) -> int:
        view, filled = memoryview(buffer), 0
        prefer_huge_pages(view)
        while count := super().readinto(view[filled : filled + CHUNK_BYTES]):
            filled += count
        return filled


def gil_yielding_stream(data: bytes) -> io.BytesIO:
    return YieldingStream(data) if len(data) > CHUNK_BYTES else io.BytesIO(data)


def contains_bytes(data: bytes, part: bytes) -> bool:
    if len(data) <= CHUNK_BYTES:
        return part in data
    return any(
        data.find(part, start, start + CHUNK_BYTES + len(part)) >= 0 for start in range(0, len(data), CHUNK_BYTES)
    )
