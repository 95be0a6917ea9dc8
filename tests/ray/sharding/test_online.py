"""A group that was started without shards is sharded online, and stays one object."""

from __future__ import annotations

import json
import pickle
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.cli import app
from rayraft.errors import BadConfiguration, DamagedBackup, NoSuchGroup
from rayraft.machine.routing_table import Table
from rayraft.ray.cluster import find_cluster
from rayraft.ray.names import actor_names, find_supervisor, list_groups
from rayraft.ray.sharding.cluster import ShardedCluster
from rayraft.ray.supervision import Supervision
from tests.support import until

pytestmark = pytest.mark.cluster
DATA = {f"key-{number}": number for number in range(60)}


@pytest.fixture
def options(ray_cluster: None, tmp_path: Path) -> Iterator[dict[str, Any]]:
    yield {"name": "online", "nodes": 1, "data_dir": tmp_path / "data", "supervise": False}
    ShardedCluster("online").shutdown()


def start(options: dict[str, Any], **changes: Any) -> Any:
    return rayraft.start(rayraft.KeyValue, **options | changes)


def restore(source: Path, options: dict[str, Any], directory: str, **changes: Any) -> Any:
    return rayraft.restore(source, **options | changes | {"data_dir": options["data_dir"].with_name(directory)})


def run(*words: object, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, [*map(str, words)], env={"COLUMNS": "200"})
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output


@contextmanager
def writing(kv: Any, expected: dict[str, int]) -> Iterator[None]:
    """Keep incrementing the keys in ``expected``. A write that is lost or repeated fails the next comparison."""
    stopped = threading.Event()

    def write() -> None:
        while not stopped.is_set():
            for key, value in expected.items():
                assert kv.compare_and_swap(key, value, value + 1)
                expected[key] += 1

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writer.result()


def test_group_sharded_under_load_is_backed_up_resumed_and_restored_whole(
    options: dict[str, Any], tmp_path: Path
) -> None:
    kv, expected = start(options, archive=tmp_path / "archive"), dict(DATA)
    kv.put_many(DATA)
    cluster = kv.cluster
    with writing(kv, expected):
        cluster.reshard(2)
    assert [*cluster.backup(tmp_path / "backup")] == [0, 1]
    cluster.shutdown()
    assert not [name for name in actor_names() if name.startswith("online")]
    assert len(json.loads(run("archive", "verify", tmp_path / "archive", "--json"))["archives"]) == 2

    for bring_back in (
        partial(start, options, archive=tmp_path / "archive"),
        partial(restore, tmp_path / "backup", options, "from-backup"),
        partial(restore, tmp_path / "archive", options, "from-archive"),
    ):
        kv = bring_back()
        assert (dict(rayraft.iterate(kv)), len(kv.cluster.groups)) == (expected, 2)
        kv.cluster.shutdown()


@pytest.mark.long
def test_commands_and_earlier_clusters_cover_all_shards_until_one_is_left(
    options: dict[str, Any], tmp_path: Path
) -> None:
    kv = start(options)
    kv.put_many(DATA)
    elsewhere = pickle.loads(pickle.dumps(kv)).cluster
    run("reshard", "online", 2)
    for command in (["list"], ["status", "online"], ["events", "online"], ["snapshot", "online"], ["top", "online"]):
        output = run(*command)
        assert "online#0" in output
        assert "online#1" in output
    assert "online#1" not in run("status", "online#0")
    assert "online#1 has 1 voter" in run("scale", "online", 1)
    assert "applies to a single shard" in run("retry", "online", exit_code=1)

    version = elsewhere.upgrade(rayraft.KeyValue)
    before = [shard[1] for shard in kv.cluster.status().values()]
    assert [report.version for report in before] == [version] * 2
    elsewhere.restart_nodes(allow_downtime=True)
    assert {shard[1].pid for shard in kv.cluster.status().values()}.isdisjoint(report.pid for report in before)

    elsewhere.reshard(1)
    assert kv.cluster.leader() == 1
    assert not kv.cluster.configuration().preferred
    assert kv.cluster.backup(tmp_path / "whole.backup").group == "online"
    for handle in (kv, rayraft.connect("online")):
        assert dict(rayraft.iterate(handle)) == DATA
        handle.put_many(DATA)  # atomic again
    run("shutdown", "online")
    assert not [name for name in actor_names() if name.startswith("online")]
    kv = start(options)
    assert dict(rayraft.iterate(kv)) == DATA
    kv.cluster.shutdown()

    kv = restore(tmp_path / "whole.backup", options, "restored")
    kv.cluster.reshard(2)
    assert dict(rayraft.iterate(kv)) == DATA


@pytest.mark.long
def test_first_shard_never_passes_for_the_whole_object(options: dict[str, Any], tmp_path: Path) -> None:
    kv, file = start(options), tmp_path / "kv.backup"
    kv.put_many(DATA)
    kv.cluster.backup(file)
    complete = file.read_bytes()
    kv.cluster.reshard(2)
    with pytest.raises(BadConfiguration, match="has been sharded"):  # as if the reshard began during the call
        find_cluster("online").backup(file)
    with pytest.raises(BadConfiguration, match="is a file"):
        kv.cluster.backup(file)
    assert file.read_bytes() == complete

    assert kv.cluster.groups[0].backup(file).group == "online#0"  # what an older version's `backup` writes
    kv.cluster.groups[1].shutdown()
    assert "only the first of the 2 shards" in run("status", "online")
    with pytest.raises(NoSuchGroup, match="online#1"):
        kv.cluster.scale(3)
    kv.cluster.shutdown()
    for shards in (None, 1):
        with pytest.raises(DamagedBackup, match="only shard 0"):
            restore(file, options, f"restored-{shards}", shards=shards)


@pytest.mark.long
def test_running_supervisor_finishes_the_reshard_and_supervises_new_shards(options: dict[str, Any]) -> None:
    def interrupt(table: Table) -> None:
        raise InterruptedError

    def is_supervised() -> bool:
        return all(isinstance(shard.supervision(), Supervision) for shard in kv.cluster.groups.values())

    kv = start(options, supervise=True)
    kv.put_many(DATA)
    with pytest.raises(InterruptedError):
        kv.cluster.reshard(2, on_progress=interrupt)
    assert not kv.cluster.table().settled
    until(lambda: kv.cluster.table().settled, "the supervisor to finish")
    until(is_supervised)

    kv.cluster.reshard(1)
    until(lambda: "online#1" not in list_groups())
    kv.cluster.reshard(2)
    until(is_supervised)
    assert dict(rayraft.iterate(kv)) == DATA
    run("shutdown", "online#0")
    assert "online#1" in list_groups()
    assert find_supervisor("online") is not None
