"""An object that is spread over groups is started, found, passed on and ended as one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft import BadConfiguration, DamagedBackup, KeyValue
from rayraft.ray.names import find_supervisor, list_groups, shard_numbers_in
from rayraft.ray.sharding.backups import backup_files
from tests.ray.machines import alone, machines
from tests.ray.sharding.support import Bank, options
from tests.support import until

__all__ = ["options"]  # fixtures
pytestmark = pytest.mark.cluster


def _richest(answers: list[list[tuple[str, int]]], count: int) -> list[tuple[str, int]]:
    return sorted(chain(*answers), key=lambda one: (-one[1], one[0]))[:count]


class RicherBank(Bank):
    @rayraft.query(merge=_richest)
    def richest(self, count: int) -> list[tuple[str, int]]:
        return _richest([list(self.money.items())], count)


@pytest.fixture
def silent(ray_cluster: None) -> Iterator[None]:
    """Check that Ray and Python have had nothing to say about the processes of the test's object."""
    logs = Path(ray.init(ignore_reinit_error=True).address_info["session_dir"], "logs")
    before = {file: file.stat().st_size for file in logs.glob("worker-*.err")}
    yield
    said = "".join(file.read_text()[before.get(file, 0) :] for file in logs.glob("worker-*.err"))
    assert "actor_name:Host" in said
    assert "blocking ray" not in said, "a host waits for Ray in a way that Ray warns of"
    assert "resource_tracker" not in said, "a host that is ending has started a process"


@pytest.mark.long
def test_sharded_store_keeps_its_data_across_a_restart_and_a_restore_from_backup(options: dict[str, Any]) -> None:
    kv = rayraft.start(KeyValue, shards=3, **options)
    for number in range(30):
        kv.put(f"key-{number}", number)
    other = rayraft.connect("spread")
    assert other.count() == 30

    @ray.remote
    def work(kv: Any) -> tuple[int, int]:
        return kv.increment("key-7"), kv.count()

    assert ray.get(work.remote(kv)) == (8, 30)
    kv.put("gone", 1)
    with rayraft.watch(kv, key="gone", old=True) as changes:
        changes.next(60)
        kv.delete("gone")
        assert changes.next(60)[:3] == ("delete", "gone", 1)
    assert [len(nodes) for nodes in kv.cluster.status().values()] == [1, 1, 1]
    assert rayraft.connect("spread#1").count() < 30, "one group alone can be looked at"
    assert rayraft.start(KeyValue, shards=3, **options).get("key-7") == 8, "it runs already"
    kv.cluster.shutdown()
    assert not shard_numbers_in(list_groups(), "spread")

    with pytest.raises(BadConfiguration, match=r"has 3 shards, not 5\. Start it with shards=3"):
        rayraft.start(KeyValue, shards=5, **options)
    assert not shard_numbers_in(list_groups(), "spread"), "what was started for the attempt is ended"
    assert not (options["data_dir"] / "shard-3").exists()

    kv = rayraft.start(KeyValue, **options)
    assert kv.count() == 30, "it goes on with as many groups as there are"
    kv.cluster.restart_nodes(allow_downtime=True)
    assert kv.get("key-7") == 8
    kv.cluster.backup(options["data_dir"].parent / "backup")
    kv.cluster.shutdown()
    again = {"name": "spread", "nodes": 1, "data_dir": options["data_dir"].parent / "again"}
    restored = rayraft.restore(options["data_dir"].parent / "backup", **again)
    assert restored.count() == 30
    assert restored.get("key-7") == 8


