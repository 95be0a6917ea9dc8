"""Notice a query that changes a value of a `DiskDict` in place. It has a copy, so the change would be lost."""

from collections import defaultdict
from typing import Any

from rayraft.machine.checks.cache_fills import may_be_cache, without_lookups
from rayraft.machine.checks.outline import Outline
from rayraft.machine.disk.rows import CURRENT

DISK_VALUE = "a value in a DiskDict"  # in a message, in place of an attribute
MAX_WATCHED_VALUES = 8
VALUE_OUTLINE = 50, 1_000  # objects and items


class ReadValues:
    """A context that records the first values that this thread's query reads."""

    def __init__(self) -> None:
        self._rows = CURRENT.rows
        self._outlines: list[Outline] = []

    def __enter__(self) -> ReadValues:
        if self._rows is not None:
            self._rows.on_query_read = self._record
        return self

    def __exit__(self, *_: object) -> None:
        if self._rows is not None:
            self._rows.on_query_read = None

    def _record(self, value: Any) -> None:
        if len(self._outlines) < MAX_WATCHED_VALUES:
            self._outlines.append(Outline({DISK_VALUE: value}, *VALUE_OUTLINE))

    def were_written(self, arguments: list[Any]) -> bool:
        """Return whether a value has changed by more than a lookup or what may be a cache."""
        for outline in self._outlines:
            writes = outline.writes([DISK_VALUE])
            if writes is None:
                return True
            writes = [*without_lookups(writes)]
            if any(isinstance(write.mapping, defaultdict) for write in writes):  # more than its default
                return True
            if writes and not may_be_cache(writes, arguments):
                return True
        return False
