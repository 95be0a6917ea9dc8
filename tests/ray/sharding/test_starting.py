"""`start` and `restore` bring up every shard that the manifest lists, or none."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft import KeyValue
from rayraft.ray.names import list_groups, object_name_of
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.sharding.starting import ObjectStarter
from rayraft.sharding.manifest import SupportsManifest
from rayraft.sharding.startup import AssignLeaders

pytestmark = pytest.mark.long
NAME = "listed"
ITEMS = {f"key-{number}": number for number in range(40)}


def is_running() -> bool:
    return NAME in map(object_name_of, list_groups())


@pytest.fixture
def options(start_group: Any, tmp_path: Path) -> Iterator[dict[str, Any]]:
    yield {"name": NAME, "nodes": 1, "supervise": False, "data_dir": tmp_path / "data"}
    if is_running():
        ShardedCluster(NAME).shutdown()


def check_and_stop(kv: Any, shards: int) -> None:
    assert (kv.get_many(list(ITEMS)), kv.count(), len(kv.cluster.groups)) == (ITEMS, len(ITEMS), shards)
    kv.cluster.shutdown()


def test_group_sharded_online_resumes_and_is_restored_whole(options: dict[str, Any], tmp_path: Path) -> None:
    kv: Any = rayraft.start(KeyValue, archive=tmp_path / "archive", **options)
    kv.put_many(ITEMS)
    kv.cluster.reshard(2)
    kv.cluster.backup(tmp_path / "backup")
    kv.cluster.shutdown()
    for part in ("shard-1", "node-1"):
        (tmp_path / "data" / part).rename(tmp_path / "unmounted")
        with pytest.raises(rayraft.LostDisk):
            rayraft.start(KeyValue, start_timeout_s=5 if part == "node-1" else 60, **options)
        assert not is_running()
        (tmp_path / "unmounted").rename(tmp_path / "data" / part)
    check_and_stop(rayraft.start(KeyValue, shards=2, **options), 2)
    check_and_stop(rayraft.start(KeyValue, archive=tmp_path / "archive", **options | {"data_dir": tmp_path / "a"}), 2)
    check_and_stop(rayraft.restore(tmp_path / "archive", **options | {"data_dir": tmp_path / "b"}), 2)
    check_and_stop(rayraft.restore(tmp_path / "backup", **options | {"data_dir": tmp_path / "c"}), 2)


def test_interrupted_creation_is_finished(options: dict[str, Any]) -> None:
    for number in range(2):

        def open_shard(
            starter: ObjectStarter, *args: Any, last: int = number, run: Any = ObjectStarter._open_shard
        ) -> Any:
            if args[0] != last:
                return run(starter, *args)
            for launched in starter._launches.values():
                launched.cluster.reports(60)  # their processes have started
            raise InterruptedError

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ObjectStarter, "_open_shard", open_shard)
            with pytest.raises(InterruptedError):
                rayraft.start(KeyValue, shards=2, **options)
    kv: Any = rayraft.start(KeyValue, **options)
    kv.options(chunked=True).put_many(ITEMS)
    check_and_stop(kv, 2)


def test_killed_restore_is_refused_or_finished(options: dict[str, Any], tmp_path: Path) -> None:
    def restore_until(kind: type, data_dir: Path) -> None:
        def execute(starter: ObjectStarter, operation: object, run: Any = ObjectStarter._execute) -> Any:
            if isinstance(operation, kind):
                starter._stops_on_error = False  # a killed process leaves its nodes running
                raise InterruptedError
            return run(starter, operation)

        options["data_dir"] = data_dir
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ObjectStarter, "_execute", execute)
            with pytest.raises(InterruptedError):
                rayraft.restore(tmp_path / "backup", shards=2, **options)

    kv: Any = rayraft.start(KeyValue, **options)
    kv.put_many(ITEMS)
    kv.cluster.backup(tmp_path / "backup")
    kv.cluster.shutdown()

    restore_until(SupportsManifest, tmp_path / "early")
    with pytest.raises(rayraft.WrongDirectory, match="restore of 'listed' has not finished"):
        rayraft.start(KeyValue, shards=2, **options)
    with pytest.raises(rayraft.RayraftError):
        rayraft.connect(NAME)
    ShardedCluster(NAME).shutdown()

    restore_until(AssignLeaders, tmp_path / "late")
    with pytest.raises(rayraft.NoSuchGroup, match="restore of 'listed' has not finished"):
        rayraft.connect(NAME)
    rayraft.start(KeyValue, **options)
    check_and_stop(rayraft.connect(NAME), 2)
