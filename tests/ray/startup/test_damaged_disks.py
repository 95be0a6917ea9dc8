"""A damaged disk counts as lost: `start` offers the archive, and keeps the disk."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import rayraft
from rayraft.ray.cluster import Origin
from tests.ray.startup.support import Start, archive, start

__all__ = ["archive", "start"]  # fixtures
pytestmark = [pytest.mark.cluster, pytest.mark.long]
FILES = {"log": "log/rocksdb/MANIFEST-*", "snapshot": "snapshots/*", "identity": "identity"}


def damage(directory: Path, part: str) -> None:
    files = list(directory.glob(FILES[part]))
    assert files
    for file in files:
        file.write_bytes(b"damaged")


def test_archive_replaces_a_majority_of_damaged_disks(start: Start, tmp_path: Path) -> None:
    jobs, data = start(nodes=3), tmp_path / "jobs"
    jobs.finish("a")
    assert not jobs.cluster.take_snapshot()
    jobs.cluster.shutdown()
    damage(data / "node-1", "snapshot")
    damage(data / "node-2", "identity")
    with pytest.raises(rayraft.DamagedLog, match=r"complete up to its shutdown.*takeover=True"):
        start(nodes=3)
    assert not list(data.glob("stale-*"))
    assert start(nodes=3, takeover=True).finished() == [0, "a"]
    assert sorted(path.name for path in data.glob("stale-*/*")) == ["node-1", "node-2", "node-3"]
    assert (data / "stale-unknown/node-2/identity").read_bytes() == b"damaged"


def test_only_the_damaged_shard_is_restored(start: Start, tmp_path: Path) -> None:
    kv = start(rayraft.KeyValue, shards=2)
    for number in range(20):
        kv.put(str(number), number)
    kv.cluster.shutdown()
    damage(tmp_path / "jobs/shard-1/node-1", "log")
    with pytest.raises(rayraft.DamagedLog, match="archive= and takeover=True"):
        start(rayraft.KeyValue, archive=None)
    kv = start(rayraft.KeyValue, takeover=True)
    assert [found.origin for found in kv.cluster.found.values()] == [Origin.RESUMED, Origin.RESTORED]
    assert [kv.get(str(number)) for number in range(20)] == list(range(20))
    kv.cluster.shutdown()


def test_released_archive_does_not_replace_a_disk_that_has_run_since(start: Start, tmp_path: Path) -> None:
    start(nodes=3).cluster.shutdown()
    jobs = start(nodes=3, archive=False)
    jobs.finish("not archived")
    jobs.cluster.shutdown()
    for node in (2, 3):
        shutil.rmtree(tmp_path / f"jobs/node-{node}")
    with pytest.raises(rayraft.LostDisk, match="takeover=True"):
        start(nodes=3)
