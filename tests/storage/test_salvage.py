"""Recovery from damaged disks, above all from file-by-file copies of a running node."""

import contextlib
import itertools
import random
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from rayraft.cli import app
from rayraft.errors import BadConfiguration, DamagedLog, DamagedSnapshot, DiskFailed
from rayraft.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from rayraft.storage.guards.identity import create_identity, read_identity, seal
from rayraft.storage.log.preflight import open_copy_if_suspect
from rayraft.storage.log.rocks_store import RocksLogStore
from rayraft.storage.recovery import plan_recovery, read_survivor, recover
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.disks.support import Order, node_on
from tests.storage.support import entry_files, flip
from tests.storage.test_recovery import disk, reopen
from tests.support import until

pytestmark = pytest.mark.usefixtures("entry_storage")


def payload(index: int) -> bytes:
    return b"%d" % index * (5000 if index % 3 else 1)  # large entries go to blob files, or to entry files


class RunningNode:
    def __init__(self, root: Path, group: str = "g") -> None:
        self.directory, self.target = root / "live", root / "copy" / "node-1"
        self.identity = create_identity(self.directory, group=group, cluster_id="c", node_id=1, voters=(1,))
        self.log = RocksLogStore(self.directory / "log", self.identity.configuration, owner=self.identity.disk_id)
        self.snapshots = FileSnapshotStore(self.directory / "snapshots")
        seal(self.directory)
        self.write(5)

    def write(self, count: int = 1) -> None:
        for _ in range(count):
            index = self.log.last_index() + 1
            self.log.write(HardState(1, 1, index - 1), [Entry(index, 1, EntryKind.COMMAND, payload(index))])
        self.log.sync()

    def flush(self) -> None:
        self.log._db.flush()

    def snapshot(self, *, has_files: bool = False) -> None:
        meta = SnapshotMeta(self.log.last_index(), 1, self.identity.configuration)
        if has_files:
            staging = self.snapshots.new_staging_directory()
            (staging / "1.sst").write_bytes(b"rows")
            FileSnapshotStore(staging).save(meta, lambda file: file.write(b"state"))
            self.snapshots.commit_files(meta, staging, {})
        else:
            self.snapshots.save(meta, lambda file: file.write(b"state"))
        self.log.compact(meta, meta.index + 1)
        self.snapshots.discard_except(meta)
        until(lambda: not any(thread.name == "rayraft-discard" for thread in threading.enumerate()))

    def copy(self, pattern: str = "**/*") -> None:
        for path in filter(Path.is_file, self.directory.glob(pattern)):
            target = self.target / path.relative_to(self.directory)
            target.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):
                shutil.copy(path, target)


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[RunningNode]:
    node = RunningNode(tmp_path, getattr(request, "param", "g"))
    yield node
    node.log.close()


def recovered_range(directory: Path) -> tuple[int, int]:
    """Recover and verify the disk. Return the indexes of its snapshot and its last command."""
    recover(plan_recovery([directory]))
    with pytest.raises(BadConfiguration, match="no recovery is needed"):
        plan_recovery([directory])
    assert read_identity(directory).cluster_id != "c"
    with contextlib.closing(reopen(directory)) as log:
        log.check()
        assert all(
            each.data == payload(each.index) for each in log.entries(log.first_index(), log.last_index(), 1 << 30)
        )
        return log.snapshot().index, log.last_index() - 1


def contents(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_log_behind_its_watermark_is_recovered_and_the_originals_are_kept(node: RunningNode) -> None:
    node.copy()
    node.write(3)
    node.copy("log/acknowledged")
    before = contents(node.target)
    assert "lacks entries 6 to 8" in plan_recovery([node.target]).explain()
    assert contents(node.target) == before
    assert recovered_range(node.target) == (0, 5)
    assert contents(node.target / "before-recovery" / "1") == before


@pytest.mark.parametrize("has_files", [False, True])
@pytest.mark.parametrize(("later", "expected"), [("snapshots", (9, 9)), ("log", (5, 10))])
def test_copy_across_a_snapshot_is_recovered(
    node: RunningNode, has_files: bool, later: str, expected: tuple[int, int]
) -> None:
    node.snapshot(has_files=has_files)
    node.write(2)
    node.copy()
    node.write(2)
    node.snapshot(has_files=has_files)
    node.write()
    shutil.rmtree(node.target / later)
    node.copy(f"{later}/**/*")
    assert recovered_range(node.target) == expected


def with_blob_files(names: list[str]) -> list[tuple[str, str]]:
    """Pair each name with both values of `entry_storage`, and add the blob files, which only one of them has."""
    return [*itertools.product(["in RocksDB", "in files"], names), ("in RocksDB", "*.blob")]


@pytest.mark.parametrize(
    ("entry_storage", "missing"), with_blob_files(["MANIFEST-*", "*.sst", "CURRENT"]), indirect=["entry_storage"]
)
def test_copy_across_a_flush_is_recovered(node: RunningNode, missing: str) -> None:
    node.copy()
    node.flush()
    node.write(2)
    node.copy()
    for path in node.target.glob(f"log/rocksdb/{missing}"):
        path.unlink()
    assert recovered_range(node.target) == (0, 7)


@pytest.mark.parametrize("entry_storage", ["in files"], indirect=True)
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: flip(path, 7)], ids=["missing", "flipped"])
def test_damaged_entry_file_ends_what_is_recovered_unless_a_snapshot_covers_it(
    node: RunningNode, is_flushed: bool, damage: Callable[[Path], None]
) -> None:
    if is_flushed:
        node.flush()
    node.snapshot()
    node.write(6)
    node.copy()
    for path in entry_files(node.target / "log"):
        if path.name.startswith(("2-", "10-")):
            damage(path)
    assert "lacks entries 10 to 11" in plan_recovery([node.target]).explain()
    assert recovered_range(node.target) == (5, 9)


