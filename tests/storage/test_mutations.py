"""Bugs planted in the stores. The comparison of the store with a plain model must find each."""

import io
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, BinaryIO

import pytest
from hypothesis.stateful import RuleBasedStateMachine

from rayraft.errors import DamagedLog, DamagedSnapshot
from rayraft.raft.types import Entry, HardState, SnapshotMeta
from rayraft.storage import memory
from rayraft.storage.log import rocks_store
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.memory import MemoryLogStore, MemorySnapshotStore
from rayraft.storage.snapshot import file_store, inbox
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.stateful import run_machine
from tests.storage.log.test_log_model import MemoryMachine, RocksMachine
from tests.storage.snapshot.test_snapshot_model import FileSnapshots, MemorySnapshots

pytestmark = [pytest.mark.long, pytest.mark.release]

Plant = Callable[[pytest.MonkeyPatch], None]
# How a bug shows: the comparison fails, or the store refuses its own data.
DIFFERENCE = (AssertionError, pytest.fail.Exception, KeyError, ValueError, DamagedLog, DamagedSnapshot)


run = partial(run_machine, examples=600, steps=30)


# --- the log ----------------------------------------------------------------------------------------------------------


def a_crash_keeps_the_hard_state(patch: pytest.MonkeyPatch) -> None:
    """An unsynced write loses its entries but not its vote, as if the disk kept more than it promises."""
    crash = MemoryLogStore.crash

    def mutant(self: MemoryLogStore, keep: int = 0) -> None:
        written = self._hard_state
        crash(self, keep)
        self._hard_state = written

    patch.setattr(MemoryLogStore, "crash", mutant)


def a_write_only_appends(patch: pytest.MonkeyPatch) -> None:
    """The entries after the replaced ones stay in the log."""
    write = MemoryLogStore.write

    def mutant(self: MemoryLogStore, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        rest = self._entries[entries[-1].index + 1 - self._first_index :] if entries else []
        write(self, hard_state, entries)
        self._entries += rest

    patch.setattr(MemoryLogStore, "write", mutant)


def compaction_forgets_the_term_before(patch: pytest.MonkeyPatch) -> None:
    """The consistency check of the first entry after a snapshot sees a wrong term."""
    compact = MemoryLogStore.compact

    def mutant(self: MemoryLogStore, snapshot: SnapshotMeta, first_index: int) -> None:
        compact(self, snapshot, first_index)
        self._term_before_first_entry = 0

    patch.setattr(MemoryLogStore, "compact", mutant)


def a_sync_that_does_not_reach_the_disk(patch: pytest.MonkeyPatch) -> None:
    """The write-ahead log is only handed to the operating system."""
    sync = RocksLogStore.sync

    def mutant(self: RocksLogStore) -> None:
        self._fsync = False
        sync(self)

    patch.setattr(RocksLogStore, "sync", mutant)


def replaced_entries_stay_on_disk(patch: pytest.MonkeyPatch) -> None:
    """A conflict cuts the log in memory, but the records of its old end stay on disk."""
    true_batch = rocks_store.WriteBatch

    class Batch:
        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            batch = true_batch(*args, **kwargs)
            return Keeping(batch)

    class Keeping:
        def __init__(self, batch: Any) -> None:
            self.batch = batch

        def __getattr__(self, name: str) -> Any:
            return getattr(self.batch, name)

        def __len__(self) -> int:
            return len(self.batch)

        def delete_range(self, low: bytes, high: bytes) -> None: ...

    put = RocksLogStore._put
    patch.setattr(rocks_store, "WriteBatch", Batch)
    patch.setattr(RocksLogStore, "_put", lambda self, batch, *rest: put(self, batch.batch, *rest))


def a_hard_state_that_is_only_remembered(patch: pytest.MonkeyPatch) -> None:
    """The vote is kept in memory, but is not in the batch."""
    write = RocksLogStore.write

    def mutant(self: RocksLogStore, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        if hard_state is None or entries:
            write(self, hard_state, entries)
        else:
            self._hard_state = hard_state

    patch.setattr(RocksLogStore, "write", mutant)


LOG: list[tuple[Plant, type[RuleBasedStateMachine]]] = [
    (a_crash_keeps_the_hard_state, MemoryMachine),
    (a_write_only_appends, MemoryMachine),
    (compaction_forgets_the_term_before, MemoryMachine),
    (a_sync_that_does_not_reach_the_disk, RocksMachine),
    (replaced_entries_stay_on_disk, RocksMachine),
    (a_hard_state_that_is_only_remembered, RocksMachine),
]


# --- snapshots --------------------------------------------------------------------------------------------------------


def chunks_anywhere(patch: pytest.MonkeyPatch) -> None:
    """A chunk that comes late or early is appended as if it were the next one."""
    receive = MemorySnapshotStore.receive

    def mutant(self: MemorySnapshotStore, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        return receive(self, meta, len(self._partially_received.get((meta.index, meta.term), b"")), data)

    patch.setattr(MemorySnapshotStore, "receive", mutant)


def nothing_is_verified(patch: pytest.MonkeyPatch) -> None:
    """A damaged snapshot is accepted as whole."""
    for module in (memory, inbox, file_store):
        patch.setattr(module, "verify_snapshot", lambda file, meta, name: None)


def halves_survive_the_owner(patch: pytest.MonkeyPatch) -> None:
    """A partly received snapshot survives a crash, although its source may send something else afterwards."""
    patch.setattr(MemorySnapshotStore, "crash", lambda self: None)


def a_failed_save_under_the_final_name(patch: pytest.MonkeyPatch) -> None:
    """The file gets its final name before it is whole."""

    def mutant(self: FileSnapshotStore, meta: SnapshotMeta, write: Callable[[BinaryIO], None]) -> int:
        with open(self._path(meta), "wb") as file:
            return file_store.write_snapshot(file, meta, write)

    patch.setattr(FileSnapshotStore, "save", mutant)


def discarding_keeps_halves(patch: pytest.MonkeyPatch) -> None:
    """Only whole snapshots are deleted."""

    def mutant(self: FileSnapshotStore, keep: SnapshotMeta) -> None:
        for path in self._directory.iterdir():
            if path.suffix == ".snapshot" and path != self._path(keep):
                path.unlink()

    patch.setattr(FileSnapshotStore, "discard_except", mutant)


def load_from_the_header(patch: pytest.MonkeyPatch) -> None:
    """The content is returned with its header in front."""
    load = MemorySnapshotStore.load

    def mutant(self: MemorySnapshotStore, meta: SnapshotMeta) -> BinaryIO:
        load(self, meta)
        return io.BytesIO(self._saved[meta.index, meta.term])

    patch.setattr(MemorySnapshotStore, "load", mutant)


SNAPSHOTS: list[tuple[Plant, type[RuleBasedStateMachine]]] = [
    (chunks_anywhere, MemorySnapshots),
    (nothing_is_verified, MemorySnapshots),
    (nothing_is_verified, FileSnapshots),
    (halves_survive_the_owner, MemorySnapshots),
    (load_from_the_header, MemorySnapshots),
    (a_failed_save_under_the_final_name, FileSnapshots),
    (discarding_keeps_halves, FileSnapshots),
]

ALL = LOG + SNAPSHOTS


@pytest.mark.parametrize(
    ("plant", "machine"), ALL, ids=[f"{plant.__name__}-{machine.__name__}" for plant, machine in ALL]
)
def test_model_based_tests_catch_each_planted_storage_bug(
    plant: Plant, machine: type[RuleBasedStateMachine], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(DIFFERENCE):
        run(machine)
