"""An object is resumed without its program, and destroyed without a trace and without other losses."""

import math
from pathlib import Path
from typing import Any

import pytest
from ray import cloudpickle

import rayraft
from rayraft.raft.types import NodeId
from rayraft.ray.admin import destroying
from rayraft.ray.discovery.names import actor_names
from rayraft.ray.discovery.registry import find_record
from rayraft.ray.machines.deleting import delete_directories, retire_directories
from rayraft.ray.machines.disk_survey import read_directories
from rayraft.storage.guards.identity import create_identity, read_identity
from tests.cli.support import invoke
from tests.ray.sharding.support import options

__all__ = ["options"]


@rayraft.by_key("counts")
class Counts:
    def __init__(self) -> None:
        self.counts = {}

    @rayraft.command(key="name")
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return int(self.counts[name])


def files_in(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


def make_node(directory: Path, node: NodeId) -> Path:
    path = directory / f"node-{node}"
    create_identity(path, group="kv", cluster_id="c", node_id=node, voters=(1, 2, 3))
    (path / "log").mkdir()
    (path / "log" / "acknowledged").touch()
    return path


def test_only_the_files_of_the_surveyed_disks_are_deleted(tmp_path: Path) -> None:
    data = tmp_path / "data"
    first, _, third = make_node(data, 1), make_node(data, 2), make_node(data, 3)
    (data / "node-4").symlink_to(make_node(tmp_path, 4))
    (first / "my.backup").touch()
    found = read_directories(str(data))
    (third / "identity").unlink()
    make_node(tmp_path / "other", 3).joinpath("identity").rename(third / "identity")  # another disk is mounted there

    retire_directories(found)
    assert [getattr(read_identity(path), "removed", None) for path in (first, third)] == [True, False]
    for _ in range(2):
        delete_directories(found)
    kept = {"node-1", "node-1/my.backup", "node-3", "node-3/identity", "node-3/log", "node-3/log/acknowledged"}
    assert files_in(data) == kept
    assert files_in(tmp_path / "node-4") == set()


def test_a_resharded_object_is_resumed_and_destroyed(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    name, data = options["name"], Path(options["data_dir"])
    options = options | {"nodes": 1, "settings": rayraft.Settings(snapshot_entries=777)}
    handle: Any = rayraft.start(Counts, **options)
    for key in "abcdef":
        handle.add(key)
    with rayraft.start(Counts, **options | {"settings": None}):  # type: ignore[attr-defined]
        assert "keeps snapshot_entries=777, not 100000." in caplog.text
    handle.cluster.reshard(2)
    parts = rayraft.peek(handle, lambda state: [*state.counts])
    assert (len(parts), sorted(parts[0] + parts[1])) == (2, [*"abcdef"])

    handle.cluster.shutdown()
    assert invoke("start", name).stdout == f"{name}: resumed from its disks\n"
    record = find_record(name)
    assert record is not None
    assert record.template.config.snapshot_entries == 777
    handle = rayraft.connect(name)
    assert handle.add("a") == 2
    copy = cloudpickle.dumps(handle.options(timeout=math.inf))
    assert invoke("destroy", name).exit_code == 1  # nobody confirms
    assert sum(len(part.counts) for part in rayraft.peek(handle)) == 6

    (data / "notes").touch()
    with monkeypatch.context() as patch:
        patch.setattr(destroying, "alive_machines", lambda label: [])
        with pytest.raises(rayraft.NoQuorum, match="it is down"):
            handle.cluster.destroy()
    with pytest.raises(rayraft.LostDisk, match="partly destroyed"):
        rayraft.start(Counts, **options)
    assert invoke("destroy", name, "--yes").exit_code == 0
    with pytest.raises(rayraft.RayraftError, match="was destroyed"):
        cloudpickle.loads(copy).add("a")
    assert files_in(data) == {"notes"}
    assert not [actor for actor in actor_names() if actor.startswith(name)]

    fresh: Any = rayraft.start(Counts, **options)
    assert fresh.add("a") == 1
    with pytest.raises(rayraft.WrongGroup):
        handle.cluster.destroy()
    assert fresh.add("a") == 2
