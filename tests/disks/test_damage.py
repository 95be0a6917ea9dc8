"""Bits flip and files vanish. A node notices this when it opens its disk or checks it, and leaves the group."""

import os
import shutil
from collections.abc import Callable
from itertools import product
from pathlib import Path

import pytest

from rayraft.errors import DamagedLog, LostDisk
from rayraft.raft.types import HardState, RequestVote
from rayraft.ray.process import disk_monitor
from rayraft.ray.spec import NodeState
from rayraft.ray.wire import encode_messages
from rayraft.storage.guards.identity import IDENTITY_FILE
from rayraft.storage.log.records import HARD_STATE
from tests.disks.support import Order, node_on, numbers_of, solo
from tests.storage.support import entry_files, flip, raw, wal

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("entry_storage")]

NODE = "node-1"


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory, entry_storage: None) -> Path:
    """The disk of a node that was killed twice. It has a snapshot, tables and a write-ahead log."""
    directory = tmp_path_factory.mktemp("disk")
    for prefix in "ab":
        with solo(Order(directory=str(directory / NODE), prefix=prefix, snapshot_every=40)) as running:
            running.wait_for(60)
            running.read(lambda running=running: running.snapshot > 0)  # type: ignore[misc]
            running.wait_for(len(running.acknowledged) + 20)
            running.end()
    return directory / NODE


