"""After a crash or a power loss, the rows, the attributes, the sessions and the applied index belong to one entry."""

import os
import random
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rayraft.errors import DamagedSnapshot
from rayraft.raft.types import SnapshotMeta
from rayraft.replica.snapshots.checkpointer import Checkpointer
from rayraft.storage.snapshot import manifest
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from rayraft.storage.state.state_db import StateDatabase
from tests.replica.disk.support import WAIT_TIMEOUT, DiskGroup, counts_in
from tests.replica.support import result_of

NewGroup = Callable[..., DiskGroup]


class PowerLosses:
    """Copies a node's disk before a share of its syncs and renames. Files that were never synced are garbled."""

    def __init__(self, group: DiskGroup, node: int, patch: pytest.MonkeyPatch, share: float) -> None:
        self.images: list[tuple[Path, Any]] = []
        self.is_on, self._share = True, share
        self._group, self._node, self._rng, self._pid = group, node, random.Random(2), os.getpid()
        self._lock, self._synced = threading.RLock(), set[tuple[int, int]]()
        self._remember(*group.directories[node].glob("snapshots/**/*"))
        for name in ("fsync", "rename", "replace"):
            patch.setattr(os, name, self._wrap(getattr(os, name)))

    def _remember(self, *files: Path | int) -> None:
        self._synced |= {(info.st_ino, info.st_size) for info in map(os.stat, files)}

    def _wrap(self, call: Callable[..., None]) -> Callable[..., None]:
        def wrapper(target: Any, *rest: Any) -> None:
            if os.getpid() != self._pid or not self.is_on:
                call(target, *rest)
                return
            with self._lock:
                path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else str(target)
                if path.startswith(f"{self._group.directories[self._node]}/") and self._rng.random() < self._share:
                    self.take_image()
                call(target, *rest)
                self._remember(*[target] * isinstance(target, int))

        return wrapper

    def take_image(self) -> None:
        with self._lock:
            source, snapshot = self._group.directories[self._node], self._group.logs[self._node].snapshot()
            image = self._group.copy_disk(self._node)
            for path in filter(Path.is_file, image.glob("snapshots/**/*")):
                original = source / path.relative_to(image)
                with suppress(FileNotFoundError):  # a thread removes discarded snapshots
                    info = original.stat()
                    if (info.st_ino, info.st_size) not in self._synced:
                        path.write_bytes(bytes(self._rng.randrange(info.st_size + 1)))
            (image / "state" / "tmp-old").mkdir(parents=True)
            (image / "state" / "tmp-old" / "CURRENT").write_bytes(b"rubbish")
            if snapshot == self._group.logs[self._node].snapshot():
                self.images.append((image, snapshot))


def check_power_losses(group: DiskGroup, patch: pytest.MonkeyPatch, share: float) -> None:
    """Each image must have the snapshot that its log started from, whatever was being written."""
    rng, node, states = random.Random(1), group.follower(), {}
    losses = PowerLosses(group, node, patch, share)
    for is_cut_off in (False, False, True, False):
        group.cut = {node} if is_cut_off else set()
        if is_cut_off:
            patch.setattr("rayraft.replica.snapshots.compaction_policy.first_index_for_followers", lambda *_: 1 << 60)
        for _ in range(4):
            group.write(rng.sample(range(60), 10))
        meta = group.snapshot(*group.replicas.keys() - group.cut)
        states[meta.index] = sum(group.counts.values()), dict(group.counts)
        group.cut = set()
        group.catch_up()
        losses.take_image()
    losses.is_on = False
    assert not group.failures
    assert group[node].counters.snapshots_installed == 1
    assert {snapshot.index for _, snapshot in losses.images} >= states.keys()
    for image, snapshot in losses.images:
        store = FileSnapshotStore(image / "snapshots")
        StateDatabase(image / "state")
        store.discard_except(snapshot)
        if snapshot.index:
            stream = store.read(snapshot, 0, store.size(snapshot))
            assert counts_in(stream, snapshot, image / "restored") == states[snapshot.index]
        shutil.rmtree(image, ignore_errors=True)


@pytest.mark.long
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")
class TestPowerLoss:
    @pytest.mark.parametrize("share", [0.1, pytest.param(1.0, marks=pytest.mark.long)])
    def test_snapshot_survives_power_loss_at_any_sync_or_rename(
        self, new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, share: float
    ) -> None:
        check_power_losses(new_group(), monkeypatch, share)

    def test_planted_unsynced_files_are_caught(self, new_group: NewGroup, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(manifest, "sync_file", lambda file: None)
        with pytest.raises(DamagedSnapshot):
            check_power_losses(new_group(), monkeypatch, 0.0)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 8))])
