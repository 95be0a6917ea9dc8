"""A rolling restart and a restore upgrade a stored built-in class, and no other."""

from collections.abc import Callable
from pathlib import Path

import pytest

import rayraft
from tests.releases.test_cluster import BY_ID, check

pytestmark = pytest.mark.cluster
Start = Callable[..., rayraft.Handle]


def class_version(handle: rayraft.Handle) -> int:
    return handle.cluster.leader_report()[0].version


def test_restart_and_restore_upgrade_an_outdated_coordinator(start_group: Start, tmp_path: Path) -> None:
    sample = BY_ID["5771ab7/coordination"].values[0]
    found = sample.found
    archive = tmp_path / "archive"
    options = {"data_dir": sample.unpack(tmp_path), "nodes": len(found["voters"]), "archive": archive}
    coord = start_group(rayraft.Coordinator, found["group"], upgrade=False, **options)
    earlier_handle = rayraft.connect(found["group"])
    with pytest.raises(rayraft.WrongVersion, match=f"rayraft restart {found['group']}"):
        rayraft.Queue(coord, "new").put("refused")

    coord.cluster.flush_archive()
    start_group.names.append("copy")  # type: ignore[attr-defined]
    copy = rayraft.restore(archive, name="copy", nodes=1, data_dir=tmp_path / "copy", supervise=False)
    assert class_version(copy) == 1
    assert rayraft.Flows(copy).counts() == {}

    coord.cluster.restart_nodes(allow_downtime=True)
    assert class_version(coord) == 1
    rayraft.Queue(earlier_handle, "new").put("job")
    assert rayraft.Queue(coord, "new").get(timeout=30) == "job"

    copy.cluster.restart_nodes(allow_downtime=True)
    assert class_version(copy) == 1, "a current class needs no upgrade"


def test_restart_upgrades_a_sharded_store(start_group: Start, tmp_path: Path) -> None:
    sample = BY_ID["5771ab7/spread"].values[0]
    found = sample.found
    name = found["group"].partition("#")[0]
    data_dir = sample.unpack(tmp_path).resolve().parent
    kv = start_group(rayraft.KeyValue, name, shards=1, data_dir=data_dir, nodes=len(found["voters"]), upgrade=False)
    start_group.names[:] = [found["group"]]  # type: ignore[attr-defined]
    kv.cluster.restart_nodes(allow_downtime=True)
    shard = rayraft.connect(found["group"])
    assert class_version(shard) == found["version"] + 1
    check(shard, found)


def test_restart_keeps_a_subclass_that_has_the_name_of_its_base(start_group: Start) -> None:
    class KeyValue(rayraft.KeyValue):
        @rayraft.query
        def own(self) -> bool:
            return True

    kv = start_group(KeyValue, "namesake", nodes=1)
    kv.cluster.restart_nodes(allow_downtime=True)
    assert class_version(kv) == 0
    assert kv.own()