def middle(path: Path) -> None:
    flip(path, len(path.read_bytes().rstrip(b"\0")) // 2)


def snapshots_of(node: Path) -> list[Path]:
    """Return the recorded snapshot, and perhaps a newer one that was not recorded yet."""
    return list((node / "snapshots").glob("*.snapshot"))


def flip_tables(node: Path) -> None:
    """Flip a bit in every part of the tables, because some parts may belong to entries that were dropped."""
    for path in (node / "log" / "rocksdb").glob("*.sst"):
        for offset in range(50, path.stat().st_size, 500):
            flip(path, offset)


def end_of_wal(node: Path) -> None:
    """Cut off the last quarter of the write-ahead log, as if it had never been synced: RocksDB then drops the rest.

    The last record alone would not do, because the kill may have left it unsynced, and then nothing would be missing.
    """
    path = wal(node / "log")
    data = path.read_bytes().rstrip(b"\0")
    os.truncate(path, len(data) * 3 // 4)


def bad_hard_state(node: Path) -> None:
    with raw(node / "log") as db:
        record = db[HARD_STATE]
        db[HARD_STATE] = record[:-1] + bytes([record[-1] ^ 1])


DAMAGE: dict[str, Callable[[Path], object]] = {
    "the middle of the write-ahead log": lambda node: middle(wal(node / "log")),
    "the end of the write-ahead log": end_of_wal,
    "a table": flip_tables,
    "term and vote": bad_hard_state,
    "the guard": lambda node: flip(node / "log" / "acknowledged", 5),
    "no guard": lambda node: (node / "log" / "acknowledged").unlink(),
    "the snapshot": lambda node: [middle(path) for path in snapshots_of(node)],
    "no snapshot": lambda node: [path.unlink() for path in snapshots_of(node)],
    "the identity": lambda node: flip(node / IDENTITY_FILE, 20),
}
ENTRY_FILE_DAMAGE: dict[str, Callable[[Path], object]] = {
    "the entry files": lambda node: [middle(path) for path in entry_files(node / "log")],
    "no entry files": lambda node: [path.unlink() for path in entry_files(node / "log")],
}


@pytest.mark.parametrize(
    ("entry_storage", "what"),
    [*product(["in RocksDB"], DAMAGE), *product(["in files"], DAMAGE | ENTRY_FILE_DAMAGE)],
    indirect=["entry_storage"],
    scope="module",
)
def test_node_that_starts_on_a_damaged_disk_fails_and_does_not_vote(disk: Path, tmp_path: Path, what: str) -> None:
    copy = tmp_path / NODE
    shutil.copytree(disk, copy)
    (DAMAGE | ENTRY_FILE_DAMAGE)[what](copy)
    with node_on(Order(directory=str(copy))) as node:
        report = node.report()
        assert report.state is NodeState.FAILED
        assert isinstance(report.error, DamagedLog), report.error
        assert report.error.directory.startswith(str(copy))
        assert report.error.index >= 0
        assert node.deliver(encode_messages([RequestVote(99, 2, 1, 10_000, 98)])) == b"", "it never votes again"


def test_node_starts_from_an_undamaged_disk(disk: Path, tmp_path: Path) -> None:
    shutil.copytree(disk, tmp_path / NODE)
    with node_on(Order(directory=str(tmp_path / NODE))) as node:
        assert len(numbers_of(node)) >= 120


@pytest.mark.parametrize("what", ["snapshot", "hard state", "guard"])
def test_background_check_detects_corruption_on_a_running_node(disk: Path, tmp_path: Path, what: str) -> None:
    copy = tmp_path / NODE
    shutil.copytree(disk, copy)
    with node_on(Order(directory=str(copy))) as node:
        watch, loop = node.lifecycle.disk_monitor, node.lifecycle.running_loop()
        assert watch is not None
        watch.check_disk()
        watch.check_snapshot()  # all is well
        if what == "snapshot":
            for path in snapshots_of(copy):
                middle(path)
            with pytest.raises(DamagedLog, match="checksum"):
                watch.check_snapshot()
            return
        if what == "guard":
            flip(copy / "log" / "acknowledged", 5)
        else:
            loop.run(lambda replica: setattr(replica._store, "_hard_state", HardState(1, 1, 0)))

        def look_until_found() -> None:
            for _ in range(100):
                watch.check_disk()

        with pytest.raises(DamagedLog):
            look_until_found()


def test_background_corruption_check_reads_every_log_entry(
    disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.storage.log.scrub.MAX_ENTRIES_PER_READ", 3)
    copy = tmp_path / NODE
    shutil.copytree(disk, copy)
    with node_on(Order(directory=str(copy))) as node:
        loop = node.lifecycle.running_loop()
        read: list[int] = []

        def record(replica):  # type: ignore[no-untyped-def]
            entries = replica._store.entries

            def reading(low: int, high: int, size: int):  # type: ignore[no-untyped-def]
                found = entries(low, high, size)
                read.extend(entry.index for entry in found)
                return found

            monkeypatch.setattr(replica._store, "entries", reading)
            rounds = loop.scrub.completed_passes
            while loop.scrub.completed_passes < rounds + 2:
                loop.scrub.verify_next_entries()
            return set(range(replica._store.first_index(), replica._store.last_index() + 1))

        everything = loop.run(record)
        assert everything <= set(read)


@pytest.mark.parametrize("gone", ["", "log", "log/rocksdb", "log/acknowledged", "snapshots", IDENTITY_FILE])
def test_disk_monitor_detects_a_deleted_file_or_directory(
    disk: Path, tmp_path: Path, gone: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_monitor, "POLL_SECONDS", 1_000.0)
    copy = tmp_path / NODE
    shutil.copytree(disk, copy)
    with node_on(Order(directory=str(copy))) as node:
        assert node.lifecycle.disk_monitor is not None
        node.lifecycle.disk_monitor.check_disk()
        assert node.report().error is None
        os.rename(copy / gone, tmp_path / "away")
        assert isinstance(node.report().error, LostDisk), "a report must not wait for the monitor"
        with pytest.raises(LostDisk, match="deleted or replaced"):
            node.lifecycle.disk_monitor.check_disk()


def test_a_node_whose_directory_was_deleted_stops_and_never_votes_again(tmp_path: Path) -> None:
    order = Order(directory=str(tmp_path / NODE))
    with solo(order) as running:
        running.wait_for(20)
        while (tmp_path / NODE).exists():  # the node may create a file during the first attempt
            shutil.rmtree(tmp_path / NODE, ignore_errors=True)
        errors = running.wait()
        assert running.process.returncode == 1
    assert "was deleted or replaced" in errors or "failed" in errors
    with node_on(order) as node:
        assert node.deliver(encode_messages([RequestVote(99, 2, 1, 10_000, 98)])) == b""
        report = node.report()
        assert report.state is NodeState.FAILED
        assert isinstance(report.error, (LostDisk, DamagedLog)), report.error
