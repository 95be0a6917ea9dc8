"""Rolled-back disks that no peer can expose. `tests/ray/process/test_wrong_disks.py` covers the others."""

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from rayraft.sharding.startup import MisalignedShards
from tests.machine.support import restored
from tests.ray.support import report, signal_node
from tests.sharding.support import Diary
from tests.sharding.test_startup import Store
from tests.support import until


@pytest.mark.usefixtures("real_workers")  # a node finds Ray's session directory through its ancestor, the raylet
def test_node_detects_its_rolled_back_disk_from_a_record_on_its_machine_without_peers(
    start_group: Callable[..., rayraft.Handle], tmp_path: Path
) -> None:
    kv, directory = start_group(rayraft.KeyValue, "rolled-back", nodes=1), tmp_path / "rolled-back" / "node-1"
    kv.put("order", "open")
    pid = signal_node(kv, 1, signal.SIGSTOP)
    shutil.copytree(directory, tmp_path / "image")
    os.kill(pid, signal.SIGCONT)
    kv.put("order", "paid")
    os.kill(pid, signal.SIGSTOP)
    shutil.rmtree(directory)
    shutil.copytree(tmp_path / "image", directory)
    os.kill(pid, signal.SIGKILL)
    error = until(lambda: getattr(report(kv, 1), "error", None))
    assert isinstance(error, rayraft.LostDisk)
    assert "an earlier process on this machine" in str(error)


@pytest.mark.parametrize("shard", [0, 1])
def test_start_rejects_a_shard_whose_disks_predate_the_last_reshard(shard: int) -> None:
    store = Store().start(2).fill()
    before = store.backup()
    list(store.steps(3, 1 << 20))
    current, store.machines[shard] = store.machines[shard], restored(Diary, before[shard])
    with pytest.raises(MisalignedShards) as refused:
        store.start()
    assert refused.value.shards == f"shard {shard}"
    store.machines[shard] = current
    store.start().check(3)
