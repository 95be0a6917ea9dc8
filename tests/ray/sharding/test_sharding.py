"""A sharded object is started, upgraded and rebalanced as one."""

from collections.abc import Iterator
from copy import deepcopy
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray

import rayraft
from rayraft import BadConfiguration, DamagedBackup, KeyValue
from rayraft.ray.machines.placement import MACHINE_LABEL, Machine, Placement
from rayraft.ray.sharding import cluster
from rayraft.ray.sharding.backups import backup_files
from tests.ray.machines.survey_support import at
from tests.ray.sharding.support import options

__all__ = ["options"]  # fixtures


@rayraft.by_key("money")
class Bank:
    def __init__(self, gift: int = 0) -> None:
        self.gift = gift
        self.money: dict[str, int] = {}

    @rayraft.command(key="who")
    def deposit(self, who: str, amount: int) -> int:
        self.money[who] = self.money.get(who, self.gift) + amount
        return self.money[who]

    @rayraft.query(merge=sum)
    def total(self) -> int:
        return sum(self.money.values())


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


def test_rebalance_moves_nodes_to_new_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    machines = [Machine(at(name), name, name, {MACHINE_LABEL: name}, (name,)) for name in ("m0", "m1", "m2", "m3")]
    homes = {number: {1: at(f"m{number % 2}")} for number in range(4)}
    leaders: dict[int, int] = {}

    def shard(number: int) -> Any:
        return SimpleNamespace(
            replace_node=lambda node, machine, timeout: homes.update({number: {node + 1: at(machine)}}),
            prefer_leader=lambda node, timeout: leaders.update({number: node}),
        )

    monkeypatch.setattr(cluster.ShardedCluster, "groups", {number: shard(number) for number in homes})
    monkeypatch.setattr(cluster.ShardedCluster, "_spec", lambda _: SimpleNamespace(placement=Placement(), data_dir=""))
    monkeypatch.setattr(cluster, "_voter_locations", lambda groups: deepcopy(homes))
    monkeypatch.setattr(cluster, "alive_machines", lambda label: machines)
    monkeypatch.setattr(cluster, "survey", lambda _, asked, __: SimpleNamespace(machines=asked))
    assert [cluster.ShardedCluster("kv").rebalance() for _ in range(2)] == [2, 0]
    assert {homes[number][node] for number, node in leaders.items()} == {machine.place for machine in machines}


def test_start_rejects_an_invalid_shard_count_or_name(options: dict[str, Any]) -> None:
    for shards in (0, -1, 2000, "8"):
        with pytest.raises(BadConfiguration, match="shards must be an integer from 1 to 1024"):
            rayraft.start(KeyValue, shards=shards, **options)  # type: ignore[arg-type]
    with pytest.raises(BadConfiguration, match="a group name must be"):
        rayraft.start(KeyValue, **{**options, "name": "spread#7"})
