"""The disk is full. The node reports that, keeps what it acknowledged, and recovers when there is room again."""

import os
import time
from pathlib import Path

import pytest

from rayraft.errors import DiskFull
from rayraft.raft.types import SnapshotMeta
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeState
from rayraft.storage.space import check_free_space, free_space
from tests.disks.support import Order, fill, node_on, numbers_of, small_disk, solo
from tests.support import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("entry_storage")]

MIB = 1 << 20


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def test_node_stops_on_a_full_disk_and_recovers_when_space_is_freed(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 160 * MIB) as mount:
        order = Order(directory=str(mount / "node-1"), padding=200_000)
        with solo(order) as running:
            running.wait_for(10)
            ballast = fill(mount, leave=2 * MIB)
            errors = running.wait()  # when the log has used up the space that it had reserved
            assert running.process.returncode == 1
        acknowledged = running.acknowledged
        assert f"the disk of {order.directory}/log is full" in errors, errors
        assert running.refusals
        assert all("is full" in refusal and "Free up space" in refusal for refusal in running.refusals), (
            running.refusals
        )
        again = Order(directory=order.directory, prefix="b", count=5)
        with solo(again) as running:
            running.read(lambda: bool(running.states))
            assert "failed DiskFull" in running.states[0], "it does not even try to open the log"
            before, began = cpu_seconds(running.process.pid), time.monotonic()
            while time.monotonic() < began + 1.0:  # this measures what it does while it waits
                os.sched_yield()
            assert cpu_seconds(running.process.pid) - before < 0.5
            ballast.unlink()
            running.wait_for(5)
            running.end()
        with node_on(order) as node:
            found = numbers_of(node)
        assert [number for number in found if number.startswith("b")] == running.acknowledged
        assert found[: len(acknowledged)] == acknowledged


def test_snapshot_on_a_nearly_full_disk_fails_without_stopping_the_node(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 160 * MIB) as mount:
        order = Order(directory=str(mount / "node-1"), padding=100_000, count=20)
        with solo(order) as running:
            running.wait_for(20)
            running.end()
        with node_on(order) as node:
            loop = node.lifecycle.running_loop()
            node.campaign()
            until(lambda: status(node).applied >= 20, "the replay")  # until then there is nothing to save
            ballast = fill(mount, leave=free_space(mount)[1] - MIB)
            node.take_snapshot()
            until(lambda: "is full" in status(node).snapshot_error, "the snapshot's error")
            assert not list((mount / "node-1" / "snapshots").iterdir()), "nothing is left of the attempt"
            assert node.lifecycle.disk_monitor is not None
            node.lifecycle.disk_monitor.check_disk()
            report = node.report()
            assert report.state is NodeState.RUNNING, "a snapshot that finds no room ends nothing"
            assert isinstance(report.error, DiskFull), "its operator is warned"
            ballast.unlink()
            loop.run(lambda replica: replica.raft.propose([b""]))
            until(lambda: status(node).applied > 0, "the next entry")
            node.take_snapshot()
            until(lambda: status(node).snapshot > 0, "the next snapshot")
            node.lifecycle.disk_monitor.check_disk()
            assert node.report().error is None


def test_partial_snapshot_filling_the_disk_does_not_block_startup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = Order(directory=str(tmp_path / "node-1"))
    with node_on(order) as node:
        node.format("c1", (1,))
        node.seal()
        snapshots = node.lifecycle.running_loop().snapshots
    snapshots.receive(SnapshotMeta(1000, 1), 0, b"half")
    (part,) = tmp_path.rglob("*.part")
    monkeypatch.setattr("rayraft.storage.space.free_space", lambda directory: (0, 1) if part.exists() else (2, 1))
    with node_on(order) as node:
        assert node.report().state is NodeState.RUNNING, node.report().error


def test_leader_with_a_nearly_full_disk_transfers_leadership_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = Order(directory=str(tmp_path / "node-1"))
    with node_on(order) as node:
        node.format("c1", (1,))
        node.seal()
        handed: list[int] = []
        node.lifecycle.running_loop().run(
            lambda replica: monkeypatch.setattr(
                replica.raft, "transfer_to_best_follower", lambda: handed.append(1) or 2
            )
        )
        assert node.lifecycle.disk_monitor is not None
        node.lifecycle.disk_monitor.check_disk()
        assert not handed
        monkeypatch.setattr("rayraft.storage.space.MAX_RESERVE_BYTES", 1 << 62)
        monkeypatch.setattr("rayraft.storage.space.DISK_SIZE_TO_RESERVE_RATIO", 1)
        node.lifecycle.disk_monitor.check_disk()
        node.lifecycle.disk_monitor.check_disk()
        assert len(handed) == 1, "and not again at every look"


def test_disk_full_error_names_the_directory_and_the_fix(tmp_path: Path) -> None:
    with pytest.raises(DiskFull, match="Free up space") as caught:
        check_free_space(tmp_path / "not" / "there", 1 << 60)
    assert caught.value.directory == str(tmp_path / "not" / "there")


def status(node: NodeService):  # type: ignore[no-untyped-def]
    replica = node.report().replica
    assert replica is not None, node.report().error
    return replica
