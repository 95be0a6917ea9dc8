"""Invariant checks shared by all log stores, so that simulator results also hold for the on-disk store."""

from collections.abc import Iterable

from rayraft.raft.types import SnapshotMeta
from rayraft.storage.protocol import LogStore


class SyncedDataLost(Exception):
    """A synced write is no longer readable. ``last_intact`` is the last readable write, if known."""

    def __init__(self, reason: str, last_intact: int | None = None) -> None:
        super().__init__(reason)
        self.last_intact_write = last_intact


def last_write_to_keep(last_intact: int, watermark: int, later_synced: Iterable[int]) -> int:
    """Return the last write to keep after a power loss, given the last write before the first lost one.

    ``watermark`` is the last synced write according to the watermark file, and ``later_synced`` holds the same
    according to later writes. See `tail` for the reasoning. Raises SyncedDataLost.
    """
    if (synced := max([watermark, *later_synced])) > last_intact:
        raise SyncedDataLost(f"writes {last_intact + 1} to {synced} had been synced but cannot be read", last_intact)
    return last_intact


def check_compact(store: LogStore, snapshot: SnapshotMeta, first_index: int) -> None:
    """Raise ValueError if ``compact(snapshot, first_index)`` would leave a gap or move the snapshot backward."""
    known, last = store.snapshot().index, store.last_index()
    if not known <= snapshot.index <= last:
        raise ValueError(
            f"snapshot {snapshot.index} is outside the range from the recorded snapshot to the last entry, "
            f"{known}..{last}"
        )
    if first_index > snapshot.index + 1:
        raise ValueError(f"a log starting at {first_index} leaves a gap after snapshot {snapshot.index}")


def check_install(store: LogStore, snapshot: SnapshotMeta) -> None:
    """Raise ValueError when ``snapshot`` is older than the one recorded."""
    if snapshot.index < store.snapshot().index:
        raise ValueError(f"snapshot {snapshot.index} is older than the recorded snapshot {store.snapshot().index}")


def check_bounds(store: LogStore, last_term: int) -> None:
    """Raise AssertionError unless the snapshot, log and hard state are consistent with each other."""
    first, last, snapshot, hard_state = store.first_index(), store.last_index(), store.snapshot(), store.hard_state()
    assert first - 1 <= snapshot.index <= last, (
        f"snapshot {snapshot.index} is not contiguous with the log {first}..{last}"
    )
    assert hard_state.commit <= last, f"commit index {hard_state.commit} is above the last index {last}"
    assert last_term <= hard_state.term, f"the last entry has term {last_term}, above the node's term {hard_state.term}"
