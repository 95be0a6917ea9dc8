"""Remember key ranges without rows, because a RocksDB iterator steps over every tombstone until it is compacted."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping

MAX_EMPTY_RANGES = 1024  # beyond this, all are forgotten, and scans find the expensive ones again


class EmptyRanges:
    """A set of half-open key ranges.

    1. ``_edges`` is strictly increasing, and alternates between the start and the end of a range.
    2. No range contains a row, provided that `on_write` sees every write.
    """

    def __init__(self) -> None:
        self._edges: list[bytes] = []

    def skip(self, edge: bytes, reverse: bool) -> bytes:
        """Return where a scan of the keys from ``edge`` on, or in reverse of those below it, can start instead."""
        edges = self._edges
        position = bisect_left(edges, edge) if reverse else bisect_right(edges, edge)
        return edges[position - reverse] if position % 2 else edge

    def add(self, low: bytes, high: bytes) -> None:
        if low < high:
            self._assign(low, high, is_empty=True)

    def on_write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Split a range at a new row, and extend one over an adjacent deletion."""
        edges = self._edges
        for key, row in rows.items() if edges else ():
            first, last = bisect_left(edges, key), bisect_right(edges, successor := key + b"\0")
            if first != last or first % 2:
                self._assign(key, successor, is_empty=row is None)

    def _assign(self, low: bytes, high: bytes, *, is_empty: bool) -> None:
        edges = self._edges
        first, last = bisect_left(edges, low), bisect_right(edges, high)
        edges[first:last] = [edge for edge, position in ((low, first), (high, last)) if position % 2 != is_empty]
        if len(edges) > 2 * MAX_EMPTY_RANGES:
            edges.clear()

    def check(self) -> None:
        assert len(self._edges) % 2 == 0, "1: a range has no end"
        assert self._edges == sorted(set(self._edges)), "1: ranges overlap or touch"
