"""The one object through which generated workflows reach the current case, wherever they are pickled to."""

import zlib
from typing import Any

MESSAGE = 7


class World:
    ledger: Any = None
    coordinator: Any = None

    def __reduce__(self) -> str:
        return "world"


def result_of(label: str, x: int, corrected: str) -> int:
    """Return what a step returns. The operator has changed the data that the step ``corrected`` reads."""
    return zlib.crc32(f"{label} {x} {label == corrected}".encode()) % 10_000


world = World()
