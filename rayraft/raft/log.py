"""The algorithm's view of the log: a stored prefix that is read on demand, and a bounded tail in memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Protocol

from rayraft.raft.membership import decode_configuration
from rayraft.raft.repairs import Repairs
from rayraft.raft.types import (
    ENTRY_OVERHEAD_BYTES,
    NO_TERM,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    NodeId,
    SnapshotMeta,
    total_entry_size,
)

_COMMAND_ENTRY_KIND = EntryKind.COMMAND  # an enum member lookup is slower than a global's


class LogRegressed(AssertionError):
    """The leader committed an entry that this node had acknowledged and no longer has."""


class HistoryForked(AssertionError):
    """A leader contradicts what this node knows to be committed. Only a disk that forgot its promises causes this."""


class LogReader(Protocol):
    """The read side of a log store (`rayraft.storage.protocol`). Reads see every write, synced or not."""

    def hard_state(self) -> HardState:
        """Return the last hard state written, or ``HardState()`` for a new store."""

    def snapshot(self) -> SnapshotMeta:
        """Return the newest recorded snapshot. A new store returns index 0 with the initial configuration."""

    def first_index(self) -> int:
        """Return the first stored index, or ``last_index() + 1`` if the log is empty."""

    def last_index(self) -> int:
        """Return the last stored index, or the snapshot's index if the log is empty."""

    def term(self, index: int) -> int:
        """Return the term at ``index``, which may be ``first_index() - 1``. Raise KeyError if it is out of range."""

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries in ``[low, high)``, limited to ``max_bytes`` of `Entry.size` but at least one.

        Raise KeyError if ``low`` or ``high - 1`` is outside the log. An empty range returns no entries.
        """

    def configuration_indexes(self) -> list[int]:
        """Return the indexes of the CONFIGURATION entries after the snapshot, in ascending order."""

    def repair_indexes(self) -> list[int]:
        """Return the indexes of the REPAIR entries after the snapshot, in ascending order."""


class RaftLog:
    """The entries from `first_index` to `last_index`, and how many are written, committed and applied.

    The tail is the newest part of the log, which is kept in memory. Earlier entries are read from the store, unless
    they are compacted, which means replaced by a snapshot. ``repairs`` tracks the entries that change how an earlier
    entry is applied (repairs) or that keep it from being applied for now (holds).

    Invariants (`check` verifies them):

    1. ``applied <= commit <= last_index`` and ``first_index - 1 <= commit``.
    2. ``durable_index <= write_issued_index <= last_index``. Entries up to ``durable_index`` are durable, and entries
       up to ``write_issued_index`` have been handed to the caller for writing.
    3. The tail is contiguous, ends at ``last`` (the `last_index`), and holds at least every entry above
       ``durable_index``.
    4. Terms never decrease along the log.
    5. ``commit`` and ``applied`` never decrease, and entries up to ``commit`` are never replaced (§5.3, §5.4).
    6. ``configurations`` reflects exactly the snapshot and the entries after it. ``repairs`` reflects those entries.
    """

    def __init__(self, store: LogReader, *, cache_bytes: int = 16 << 20) -> None:
        """Continue from what ``store`` holds, all of which is durable. The tail in memory starts empty."""
        self._store = store
        self._cache_bytes = cache_bytes
        last = store.last_index()
        self._tail: list[Entry] = []
        self._tail_bytes = 0
        self._tail_start_index = last + 1  # index of the first entry in the tail
        self.last = last
        self._term_before_tail = store.term(last)  # term of the entry just before the tail
        self.durable_index = last
        self.write_issued_index = last
        snapshot = store.snapshot()
        configuration_entries = [self._read_stored_entry(index) for index in store.configuration_indexes()]
        self.configurations = Configurations(snapshot.index, snapshot.configuration, configuration_entries)
        self.repairs = Repairs(self._read_stored_entry(index) for index in store.repair_indexes())
        stored_commit = min(store.hard_state().commit, last)
        self.commit = max(snapshot.index, stored_commit)  # a snapshot covers only committed entries
        self.applied = snapshot.index
        self._load_holds()

    def _read_stored_entry(self, index: int) -> Entry:
        max_bytes = 0  # the store returns one entry whatever the limit
        return self._store.entries(index, index + 1, max_bytes)[0]

    def _load_holds(self) -> None:
        """Find the holds that may still be in effect by reading the log, because the store has no index of them.

        A hold ends when the entry after it is committed, so the search starts at ``commit``.
        """
        index = max(self.commit, self.first_index())
        while index <= self.last:
            for entry in self._store.entries(index, self.last + 1, self._cache_bytes):
                if entry.kind is EntryKind.NOOP:  # a hold is a no-op with data, and `Repairs` ignores the others
                    self.repairs.append(entry)
                index += 1

    # --- reading ------------------------------------------------------------------------------------------------------

    def first_index(self) -> int:
        return self._store.first_index()

    def last_index(self) -> int:
        return self.last

    def last_term(self) -> int:
        return self._tail[-1].term if self._tail else self._term_before_tail

    def term(self, index: int) -> int | None:
        """Return the term at ``index``, or None if that entry was compacted or does not exist yet."""
        if index >= self._tail_start_index:
            position = index - self._tail_start_index
            if position >= len(self._tail):
                return None
            return self._tail[position].term
        if index == self._tail_start_index - 1:
            return self._term_before_tail
        try:
            return self._store.term(index)
        except KeyError:
            return None

    def _term_or_zero(self, index: int) -> int:
        """Like `term`, but return `NO_TERM`, which is below every term, instead of None."""
        term = self.term(index)
        return NO_TERM if term is None else term

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry at ``index`` is known to have ``term``."""
        return self.term(index) == term

    def verify_committed(self, index: int, term: int) -> None:
        """Raise HistoryForked if a leader's entry of ``term`` at ``index <= commit`` is not the committed one."""
        own_term = self.term(index)
        if own_term == term:
            return
        # The term of a compacted entry is unknown, but it cannot exceed that of a later entry.
        if own_term is None and term <= self._term_or_zero(self.commit):
            return
        raise HistoryForked(f"the leader's entry {index} has term {term}, which conflicts with a committed entry")

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this last entry is at least as up to date as this node's (§5.4.1)."""
        return (last_term, last_index) >= (self.last_term(), self.last_index())

    def entries(self, low: int, max_bytes: int, high: int | None = None) -> list[Entry]:
        """Return the entries in ``[low, high)``, limited to ``max_bytes`` but at least one.

        ``high`` defaults to the end of the log. Entries come either from the store or from the tail, so a range that
        spans both is cut short.
        """
        if high is None:
            high = self.last_index() + 1
        if low >= high:
            return []
        if low < self._tail_start_index:
            return self._store.entries(low, min(high, self._tail_start_index), max_bytes)

        # `start`, `end` and `limit` are positions in the tail.
        tail = self._tail
        start = low - self._tail_start_index
        limit = high - self._tail_start_index
        end = start
        remaining_bytes = max_bytes
        while end < limit:
            remaining_bytes -= len(tail[end].data) + ENTRY_OVERHEAD_BYTES  # `Entry.size`, without the call
            if remaining_bytes < 0 and end > start:
                break
            end += 1
        return tail[start:end]

    def last_index_of_term(self, term: int, upto: int) -> int | None:
        """Return the last index ``<= upto`` that has ``term``, or None."""
        index = self._last_index_below_term(term + 1, min(upto, self.last))
        return index if self.term(index) == term else None

    def conflict_hint(self, prev_index: int) -> tuple[int, int]:
        """Return the hint for a rejection at ``prev_index``: the conflicting term and its first uncommitted index.

        If no entry conflicts, return `NO_TERM` and the index at which the leader should continue.
        """
        if prev_index > self.last_index():
            return NO_TERM, self.last_index() + 1
        term = self.term(prev_index)
        if term is None:  # a compacted entry is committed, so the leader can continue after the commit index
            return NO_TERM, self.commit + 1
        first_index_of_term = self._last_index_below_term(term, prev_index) + 1
        return term, max(first_index_of_term, self.commit + 1)

    def _last_index_below_term(self, term: int, upto: int) -> int:
        """Return the last index ``<= upto`` whose term is below ``term``, or ``first_index - 1`` if there is none.

        Bisection works because of invariant 4.
        """
        first = self.first_index()
        count_below_term = bisect_left(range(first, upto + 1), term, key=self._term_or_zero)
        return first + count_below_term - 1

    # --- appending ----------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> int:
        """Append entries after `last_index` and return their size. A leader only ever appends (§5.3)."""
        self._tail.extend(entries)
        self.last += len(entries)
        size = ENTRY_OVERHEAD_BYTES * len(entries)
        for entry in entries:
            size += len(entry.data)
            if entry.kind is not _COMMAND_ENTRY_KIND:  # each of these ignores the kinds that it does not track
                self.configurations.append(entry)
                self.repairs.append(entry)
        self._tail_bytes += size
        return size

    def accept_from_leader(self, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        """Accept entries from the leader (figure 2). Return the last matching index, or None to reject them.

        Only a real conflict truncates the log, so a delayed or duplicate message never erases newer entries.
        """
        if self.term(prev_index) != prev_term:
            return None
        if prev_index == self.last:  # the usual case: nothing overlaps
            self.append(entries)
            return self.last
        # Skip the entries that this log already has, and take the leader's from the first missing or conflicting one.
        for position, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                self._replace_entries_from(entries[position:])
                break
        return prev_index + len(entries)

    def _replace_entries_from(self, entries: Sequence[Entry]) -> None:
        """Drop the entries at and after the first index of ``entries``, then append ``entries`` (§5.3)."""
        first = entries[0].index
        if first <= self.commit:
            raise HistoryForked(f"entry {first} conflicts with a committed entry (commit index {self.commit})")
        if first < self._tail_start_index:  # the whole tail goes, and the next write replaces the stored entries
            self._term_before_tail = self._term_or_zero(first - 1)
            self._tail = []
            self._tail_bytes = 0
            self._tail_start_index = first
        elif first <= self.last:
            del self._tail[first - self._tail_start_index :]
            self._tail_bytes = total_entry_size(self._tail)
        self.last = first - 1
        self.configurations.truncate(first)
        self.repairs.truncate(first)
        self.write_issued_index = min(self.write_issued_index, first - 1)
        self.durable_index = min(self.durable_index, first - 1)
        self.append(entries)

    # --- watermarks ---------------------------------------------------------------------------------------------------

    def commit_to(self, index: int) -> bool:
        """Advance the commit index. Return whether it changed."""
        if index <= self.commit:
            return False
        if index > self.last:
            raise LogRegressed(f"commit index {index} is past the last entry {self.last}. Was the log lost?")
        self.commit = index
        return True

    def take_unwritten_entries(self) -> list[Entry]:
        """Return the entries not yet handed out for writing, and record that they have been."""
        first_position = self.write_issued_index + 1 - self._tail_start_index
        self.write_issued_index = self.last
        return self._tail[first_position:]

    def stable_to(self, index: int, term: int) -> None:
        """Record that the write ending at (``index``, ``term``) is durable, unless that entry has been replaced."""
        if not self.durable_index < index <= self.last:
            return
        entry = self._tail[index - self._tail_start_index]
        if entry.term == term:
            self.durable_index = index

    def applied_to(self, index: int) -> None:
        """Record that the entries up to ``index`` are applied, and free the memory that this makes unnecessary."""
        if not self.applied <= index <= self.commit:
            raise AssertionError(f"applied {index} is outside [{self.applied}, {self.commit}]")
        self.applied = index
        if len(self.configurations.entry_indexes) > 1:  # with only one configuration, there is none to drop
            self.configurations.drop_before(index)
        if self._tail_bytes > self._cache_bytes:
            self._evict_cached_entries()

    def _evict_cached_entries(self) -> None:
        """Evict the older half of the tail from memory, but only entries that are durable and applied."""
        last_evictable_index = min(self.durable_index, self.applied)
        evictable_count = last_evictable_index + 1 - self._tail_start_index
        target_bytes = self._cache_bytes // 2
        evicted_count = 0
        while evicted_count < evictable_count and self._tail_bytes > target_bytes:
            self._tail_bytes -= self._tail[evicted_count].size
            evicted_count += 1
        if evicted_count > 0:
            self._term_before_tail = self._tail[evicted_count - 1].term
            del self._tail[:evicted_count]
            self._tail_start_index += evicted_count

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Reset the log to a snapshot received from the leader (§7).

        The caller must install the snapshot in the store before the store is read again.
        """
        self._tail = []
        self._tail_bytes = 0
        self._tail_start_index = snapshot.index + 1
        self._term_before_tail = snapshot.term
        self.last = snapshot.index
        self.durable_index = snapshot.index
        self.write_issued_index = snapshot.index
        self.commit = snapshot.index
        self.configurations = Configurations(snapshot.index, snapshot.configuration)
        self.repairs = Repairs()

    def check(self) -> None:
        """Verify the class invariants. The AssertionError names the violated one."""
        last = self.last_index()
        assert self.applied <= self.commit <= last, "1: applied <= commit <= last"
        assert last == self._tail_start_index + len(self._tail) - 1, "3: the tail ends at the last entry"
        assert self.first_index() - 1 <= self.commit, "1: compacted past the commit index"
        assert self.durable_index <= self.write_issued_index <= last, "2: durable <= write issued <= last"
        assert self._tail_start_index <= self.durable_index + 1, "3: an entry that is not durable left the tail"
        for position, entry in enumerate(self._tail):
            assert entry.index == self._tail_start_index + position, "3: the tail is contiguous"
        terms = [entry.term for entry in self._tail]
        assert terms == sorted(terms), "4: terms never decrease"
        self.configurations.check()
        # Compare where both have records: in the tail, and after the oldest configuration, which may be a snapshot's.
        first = max(self._tail_start_index, self.configurations.entry_indexes[0] + 1)
        in_log = [entry.index for entry in self._tail if entry.kind is EntryKind.CONFIGURATION and entry.index >= first]
        tracked = [index for index in self.configurations.entry_indexes if index >= first]
        assert in_log == tracked, "6: configurations match the log"


class Configurations:
    """The configuration in effect at each index, from the last snapshot to the end of the log.

    1. ``entry_indexes`` is strictly increasing. It starts at the snapshot, or at a newer configuration that has been
       applied.
    2. The newest configuration is in effect, committed or not (§6, thesis §4.1). If its entry is truncated, the
       previous one takes effect again.
    """

    __slots__ = ("_configurations", "entry_indexes", "newest")

    def __init__(self, index: int, configuration: Configuration, entries: Iterable[Entry] = ()) -> None:
        """Start with a snapshot's ``index`` and ``configuration``, followed by those in ``entries``."""
        self.entry_indexes = [index]
        self._configurations = [configuration]
        self.newest = configuration
        for entry in entries:
            self.append(entry)

    @property
    def newest_index(self) -> int:
        return self.entry_indexes[-1]

    def in_effect_at(self, index: int) -> Configuration:
        """Return the configuration in effect at ``index``, which must not precede the first known index."""
        position = bisect_right(self.entry_indexes, index) - 1  # the last one at or before `index`
        return self._configurations[max(0, position)]

    def append(self, entry: Entry) -> None:
        """Let the configuration in ``entry`` take effect. Ignore other kinds of entry."""
        if entry.kind is EntryKind.CONFIGURATION:
            self.entry_indexes.append(entry.index)
            self.newest = decode_configuration(entry.data)
            self._configurations.append(self.newest)

    def truncate(self, first: int) -> None:
        """Drop the configurations at index ``first`` and later, whose entries have been truncated."""
        while len(self.entry_indexes) > 1 and self.entry_indexes[-1] >= first:
            self.entry_indexes.pop()
            self._configurations.pop()
        self.newest = self._configurations[-1]

    def drop_before(self, index: int) -> None:
        """Drop the configurations that were superseded at or before ``index``."""
        while len(self.entry_indexes) > 1 and self.entry_indexes[1] <= index:
            del self.entry_indexes[0]
            del self._configurations[0]

    def has_removed(self, node: NodeId, upto: int) -> bool:
        """Return whether ``node`` has been removed as of the committed index ``upto``.

        Removal is permanent, because node IDs are never reused.
        """
        committed = self.newest
        if len(self.entry_indexes) > 1:  # usually there is only one, which saves the search
            committed = self.in_effect_at(upto)
        was_ever_added = node <= committed.highest_id  # no ID up to this one can be added later
        return was_ever_added and not committed.has_member(node)

    def check(self) -> None:
        assert self.entry_indexes == sorted(set(self.entry_indexes)), "1: indexes are strictly increasing"
        assert self.newest is self._configurations[-1], "2: the newest configuration is in effect"