def test_crashes_under_load_neither_lose_nor_duplicate_commands(new_group: NewGroup, seed: int) -> None:
    rng, group = random.Random(seed), new_group(snapshot_entries=7, forks=seed % 2 == 0)
    for _ in range(50):
        group.write(rng.sample(range(80), rng.randrange(1, 12)))
        down = group.logs.keys() - group.replicas.keys()
        if down and rng.random() < 0.15:
            group.start(*down)
        elif not down and rng.random() < 0.3:
            group.kill(rng.choice(list(group.replicas)))
        answers = group.caller.repeat(group.elect(), group.caller.number)
        group.until(lambda answers=answers: answers)  # type: ignore[misc]
        assert result_of(answers) == sum(group.counts.values()), "the session has the reply"
    for node in list(group.replicas):
        group.kill(node)
    for node in group.logs:
        group.start(node)
    assert not group.failures
    group.assert_matches_model()


def test_each_write_costs_exactly_one_fsync_per_node(new_group: NewGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    group, other_syncs = new_group(), list[int]()
    group.write(range(20))
    group.catch_up()
    before = [replica.counters.syncs for replica in group.replicas.values()]
    monkeypatch.setattr(os, "fsync", other_syncs.append)
    for key in range(30):
        group.write([key])
    group.catch_up()
    assert [replica.counters.syncs - 30 for replica in group.replicas.values()] == before
    assert not other_syncs
    assert {path.stat().st_size for path in group.root.glob("*/state/*/*.log")} == {0}, "RocksDB has no log of its own"


def check_commands_during_checkpoints(group: DiskGroup, patch: pytest.MonkeyPatch) -> None:
    """A snapshot and a later backup are held before their checkpoints, while commands continue."""
    proceed, checkpoint, replica = threading.Event(), StateDatabase.checkpoint, group[1]
    group.before_close = proceed.set

    def held(self: StateDatabase, target: Path) -> None:
        proceed.wait(WAIT_TIMEOUT)
        checkpoint(self, target)

    patch.setattr(StateDatabase, "checkpoint", held)
    group.write(range(30))
    replica.snapshots.compaction.begin_snapshot()
    at_snapshot = sum(group.counts.values()), dict(group.counts)
    group.write(range(15, 45))

    store = FileSnapshotStore(group.root / "backup")
    backup, meta = Checkpointer(store, group.databases[1], is_backup=True), SnapshotMeta(replica.raft.log.applied, 1)
    backup.begin(meta, replica.machine.backup_view(), replica.apply_pause.at(meta.index))
    at_backup = sum(group.counts.values()), dict(group.counts)
    group.write(range(60))
    assert replica.recorded_snapshot.index == 0

    proceed.set()
    group.until(lambda: replica.recorded_snapshot.index)
    group.until(lambda: threading.Event().wait(0.002) or backup.poll())
    assert counts_in(store.read(meta, 0, 1 << 30), meta, group.root / "a") == at_backup
    meta = replica.recorded_snapshot
    assert counts_in(group.stores[1].read(meta, 0, 1 << 30), meta, group.root / "b") == at_snapshot
    group.kill(1)
    group.start(1)
    group.assert_matches_model()


def test_commands_continue_during_a_snapshot_and_a_backup(new_group: NewGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    check_commands_during_checkpoints(new_group(voters=(1,), forks=True), monkeypatch)


def test_planted_writes_during_a_checkpoint_are_caught(new_group: NewGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("freeze", "thaw"):
        monkeypatch.setattr(StateDatabase, name, lambda self: None)
    with pytest.raises(AssertionError, match="=="):
        check_commands_during_checkpoints(new_group(voters=(1,), forks=True), monkeypatch)


def test_frozen_database_copy_does_not_see_later_writes(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path)
    database.write({b"a": b"1", b"b": b"2", b"d": b"3"})
    frozen = database.frozen_copy()
    database.write({b"a": None, b"b": b"new", b"c": b"new"})
    assert frozen.scan(b"a", b"d", False, 9) == ([(b"a", b"1"), (b"b", b"2")], False)
    assert frozen.scan(b"a", b"d", True, 9) == ([(b"b", b"2"), (b"a", b"1")], False)
    assert (frozen.get(b"a"), frozen.get(b"c")) == (b"1", None)
    assert database.scan(b"a", b"d", True, 9) == ([(b"c", b"new"), (b"b", b"new")], False)
    database.close()
