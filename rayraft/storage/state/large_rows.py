"""An index of the keys of large rows. A RocksDB iterator reads every value that it passes, so a listing avoids these.

The index is in the same database, beyond all tables. A row that it lacks is merely read, but every key that it has must
exist. Releases that do not maintain it ignore it, and `StateDatabase` discards it after one of them has written.
"""

from collections.abc import Callable, Mapping

LARGE_ROW_BYTES = 16 << 10  # reading less takes about as long as avoiding it
INDEX_START, INDEX_END = b"\xffk", b"\xffl"

Page = tuple[list[tuple[bytes, bytes]], bool]
Scan = Callable[[bytes, bytes, bool, int], Page]


def index_changes(
    rows: Mapping[bytes, bytes | None], get_many: Callable[[list[bytes]], list[bytes | None]] | None
) -> dict[bytes, bytes | None]:
    """Return what to write together with ``rows``. ``get_many`` is None if the index is empty."""
    changes: dict[bytes, bytes | None] = {
        INDEX_START + key: b"" for key, row in rows.items() if row is not None and len(row) >= LARGE_ROW_BYTES
    }
    if get_many is not None:  # a lookup is cheaper than a tombstone, which later scans would step over
        others = []  # the index entries that the small and the deleted rows may still have
        for key in rows:
            entry = INDEX_START + key
            if entry not in changes:
                others.append(entry)
        for entry, found in zip(others, get_many(others), strict=True):
            if found is not None:
                changes[entry] = None  # deletes it
    return changes


def scan_around_large_rows(scan: Scan, low: bytes, high: bytes, reverse: bool, limit: int) -> Page:
    """Like ``scan``, but return the indexed rows as empty, and scan only the gaps between them."""
    entries, has_more_entries = _scan_gap(scan, INDEX_START + low, INDEX_START + high, reverse, limit)
    rows: list[tuple[bytes, bytes]] = []
    for entry, _ in entries:
        large_key = entry[len(INDEX_START) :]
        next_possible_key = large_key + b"\0"
        # Read the gap that leads up to the large row, and narrow the range to what lies beyond that row.
        if reverse:
            found, has_more = _scan_gap(scan, next_possible_key, high, reverse, limit - len(rows))
            high = large_key
        else:
            found, has_more = _scan_gap(scan, low, large_key, reverse, limit - len(rows))
            low = next_possible_key
        rows += found
        if has_more:
            return rows, True
        rows.append((large_key, b""))
        if len(rows) >= limit:
            return rows, True
    if has_more_entries:  # the rest of the range has large rows that this page of the index does not list
        return rows, True
    found, has_more = _scan_gap(scan, low, high, reverse, limit - len(rows))
    return rows + found, has_more


def _scan_gap(scan: Scan, low: bytes, high: bytes, reverse: bool, limit: int) -> Page:
    """Like ``scan``, but never read a row outside the range, which may be large."""
    if reverse:  # an iterator has no lower bound, so it must know its last row in order not to step beyond it
        first, _ = scan(low, high, False, 1)
        if not first:
            return [], False
        low, _ = first[0]
    return scan(low, high, reverse, limit)
