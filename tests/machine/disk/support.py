"""Engines and replicas for the tests of `DiskDict`."""

import io
import random
from collections.abc import Mapping, Sequence
from typing import Any

from rayraft.errors import DiskFailed
from rayraft.machine.objects import ObjectMachine
from tests.machine.support import saved


class FlakyEngine:
    """Rows in a dict. It is busy at random, returns short pages, and fails after ``operations_left`` operations."""

    def __init__(self, seed: int = 0, rows: Mapping[bytes, bytes] = {}, busy_chance: float = 0.3) -> None:
        self.rows = dict(rows)
        self.busy_chance = busy_chance
        self.operations_left = float("inf")
        self.range_deletions = 0
        self._random = random.Random(seed)

    def _count_operation(self) -> None:
        self.operations_left -= 1
        if self.operations_left == -1:  # only once, so that a swallowed fault would go unnoticed
            raise DiskFailed("the test's disk has failed")

    def get(self, key: bytes) -> bytes | None:
        self._count_operation()
        return self.rows.get(key)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def scan(
        self, low: bytes, high: bytes, reverse: bool, limit: int, with_values: bool = True
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        self._count_operation()
        rows = sorted((row for row in self.rows.items() if low <= row[0] < high), reverse=reverse)
        limit = self._random.randint(1, limit)
        return [(key, row if with_values else b"") for key, row in rows[:limit]], len(rows) >= limit

    def write(self, rows: Mapping[bytes, bytes | None], freed_bytes: int = 0) -> bool:
        self._count_operation()
        if self._random.random() < self.busy_chance:
            return False
        self.rows = {key: row for key, row in {**self.rows, **rows}.items() if row is not None}
        return True

    def wait_until_idle(self, seconds: float) -> None:
        pass

    def delete_ranges(self, ranges: Sequence[tuple[bytes, bytes]]) -> bool:
        self.range_deletions += len(ranges)
        return self.write({key: None for key in self.rows for low, high in ranges if low <= key < high})

    def frozen_copy(self) -> FlakyEngine:
        return FlakyEngine(rows=self.rows, busy_chance=1)


def on_engine(cls: type, *args: Any, engine: Any = None) -> ObjectMachine:
    machine = ObjectMachine(cls, args)
    machine.rows.engine = engine or FlakyEngine(busy_chance=0)
    return machine


def restarted(machine: ObjectMachine, initial_class: type) -> ObjectMachine:
    """Take a snapshot as a node does, and return a new replica that has loaded it."""
    machine.rows.drop_unused_tables()
    engine, other = machine.rows.engine, ObjectMachine(initial_class)
    other.rows.engine = FlakyEngine(1, engine.rows, engine.busy_chance) if isinstance(engine, FlakyEngine) else engine
    other.restore(io.BytesIO(saved(machine)))
    return other
