"""The simulator's replicated classes. An upgrade ships this module's source, so it holds nothing else."""

from typing import Any

from rayraft.machine.api.context import after, new_token
from rayraft.machine.api.decorators import command
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue

TIMER_COUNT_KEY = "rung"  # the key under which `Ringing` counts its timer calls
TIMER_DELAY_SECONDS = 0.3


class Notebook(KeyValue):
    """A key-value store that also supports lists."""

    @command(key="key")
    def append(self, key: str, item: Any) -> int:
        items = self._data.get(key, [])
        self._set(key, [*items, item])
        return len(items) + 1

    @command(key="key")
    def draw_token(self, key: str) -> None:
        new_token()


class RevisedNotebook(Notebook):
    """What a `Notebook` in memory is upgraded to. Keys cannot move between shards that run different classes."""


class Ringing(Notebook):
    """A key-value store in which each append schedules a timer (`rayraft.after`) that increments a counter."""

    @command
    def append(self, key: str, item: Any) -> int:
        after(TIMER_DELAY_SECONDS * (item + 1), self.ring, item)
        return super().append(key, item)

    def ring(self, item: int) -> None:
        count, _ = self._data.get(TIMER_COUNT_KEY, (0, 0))
        self._set(TIMER_COUNT_KEY, (count + 1, item))


class DiskNotebook(DiskKeyValue, Notebook):
    """A `Notebook` whose data is in a `DiskDict`. A simulated node has no RocksDB, so snapshots contain the rows."""


class DiskRinging(DiskKeyValue, Ringing):
    """A `Ringing` store whose data is in a `DiskDict`."""
