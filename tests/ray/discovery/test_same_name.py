"""Two groups with the same name: neither one's disks nor its handles affect the other."""

import pickle
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.ray.startup.launch import object_id_of_shards

Start = Callable[..., Any]


def pickled(handle: Any) -> Any:
    return pickle.loads(pickle.dumps(handle))


def test_old_handles_reach_a_restored_copy_of_their_group_but_no_unrelated_group(
    start_group: Start, tmp_path: Path
) -> None:
    def start(data: str) -> Any:
        return start_group(rayraft.KeyValue, "reused", nodes=1, data_dir=tmp_path / data)

    old = start("old")
    connected, passed = rayraft.connect("reused").options(timeout=1.0), pickled(old)
    passed.put("key", "old")
    old.cluster.backup(tmp_path / "old.backup")
    old.cluster.shutdown()
    old.cluster.shutdown()
    new = start("new")
    with pytest.raises(rayraft.WrongGroup):
        passed.put("key", "old")
    with pytest.raises(rayraft.CommandTimeout):
        connected.put("key", "old")
    operations: list[Callable[[Any], Any]] = [
        lambda cluster: cluster.shutdown(),
        lambda cluster: cluster.status(),
        lambda cluster: cluster.scale(3),
        lambda cluster: cluster.restart_nodes(allow_downtime=True),
        lambda cluster: cluster.upgrade(rayraft.KeyValue),
        lambda cluster: cluster.take_snapshot(),
        lambda cluster: cluster.backup(tmp_path / "backup"),
        lambda cluster: cluster.flush_archive(),
        lambda cluster: cluster.add_node(),
        lambda cluster: cluster.skip_command(),
        lambda cluster: cluster.supervision(),
    ]
    for handle in (old, connected, passed):
        for operation in operations:
            with pytest.raises(rayraft.WrongGroup):
                operation(handle.cluster)
    assert pickled(new).get("key") is None
    new.cluster.shutdown()
    start("old")
    assert passed.get("key") == "old"
    connected = rayraft.connect("reused")  # the attempt to shut down has closed the first one
    old.cluster.shutdown()
    with pytest.raises(rayraft.NoSuchGroup):
        rayraft.connect("reused")

    rayraft.restore(tmp_path / "old.backup", name="reused", nodes=1, data_dir=tmp_path / "copy", supervise=False)
    assert (connected.get("key"), pickled(old).get("key")) == ("old", "old")
    with pytest.raises(rayraft.WrongGroup, match="restored or recovered"):
        old.cluster.shutdown()


def test_a_shard_of_another_object_with_the_same_name_is_refused() -> None:
    def survey(directory: str, object_id: str) -> Any:
        disk = SimpleNamespace(directory=directory, identity=SimpleNamespace(object_id=object_id))
        return SimpleNamespace(disks_of_kind=lambda *kinds: [disk])

    first: Any = SimpleNamespace(name="mixed#0", spec_template=SimpleNamespace(object_id=""))
    own, foreign = survey("shard-0", "production"), survey("shard-1", "staging")
    assert object_id_of_shards([first], [own, survey("shard-1", "production")], is_from_archive=False) == "production"
    with pytest.raises(rayraft.WrongDirectory, match=r"belong to different objects .*shard-0; shard-1"):
        object_id_of_shards([first], [own, foreign], is_from_archive=False)
