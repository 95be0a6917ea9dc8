"""The power fails, and what was not synced is lost.

The test uses what a node uses: unsynced writes with one sync of the log, the guard file, snapshots and the identity.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rayraft.storage.guards.identity import read_identity
from rayraft.storage.log import rocks_store
from rayraft.storage.snapshot.file_store import FileSnapshotStore
from tests.disks.support import LoopDisk, Order, Solo, assert_kept, loop_disk, node_on, numbers_of, solo
from tests.soak import Seeds

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("mounts"), pytest.mark.usefixtures("entry_storage")]


def run_until_power_loss(disk: LoopDisk, order: Order, count: int, *, snapshot: bool = False) -> Solo:
    """Run a node until its disk loses power, and return it with what it had acknowledged. The disk is mounted again."""
    with solo(order) as running:
        running.wait_for(count)
        if snapshot:
            running.read(lambda: running.snapshot > 0)
            running.wait_for(len(running.acknowledged) + 20)
        running.process.kill()  # in the middle of its writes
        disk.lose_power()
        running.end()
    assert disk.mount_again() == ""
    return running


def test_acknowledged_writes_survive_a_power_loss(tmp_path: Path) -> None:
    with loop_disk(tmp_path) as disk:
        order = Order(directory=str(disk.mount_point / "node-1"), snapshot_every=40)
        first = run_until_power_loss(disk, order, 100, snapshot=True)
        identity = read_identity(order.directory)
        assert identity is not None
        assert identity.sealed
        acknowledged = first.acknowledged
        with node_on(order) as node:
            replica = node.report().replica
            assert replica is not None, node.report().error
            assert replica.snapshot >= first.snapshot > 0, "a snapshot that was called durable is there"
            assert numbers_of(node)[: len(acknowledged)] == acknowledged
            snapshots = FileSnapshotStore(Path(order.directory) / "snapshots")
            meta = node.lifecycle.running_loop().run(lambda replica: replica.recorded_snapshot)
            snapshots.verify(meta)


@pytest.fixture(scope="module")
def used(tmp_path_factory: pytest.TempPathFactory, entry_storage: None) -> tuple[Path, list[str]]:
    """Return the directory of a node that has a snapshot and was killed, and what it had acknowledged."""
    directory = tmp_path_factory.mktemp("used") / "node-1"
    with solo(Order(directory=str(directory), snapshot_every=40)) as running:
        running.wait_for(60)
        running.read(lambda: running.snapshot > 0)
        running.wait_for(len(running.acknowledged) + 20)
        running.end()
    return directory, running.acknowledged


UNSYNCED = ["events", "log/applying", "log/acknowledged", *(f"log/rocksdb/{name}" for name in ("LOG", "OPTIONS-*",
            "IDENTITY", "rocksdict-config.json"))]  # fmt: skip
HALF_WRITTEN = ["identity.0a1b2c3d.tmp", "class.0a1b2c3d.tmp", "log/acknowledged.0a1b2c3d.tmp",
                "log/99999-999999.entries",
                "log/rocksdb/000099.dbtmp", "log/rocksdb/000099.sst", "log/rocksdb/MANIFEST-000099",
                "snapshots/00000000000000099999-00000000000000000001.part",
                "snapshots/00000000000000099999-00000000000000000001.snapshot.7.tmp"]  # fmt: skip


@pytest.mark.parametrize("left", [0.0, 0.5, 1.0], ids=["nothing", "half", "zeros"])
def test_node_starts_despite_truncated_or_zeroed_unsynced_files(
    used: tuple[Path, list[str]], tmp_path: Path, left: float
) -> None:
    """Files that it never syncs are empty, cut short with zeros behind, or zeros, and those half written are there."""
    directory, acknowledged = used
    copy = tmp_path / "node-1"
    shutil.copytree(directory, copy)
    for pattern in UNSYNCED:
        (path,) = copy.glob(pattern)
        size = path.stat().st_size
        kept = path.read_bytes()[: size // 2] if left == 0.5 and path.name != "acknowledged" else b""
        path.write_bytes(kept.ljust(size if left else 0, b"\0"))
    for name in HALF_WRITTEN:
        (copy / name).write_bytes(bytes(int(10_000 * left)))
    assert_kept(Order(directory=str(copy)), acknowledged)


def test_acknowledged_writes_survive_consecutive_power_losses(tmp_path: Path) -> None:
    with loop_disk(tmp_path) as disk:
        acknowledged: list[str] = []
        for turn in range(3):
            order = Order(
                directory=str(disk.mount_point / "node-1"),
                prefix=f"{turn}-",
                snapshot_every=30,
                padding=100 * 20**turn,
            )
            acknowledged += run_until_power_loss(disk, order, 20 + 17 * turn).acknowledged
            with node_on(order) as node:
                found = numbers_of(node)
            lost = [number for number in acknowledged if number not in set(found)]
            assert not lost, f"turn {turn}: {lost[:5]}"
            assert len(found) <= len(acknowledged) + turn + 1, "at most the one under way at each power loss besides"
            acknowledged = found


def test_writes_survive_power_losses_while_another_process_fsyncs(tmp_path: Path, seeds: Seeds) -> None:
    """`python -m tests.disks.neighbour` does this as often as one likes, and says how it goes on."""
    with loop_disk(tmp_path):
        pass  # or skip
    for seed in seeds(1, soak=10):
        arguments = ["8", str(seed), str(rocks_store.MIN_FILED_BYTES)]
        done = subprocess.run(
            [sys.executable, "-m", "tests.disks.neighbour", tmp_path / "again", *arguments],
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"seed {seed}: {done.stderr}"
        assert done.stdout.splitlines()[-1].startswith("8 power losses"), f"seed {seed}: {done.stdout}"
        shutil.rmtree(tmp_path / "again")


def test_power_loss_check_detects_lost_writes_without_fsync(tmp_path: Path) -> None:
    """The test finds a planted bug: a node that acknowledges before the sync."""
    with loop_disk(tmp_path) as disk:
        order = Order(directory=str(disk.mount_point / "node-1"), fsync=False)
        running = run_until_power_loss(disk, order, 100)
        with pytest.raises(AssertionError):
            assert_kept(order, running.acknowledged)
