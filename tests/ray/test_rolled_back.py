"""Groups on Ray whose directories are rolled back."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from tests.ray.support import report
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
Start = Callable[..., rayraft.Handle]


def roll_back(directory: Path, image: Path) -> None:
    shutil.rmtree(directory)
    shutil.copytree(image, directory)


def test_node_detects_its_rolled_back_disk_from_a_record_on_its_machine_without_peers(
    start_group: Start, tmp_path: Path
) -> None:
    kv = start_group(rayraft.KeyValue, "rolled-back", supervise=True, settings=rayraft.Settings(rebuild_after=1.0))
    kv.put("order", "open")
    kv.cluster.wait_until_equal()
    reports = kv.cluster.reports()
    leader = reports.pop(kv.cluster.leader())
    behind, restored = reports.values()
    os.kill(behind.pid, signal.SIGSTOP)
    os.kill(restored.pid, signal.SIGSTOP)
    shutil.copytree(restored.directory, tmp_path / "image")
    os.kill(restored.pid, signal.SIGCONT)
    kv.put("order", "paid")
    os.kill(leader.pid, signal.SIGSTOP)
    try:
        os.kill(restored.pid, signal.SIGSTOP)
        roll_back(Path(restored.directory), tmp_path / "image")
        for node in (restored, behind):
            os.kill(node.pid, signal.SIGKILL)
        error = until(lambda: getattr(report(kv, restored.node_id), "error", None))
    finally:
        os.kill(leader.pid, signal.SIGCONT)
    assert isinstance(error, rayraft.LostDisk)
    assert "an earlier process on this machine" in str(error)
    assert kv.options(timeout_s=60).get("order") == "paid"
    until(lambda: restored.node_id not in kv.cluster.configuration().members())


def test_disk_rolled_back_to_when_the_group_had_one_node_is_rejected_without_data_loss(
    start_group: Start, tmp_path: Path
) -> None:
    directory = tmp_path / "grown" / "node-1"
    start_group(rayraft.KeyValue, "grown", nodes=1).cluster.shutdown()
    shutil.copytree(directory, tmp_path / "image")
    kv = start_group(rayraft.KeyValue, "grown", nodes=1)
    kv.cluster.scale(3)
    kv.put("order", "paid")
    kv.cluster.wait_until_equal()
    kv.cluster.shutdown()
    roll_back(directory, tmp_path / "image")
    kv = start_group(rayraft.KeyValue, "grown")
    assert kv.get("order") == "paid"
    assert "old copy" in str(until(lambda: getattr(report(kv, 1), "error", None)))


def test_old_disk_copy_of_a_replaced_sole_voter_does_not_roll_back_data(start_group: Start, tmp_path: Path) -> None:
    directory = tmp_path / "replaced" / "node-1"
    start_group(rayraft.KeyValue, "replaced", nodes=1).cluster.shutdown()
    shutil.copytree(directory, tmp_path / "image")
    kv = start_group(rayraft.KeyValue, "replaced", nodes=1)
    kv.cluster.replace_node(1)
    kv.put("order", "paid")
    kv.cluster.shutdown()
    roll_back(directory, tmp_path / "image")
    assert start_group(rayraft.KeyValue, "replaced", nodes=1).get("order") == "paid"


def test_a_cold_start_refuses_a_rolled_back_majority_until_it_is_recovered(start_group: Start, tmp_path: Path) -> None:
    data = tmp_path / "majority"
    kv = start_group(rayraft.KeyValue, "majority")
    kv.put("order", "open")
    kv.cluster.shutdown()
    shutil.copytree(data, tmp_path / "images")
    kv = start_group(rayraft.KeyValue, "majority")
    kv.put("order", "paid")
    kv.cluster.wait_until_equal()
    kv.cluster.shutdown()
    for node in ("node-1", "node-2"):
        roll_back(data / node, tmp_path / "images" / node)
    with pytest.raises(rayraft.LostDisk, match="rayraft recover"):
        start_group(rayraft.KeyValue, "majority")
    result = CliRunner().invoke(app, ["recover", str(data), "--yes"])
    assert result.exit_code == 0, result.output
    assert start_group(rayraft.KeyValue, "majority", nodes=1).get("order") == "paid"


def test_start_rejects_a_shard_whose_disks_predate_the_last_reshard(start_group: Start, tmp_path: Path) -> None:
    data, copy = tmp_path / "data", tmp_path / "copy"
    kv = start_group(rayraft.KeyValue, "moved", shards=2, nodes=1, data_dir=data)
    kv.options(in_parts=True).put_many({f"key-{number}": number for number in range(20)})
    kv.cluster.shutdown()
    shutil.copytree(data, copy)
    kv = start_group(rayraft.KeyValue, "moved", nodes=1, data_dir=data)
    kv.cluster.reshard(3)
    kv.cluster.shutdown()
    for number in (1, 0):
        shard = data / f"shard-{number}"
        shard.rename(tmp_path / "current")
        shutil.copytree(copy / shard.name, shard)
        with pytest.raises(rayraft.LostDisk, match=f"the disks of shard {number} of 'moved' are from before a reshard"):
            start_group(rayraft.KeyValue, "moved", nodes=1, data_dir=data)
        shutil.rmtree(shard)
        (tmp_path / "current").rename(shard)
    kv = start_group(rayraft.KeyValue, "moved", nodes=1, data_dir=data)
    assert kv.count() == 20
    kv.cluster.shutdown()
