"""A damaged file, a read error or a full disk stops one node. It never becomes a result, and never spreads."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.errors import DamagedLog, DamagedSnapshot, DiskFailed, DiskFull
from rayraft.machine.disk.rows import RowFault, RowStore
from rayraft.ray.process import disk_monitor
from rayraft.storage.snapshot import incoming_files
from rayraft.storage.snapshot.file_store import NoSnapshot
from rayraft.storage.state.state_db import StateDatabase
from tests.disks.support import small_disk
from tests.replica.disk.support import DiskGroup, fill, flip_byte, with_an_empty_follower
from tests.replica.support import ask
from tests.support import until

NewGroup = Callable[..., DiskGroup]


def with_cold_files(new_group: NewGroup, **settings: Any) -> DiskGroup:
    """Return a group that has restarted from snapshots, so that nothing is cached."""
    group = new_group(**settings)
    fill(group, 100)
    group.snapshot()
    for node in group.logs:
        group.stop(node)
        group.start(node)
    group.catch_up()
    return group


def damage(group: DiskGroup, node: int, suffix: str) -> None:
    flip_byte(next(group.files(node)[0].glob(f"*{suffix}")))


def check_damage_under_a_command(group: DiskGroup, suffix: str) -> None:
    node = group.elect().raft.id
    damage(group, node, suffix)
    answers = group.caller.submit(group[node], "careless_read")
    group.until(lambda: answers or group.failures)
    assert not answers, "the fault became a result"
    assert list(group.failures) == [node]
    assert isinstance(group.failures[node], DamagedLog)
    group.write([1])
    for _ in range(2):
        group.start(node)
        assert isinstance(group.failures[node], DamagedSnapshot), "it stays down, for the supervisor to rebuild"
    group.replace_disk(node)
    group.assert_matches_model()


@pytest.mark.long
@pytest.mark.parametrize("suffix", [".sst", ".blob"])
def test_corrupt_file_read_by_a_command_stops_only_that_node(new_group: NewGroup, suffix: str) -> None:
    check_damage_under_a_command(with_cold_files(new_group), suffix)


def test_planted_disk_fault_swallowed_by_a_command_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RowStore, "record_fault", lambda self, error: RowFault())
    with pytest.raises(AssertionError, match="became a result"):
        check_damage_under_a_command(with_cold_files(new_group), ".blob")


def test_corrupt_file_read_by_a_query_stops_the_node(new_group: NewGroup) -> None:
    group, answers = with_cold_files(new_group, voters=(1,)), list[list[bytes]]()
    damage(group, 1, ".blob")
    group.guarded(1, lambda replica: answers.append(ask(replica, "counts")))
    group.until(lambda: group.failures or any(answers))
    assert not any(answers)


def test_a_file_damaged_before_its_first_snapshot_causes_no_crash_loop(new_group: NewGroup) -> None:
    group = new_group(voters=(1,))
    fill(group, 100)
    group.databases[1]._source.flush()
    flip_byte(next(group.directories[1].glob("state/*/*.blob")))
    group.snapshot()
    group.caller.submit(group[1], "careless_read")
    group.until(lambda: group.failures)
    group.start(1)
    assert isinstance(group.failures[1], DamagedLog)


def test_missing_database_file_stops_the_node_and_a_restart_recovers(new_group: NewGroup) -> None:
    group = with_cold_files(new_group, voters=(1,))
    assert group.databases[1]._path is not None
    next(group.databases[1]._path.glob("*.sst")).unlink()
    group.write([1])
    group[1].snapshots.compaction.request_snapshot()
    group.until(lambda: group[1].snapshots.compaction.last_snapshot_error)
    group.guarded(1, lambda _: group.databases[1].is_busy())  # as the disk monitor does
    assert isinstance(group.failures[1], DamagedLog)
    group.start(1)
    group.assert_matches_model()


@pytest.mark.long
@pytest.mark.parametrize("pattern", ["*.snapshot", "*/*.snapshot", "*/MANIFEST-*", "*/CURRENT", "*/*.sst", "*/*.blob"])
def test_a_node_does_not_start_from_an_incomplete_snapshot(new_group: NewGroup, pattern: str) -> None:
    group = with_cold_files(new_group, voters=(1,))
    group.stop(1)
    path = next((group.directories[1] / "snapshots").glob(pattern))
    content = path.read_bytes()
    for change in (lambda: path.write_bytes(content[:-1]), path.unlink):
        change()
        group.start(1)
        assert isinstance(group.failures[1], (DamagedSnapshot, NoSnapshot))
    path.write_bytes(content)
    group.start(1)
    group.assert_matches_model()


class FailingDatabase:
    def __init__(self, database: Any, method: str, message: str) -> None:
        self._database, self._method, self._message = database, method, message

    def __getattr__(self, name: str) -> Any:
        if name == self._method:
            raise Exception(self._message)
        return getattr(self._database, name)


@pytest.mark.parametrize(
    ("method", "message", "kind"),
    [("get", "IO error: Input/output error", DiskFailed), ("write", "IO error: No space left on device", DiskFull)],
)
def test_repeated_disk_errors_during_apply_are_not_blamed_on_the_command(
    new_group: NewGroup, method: str, message: str, kind: type
) -> None:
    group = with_cold_files(new_group)
    node = group.follower()
    group.stop(node)
    group.write(range(20))
    for _ in range(4):
        group.start(node)
        group.databases[node]._source = FailingDatabase(group.databases[node]._source, method, message)
        group.until(lambda: group.failures)
        assert {each: type(error) for each, error in group.failures.items()} == {node: kind}
    group.start(node)
    group.assert_matches_model()
    assert group[node].stuck is None


@pytest.mark.long
def test_flush_that_fills_the_disk_raises_disk_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 2 << 20) as disk:
        database = StateDatabase(disk / "state")
        assert database.write({bytes([key]): os.urandom(100_000) for key in range(40)})
        database._source.flush(False)
        with pytest.raises(DiskFull):
            until(lambda: database.is_busy() and False)
        with pytest.raises(DiskFull):
            database.write({b"key": b"row"})
        assert not database.is_suspect
        database.close()


def monitor_of(group: DiskGroup, node: int, patch: pytest.MonkeyPatch) -> disk_monitor.DiskMonitor:
    patch.setattr(disk_monitor.DiskMonitor, "check_files_exist", lambda self: None)  # the log is in memory
    loop: Any = SimpleNamespace(
        snapshots=group.stores[node],
        database=group.databases[node],
        scrub=SimpleNamespace(verify_next_entries=lambda: None),
        run=lambda function: function(group[node]),
        fail=lambda error: group.failures.update({node: error}),
    )
    backups: Any = SimpleNamespace(expire=lambda: None)
    return disk_monitor.DiskMonitor(str(group.directories[node]), loop, backups)


@pytest.mark.parametrize("suffix", [".sst", ".blob", "CURRENT"])
def test_background_disk_scrub_detects_a_silently_corrupted_snapshot_file(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    monkeypatch.setattr(disk_monitor, "SNAPSHOT_SCRUB_SECONDS", 0.0)
    group = with_cold_files(new_group, voters=(1,))
    monitor = monitor_of(group, 1, monkeypatch)

    def scrub() -> None:
        for _ in range(12):
            monitor.check_disk()

    scrub()
    damage(group, 1, suffix)
    with pytest.raises(DamagedLog, match="checksum"):
        scrub()
    group.stop(1)
    group.start(1)
    assert isinstance(group.failures[1], DamagedSnapshot)


def test_disk_monitor_detects_a_missing_snapshot_file_at_once(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = with_cold_files(new_group, voters=(1,))
    next(group.files(1)[0].glob("*.blob")).unlink()
    with pytest.raises(DamagedLog, match=r"saved state in .* is damaged: .* is missing\. Replace the node"):
        monitor_of(group, 1, monkeypatch).check_disk()


def test_background_disk_scrub_stops_the_node_if_a_snapshot_file_is_unreadable(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreadable(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    group = with_cold_files(new_group, voters=(1,))
    monitor = monitor_of(group, 1, monkeypatch)
    monkeypatch.setattr(disk_monitor, "SNAPSHOT_SCRUB_SECONDS", 0.0)
    monkeypatch.setattr("rayraft.storage.snapshot.manifest.checksum", unreadable)
    monitor.check_disk()
    assert isinstance(group.failures[1], DiskFailed)


def check_damage_on_the_leader(new_group: NewGroup, patch: pytest.MonkeyPatch) -> None:
    group, node, _ = with_an_empty_follower(new_group)
    leader = group.elect()
    monitor = monitor_of(group, leader.raft.id, patch)
    damage(group, leader.raft.id, ".blob")
    group.until(lambda: leader.counters.snapshots_refused or group[node].counters.snapshots_installed)
    assert not group[node].counters.snapshots_installed, "the damage spread"
    with pytest.raises(DamagedLog):
        monitor.check_disk()
    group.stop(leader.raft.id)
    group.assert_matches_model()


def test_corrupt_snapshot_file_on_the_leader_does_not_reach_a_follower(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_damage_on_the_leader(new_group, monkeypatch)


def test_planted_skip_of_received_snapshot_verification_is_caught(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incoming_files, "verify_content", lambda *_: None)
    with pytest.raises(AssertionError, match="spread"):
        check_damage_on_the_leader(new_group, monkeypatch)


def test_receiving_a_snapshot_needs_free_disk_space_only_for_files_the_node_lacks(
    new_group: NewGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = new_group(voters=(1,))
    fill(group)
    group.snapshot()
    store = type(group.stores[1])(group.copy_disk(1) / "snapshots")
    group.write(range(1000, 1010))
    meta = group.snapshot()
    size, offset = group.stores[1].size(meta), 0
    monkeypatch.setattr("rayraft.storage.space.free_space", lambda directory: (1000, 0))
    with pytest.raises(DiskFull):
        store.receive(meta, 0, group.stores[1].read(meta, 0, 8000), size)
    monkeypatch.setattr("rayraft.storage.space.free_space", lambda directory: (size // 4, 0))
    while offset < size:
        offset = store.receive(meta, offset, group.stores[1].read(meta, offset, 8000), size)
    store.finish(meta)
    assert store.read(meta, 0, size) == group.stores[1].read(meta, 0, size)
