"""A group whose disks were changed, moved or copied between two starts."""

from __future__ import annotations

import shutil
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

import rayraft
from rayraft.ray.cluster import Origin
from rayraft.storage.event_log import EventLog
from tests.ray.support import Ledger, assert_equal_states, running_nodes

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


@pytest.mark.long
def test_new_node_at_the_path_of_a_removed_node_survives_a_cold_start(start_group: Start, tmp_path: Path) -> None:
    """A group that served with such a disk must also start again."""
    ledger = start_group(Ledger, "mounted")
    ledger.deposit("ann", 1)
    ledger.cluster.remove_node(3)
    path = tmp_path / "mounted" / "node-3"
    shutil.rmtree(path)
    path.mkdir()
    assert ledger.cluster.add_node(directory=path) == 4
    for linked in (True, False):
        ledger.cluster.shutdown()
        if not linked:
            (tmp_path / "mounted" / "node-4").unlink()
        ledger = start_group(Ledger, "mounted")
        assert ledger.deposit("ann", 1) == (2 if linked else 3)
        assert running_nodes(ledger) == [1, 2, 4]
        assert not ledger.cluster.found.lost
    assert_equal_states(ledger)


@pytest.mark.long
def test_replacement_node_can_reuse_an_emptied_directory(start_group: Start, tmp_path: Path) -> None:
    ledger = start_group(Ledger, "emptied", supervise=False)
    ledger.deposit("ann", 1)
    path = tmp_path / "emptied" / "node-2"
    path.rename(tmp_path / "gone")
    path.mkdir()
    EventLog(path).record("has lost its connection to node 1")
    assert ledger.cluster.replace_node(2, directory=path) == 4
    assert ledger.deposit("ann", 1) == 2
    assert running_nodes(ledger) == [1, 3, 4]
    assert_equal_states(ledger)


SECOND_TERMINAL = """
import logging, sys, ray, rayraft
from rayraft.ray.startup import plan
ray.init(address="local", num_cpus=1, include_dashboard=False, log_to_driver=False, logging_level=logging.ERROR)
plan.DISK_RELEASE_TIMEOUT_SECONDS = 0.0
try:
    rayraft.start(rayraft.KeyValue, name="terminals", nodes=1, data_dir=sys.argv[1])
except rayraft.DirectoryInUse as error:
    print(error)
"""


@pytest.mark.long
def test_start_on_a_data_dir_used_by_another_ray_cluster_reports_that_cluster_address(
    start_group: Start, tmp_path: Path
) -> None:
    """RocksDB's error about a lock file would not help the user."""
    start_group(rayraft.KeyValue, "terminals", nodes=1)
    command = [sys.executable, "-c", SECOND_TERMINAL, str(tmp_path / "terminals")]
    said = subprocess.run(command, capture_output=True, text=True).stdout
    address = ray.get_runtime_context().gcs_address
    assert f"ray.init(address=\"{address}\") and rayraft.connect('terminals')" in said


def test_node_files_are_accessible_only_to_their_owner(start_group: Start, tmp_path: Path) -> None:
    start_group(rayraft.KeyValue, "private", nodes=1).put("a", 1)
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "private").rglob("*")}
    assert (tmp_path / "private" / "node-1" / "log" / "rocksdb" / "CURRENT") in modes
    assert not {str(path): oct(mode) for path, mode in modes.items() if mode & 0o077}


@pytest.mark.long
def test_restored_group_has_the_same_digest_as_the_original(start_group: Start, tmp_path: Path) -> None:
    """The digests leave the clients' sessions out, because a copy has none."""
    old = start_group(Ledger, "original", nodes=1)
    old.deposit("ann", 1)
    for name in ("plain", "upgraded"):
        old.cluster.backup(tmp_path / f"{name}.backup")
        start_group.names.append(name)  # type: ignore[attr-defined]
        new = rayraft.restore(tmp_path / f"{name}.backup", name=name, nodes=1, data_dir=tmp_path / name)
        ((_, before),), ((_, after),) = old.cluster.digests().values(), new.cluster.digests().values()
        assert before == after
        new.deposit("ann", 1)
        assert new.cluster.digests()[1][1] != before
        old.cluster.upgrade(Ledger)


def test_start_succeeds_after_the_directories_of_two_nodes_are_swapped(start_group: Start, tmp_path: Path) -> None:
    start_group(Ledger, "mixed").cluster.shutdown()
    data = tmp_path / "mixed"
    for old, new in (("node-1", "aside"), ("node-2", "node-1"), ("aside", "node-2")):
        (data / old).rename(data / new)
    for origin in (Origin.RESUMED, Origin.RUNNING):
        assert start_group(Ledger, "mixed").cluster.found.origin is origin
