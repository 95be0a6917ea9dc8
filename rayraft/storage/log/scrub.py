"""Scrub the log: reread cold data incrementally to find damage while other nodes still have good data."""

from rayraft.storage.log.rocks_store import RocksLogStore

MAX_ENTRIES_PER_READ = 512
MAX_BYTES_PER_READ = 256 << 10  # reading this much blocks the log's thread for about 1 ms


class Scrubber:
    """Repeatedly reads one log, a slice at a time, on the thread that writes it.

    Every entry that stays in the log long enough is read once per round. The write-ahead log is read only when a log is
    opened, because its records are also in memory until they reach a table.
    """

    def __init__(self, store: RocksLogStore) -> None:
        self._store = store
        self._next_index = 0
        self.completed_passes = 0

    def verify_next_entries(self) -> None:
        """Read the next slice. Raises DamagedLog."""
        store = self._store
        if store.is_holding_write:  # reading its entries would wait for the disk
            return
        low, last = max(self._next_index, store.first_index()), store.last_index()
        entries = store.entries(low, min(low + MAX_ENTRIES_PER_READ, last + 1), MAX_BYTES_PER_READ)
        self._next_index = low + len(entries)
        if self._next_index > last:
            store.verify_metadata()
            self._next_index, self.completed_passes = 0, self.completed_passes + 1
