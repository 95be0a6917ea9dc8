"""Allocate and copy large byte strings cheaply, without holding the GIL for long.

Page faults make a copy into new memory several times as slow as the copy itself. Huge pages avoid most of them.
"""

import io
from collections import deque
from collections.abc import Iterable, Sequence

from rayraft.util.linux import advise_huge_pages

LARGE_BYTES = 4 << 20  # the smallest size that always spans a huge page, and the most that one native call copies


def prefer_huge_pages(view: memoryview) -> None:
    """Ask for huge pages for a large buffer that is about to be filled, if the system has them."""
    if len(view) >= LARGE_BYTES:
        advise_huge_pages(view)


def allocate(size: int) -> io.BytesIO:
    """Return a stream of ``size`` bytes to overwrite. New pages stay untouched until then.

    Its ``getvalue`` makes no copy, provided that every view from ``getbuffer`` has been released.
    """
    stream = io.BytesIO(bytes(size))
    with stream.getbuffer() as view:
        prefer_huge_pages(view)
    return stream


def join(parts: Sequence[bytes | memoryview]) -> bytes:
    """Like ``b"".join``, but faster for a large result, and other threads run meanwhile."""
    if len(parts) == 1 and type(parts[0]) is bytes:
        return parts[0]
    size = sum(map(len, parts))
    if size <= LARGE_BYTES:
        return b"".join(parts)
    stream = allocate(size)
    for part in parts:
        for start in range(0, len(part), LARGE_BYTES):
            stream.write(memoryview(part)[start : start + LARGE_BYTES])
    return stream.getvalue()


class Unjoined:
    """A byte string in immutable parts, which a link sends without copying them. Sending consumes it."""

    __slots__ = ("_size", "parts")

    def __init__(self, parts: Iterable[bytes | memoryview]) -> None:
        self.parts = deque(memoryview(part) for part in parts)
        self._size = sum(map(len, self.parts))

    def __len__(self) -> int:
        return self._size

    def take(self, size: int) -> Unjoined:
        """Remove and return the first ``size`` bytes, or all if there are fewer."""
        taken = []
        while self.parts and size:
            part = self.parts.popleft()
            if len(part) > size:
                self.parts.appendleft(part[size:])
            taken.append(part[:size])
            size -= len(taken[-1])
            self._size -= len(taken[-1])
        return Unjoined(taken)