@pytest.mark.long
def test_one_supervisor_repairs_all_shards(options: dict[str, Any]) -> None:
    kv = rayraft.start(KeyValue, shards=2, **{**options, "nodes": 3, "supervise": True, "allow_colocated": True})
    supervisor = find_supervisor("spread")
    assert supervisor is not None
    assert find_supervisor("spread#1") == supervisor
    kv.put("a", 1)
    for group in kv.cluster:
        until(lambda group=group: getattr(group.supervision(), "looks", 0), what="a first look")
        ray.kill(group.actor(2), no_restart=True)
    whole = {"spread#0": [1, 2, 3], "spread#1": [1, 2, 3]}
    until(lambda: whole.items() <= list_groups().items(), "that both groups are whole again")
    assert kv.get("a") == 1
    kv.cluster.groups[1].shutdown()
    assert shard_numbers_in(list_groups(), "spread") == [0], "it is not revived"
    kv.cluster.shutdown()
    assert find_supervisor("spread") is None


@pytest.mark.slow
def test_nodes_and_leaders_move_to_new_machines(tmp_path: Path) -> None:
    alone(grow, tmp_path)


def grow(path: Path) -> None:
    with machines(2) as cluster:
        where = {"data_dir": path / "{machine}", "placement": ["m0", "m1", "m2", "m3"]}
        kv = rayraft.start(KeyValue, name="grows", shards=4, nodes=1, timeout_s=60, **where)
        kv.options(in_parts=True).put_many({f"key-{number}": number for number in range(100)})
        cluster.add("m2")
        cluster.add("m3")
        assert kv.cluster.rebalance() == 2
        assert kv.cluster.rebalance() == 0, "it is even by now"
        homes = [report.home.value for reports in kv.cluster.status().values() for report in reports.values()]
        assert sorted(homes) == ["m0", "m1", "m2", "m3"]
        assert (kv.count(), kv.increment("key-7")) == (100, 8)
        kv.cluster.shutdown()


@pytest.mark.smoke
def test_custom_class_can_be_sharded_and_upgraded(silent: None, options: dict[str, Any]) -> None:
    options |= {"nodes": 3, "allow_colocated": True}
    bank = rayraft.start(Bank, shards=2, args=(100,), **options)
    for who in ("ann", "bob", "cid", "dan"):
        assert bank.deposit(who, 1) == 101
    assert rayraft.connect("spread").total() == 404
    assert bank.cluster.upgrade(RicherBank) == 1
    assert rayraft.connect("spread").richest(2) == [("ann", 101), ("bob", 101)]


def test_a_backup_without_one_of_its_files_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DamagedBackup, match="contains no backup"):
        backup_files(tmp_path)
    for file in backup_files(tmp_path, 3)[:2]:
        file.touch()
    with pytest.raises(DamagedBackup, match=r"an incomplete backup: shard-2-of-3.backup is missing"):
        backup_files(tmp_path)
    backup_files(tmp_path, 4)[0].touch()
    with pytest.raises(DamagedBackup, match="backups of 3 and 4 shards"):
        backup_files(tmp_path)


def test_unsharded_group_cannot_be_started_with_shards(options: dict[str, Any], start_group: Any) -> None:
    data_dir = options["data_dir"]
    handle = start_group(KeyValue, "whole", nodes=1, data_dir=data_dir)
    handle.put("a", 1)
    for where in (data_dir, data_dir.parent / "elsewhere"):
        with pytest.raises(BadConfiguration, match="'whole' is not sharded: start it without shards="):
            rayraft.start(KeyValue, shards=2, **{**options, "name": "whole", "data_dir": where})
    handle.cluster.shutdown()
    with pytest.raises(BadConfiguration, match="is not sharded"):
        rayraft.start(KeyValue, shards=2, **{**options, "name": "whole"})


def test_start_rejects_an_invalid_shard_count_or_name(options: dict[str, Any]) -> None:
    for shards in (0, -1, 2000, "8"):
        with pytest.raises(BadConfiguration, match="shards must be an integer from 1 to 1024"):
            rayraft.start(KeyValue, shards=shards, **options)  # type: ignore[arg-type]
    with pytest.raises(BadConfiguration, match="a group name must be"):
        rayraft.start(KeyValue, **{**options, "name": "spread#7"})