def test_entries_that_a_missing_write_may_have_replaced_are_not_joined_to_later_ones(node: RunningNode) -> None:
    node.copy()
    node.log.write(HardState(2, 0, 4), [Entry(5, 2, EntryKind.COMMAND, b"other")])
    node.flush()
    node.log.write(HardState(2, 0, 6), [Entry(6, 2, EntryKind.COMMAND, payload(6))])
    node.log.sync()
    node.copy(f"log/rocksdb/{max(node.directory.glob('log/rocksdb/*.log')).name}")
    node.copy("log/acknowledged")
    assert recovered_range(node.target) == (0, 4)


def test_disk_without_a_snapshot_or_the_start_of_its_log_is_refused(node: RunningNode) -> None:
    node.flush()
    node.snapshot(has_files=True)
    node.write()
    node.flush()
    node.copy()
    next(node.target.glob("snapshots/*/1.sst")).unlink()
    with pytest.raises(BadConfiguration, match=r"1\.sst .* is missing; it has neither an intact snapshot"):
        plan_recovery([node.target])


@pytest.mark.parametrize("failing", ["log", "log.rebuilt"])
def test_interrupted_salvage_can_be_retried(node: RunningNode, monkeypatch: pytest.MonkeyPatch, failing: str) -> None:
    node.copy()
    (node.target / "log" / "acknowledged").unlink()
    rename = Path.rename
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda path, to: rename(path / "gone" if path.name == failing else path, to))
        with pytest.raises(DiskFailed):
            recover(plan_recovery([node.target]))
    assert recovered_range(node.target) == (0, 5)


def test_damaged_disk_that_is_ahead_is_used_only_without_a_quorum(tmp_path: Path) -> None:
    disks = [disk(tmp_path, 1, [1, 1]), *(disk(tmp_path, number, [1]) for number in (2, 3, 4))]
    (disks[0] / "log" / "acknowledged").unlink()
    with pytest.raises(BadConfiguration, match="no recovery is needed"):
        plan_recovery(disks)
    plan = plan_recovery(disks[:3])
    assert (plan.most_advanced_survivor.last_index, plan.configuration.voters) == (2, (1, 2, 3))


def test_each_shard_in_the_root_layout_is_recovered_separately(tmp_path: Path) -> None:
    first, second = disk(tmp_path, 1, [1]), disk(tmp_path / "shard-1", 1, [1], cluster="d")
    assert str(second.parent) in CliRunner().invoke(app, ["recover", str(tmp_path), "--yes"]).output
    assert (read_identity(first).recovered_from, read_identity(second).recovered_from) == ("c", "")
    CliRunner().invoke(app, ["recover", str(second.parent), "--yes"])
    assert read_identity(second).recovered_from == "d"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_copy_in_any_order_keeps_what_was_written_before_it_began(node: RunningNode, seed: int) -> None:
    rng = random.Random(seed)
    for action in rng.choices([node.write, node.flush, node.snapshot], k=6):
        node.write()
        action()
    written, files = node.log.last_index(), sorted(map(str, node.directory.rglob("*")))
    for path in rng.sample(files, len(files)):
        node.copy(str(Path(path).relative_to(node.directory)))
        node.write()
    node.copy("log/acknowledged")
    assert recovered_range(node.target)[1] >= written


@pytest.mark.parametrize("node", ["solo"], indirect=True)
@pytest.mark.parametrize(
    ("entry_storage", "stale"), with_blob_files(["snapshots", "MANIFEST", "*.sst"]), indirect=["entry_storage"]
)
def test_failed_start_keeps_the_entries_that_recovery_can_salvage(node: RunningNode, stale: str) -> None:
    node.copy()
    if stale == "snapshots":
        node.snapshot()
    else:
        node.flush()
    node.write(2)
    if stale == "MANIFEST":
        node.write()
        node.copy("log/acknowledged")
        node.copy("log/rocksdb/*.sst")
    else:
        node.copy("log/**/*")
        for path in node.target.glob(f"log/rocksdb/{stale}"):
            path.unlink()
    before = contents(node.target / "log")
    with contextlib.suppress(DamagedLog):
        read_survivor(node.target)
    with node_on(Order(directory=str(node.target))) as started:
        assert isinstance(started.report().error, (DamagedLog, DamagedSnapshot))
    assert [path for path, data in contents(node.target / "log").items() if before.get(path) != data] == []
    assert recovered_range(node.target) == (0, 5 if stale == "MANIFEST" else 7)


def test_intact_log_of_a_crashed_node_is_not_copied_before_it_is_opened(node: RunningNode) -> None:
    node.snapshot(has_files=True)
    node.write(2)
    node.flush()
    node.write(2)
    node.copy()
    with open_copy_if_suspect(node.target, node.identity) as copy:
        assert copy is None
