"""Actors with large states. They have their own module, so that their processes import no benchmark code."""

import os
import random
from typing import Any, Final

from rayraft.connecting import connect
from rayraft.machine.api.decorators import query

ROW_WORDS: Final = 128  # of 8 bytes
BLOCK_ROWS: Final = 16
LAYERS: Final = 10


def random_rows(megabytes: float) -> Any:
    """Return an incompressible array of whole blocks."""
    import numpy as np

    blocks = max(1, round(megabytes * 1e6 / (8 * ROW_WORDS * BLOCK_ROWS)))
    return np.random.default_rng().integers(1 << 62, size=(blocks * BLOCK_ROWS, ROW_WORDS))


class Actor:
    """`write` counts its calls, so that the benchmark can tell whether any was lost."""

    writes = 0

    @query
    def count(self) -> int:
        return self.writes

    @query
    def pid(self) -> int:
        return os.getpid()


class ReplayBuffer(Actor):
    """An array, of which each write replaces one row."""

    def __init__(self, megabytes: float) -> None:
        self.fill(megabytes)

    def fill(self, megabytes: float) -> None:
        self.rows = random_rows(megabytes)

    def write(self) -> None:
        self.rows[random.randrange(len(self.rows))] = self.writes
        self.writes += 1

    @query
    def checksum(self) -> tuple[int, int]:
        return self.writes, int(self.rows.sum())


class HandSavedBuffer(ReplayBuffer):
    """Saves itself with the least work: it compares the array with a copy, and puts the blocks that differ."""

    def __init__(self, megabytes: float, store: str) -> None:
        super().__init__(megabytes)
        self._store = connect(store)
        self._blocks = self.rows.reshape(-1, BLOCK_ROWS * ROW_WORDS)
        self._saved = self._blocks.copy()

    def write(self) -> None:
        super().write()
        changes: dict[str, Any] = {"by-hand/writes": self.writes}
        step = 32  # the result of comparing so many blocks stays in the processor's cache
        for first in range(0, len(self._blocks), step):
            differs = self._blocks[first : first + step] != self._saved[first : first + step]
            for number in first + differs.any(axis=1).nonzero()[0]:
                self._saved[number] = self._blocks[number]
                changes[f"by-hand/{number}"] = self._saved[number].tobytes()
        self._store.put_many(changes)


class SeenHashes(Actor):
    """A set for finding duplicates, to which each write adds one hash."""

    def __init__(self, size: int) -> None:
        self.hashes = {os.urandom(16) for _ in range(size)}

    def write(self) -> None:
        self.hashes.add(os.urandom(16))
        self.writes += 1


class Model(Actor):
    """A parameter server. Each write changes every weight of the next layer, so a save sends the whole model."""

    def __init__(self, megabytes: float) -> None:
        self.layers = [random_rows(megabytes / LAYERS) for _ in range(LAYERS)]

    def write(self) -> None:
        self.layers[self.writes % LAYERS] += 1
        self.writes += 1
