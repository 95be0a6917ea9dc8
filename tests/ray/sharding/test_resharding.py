"""The number of groups of an object changes while programs use it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft import BadCall, BadConfiguration, KeyValue
from rayraft.machine.code.modules import Overlay, uninstall_overlay
from rayraft.ray.names import list_groups, shard_numbers_in
from rayraft.ray.sharding import resharding
from rayraft.ray.sharding.cluster import ShardedCluster, shut_down_empty_shards
from rayraft.ray.startup import launch
from tests.ray.sharding.support import Bank, options
from tests.sharding.support import side_by_side
from tests.support import until

__all__ = ["options"]
pytestmark = pytest.mark.cluster
KEYS = [f"key-{number}" for number in range(200)]


def test_reshard_retries_the_bootstrap_of_a_new_shard_after_a_failure(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = rayraft.start(KeyValue, shards=1, **options)
    kv.put("a", 1)
    step, failed = launch._run_bootstrap_phase, list[str]()

    def fail_first(cluster: Any, nodes: Any, name: str, *rest: Any) -> Any:
        if name == "seal" and not failed:
            failed.append(cluster.name)
            raise rayraft.NoQuorum("a node was killed")
        return step(cluster, nodes, name, *rest)

    monkeypatch.setattr(launch, "_run_bootstrap_phase", fail_first)
    kv.cluster.reshard(2)
    assert failed == ["spread#1"]
    assert shard_numbers_in(list_groups(), "spread") == [0, 1]
    assert kv.get("a") == 1


def test_leaders_are_distributed_although_all_nodes_of_a_shard_miss_a_report(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = rayraft.start(KeyValue, shards=2, **options)
    kv.cluster.groups[0].prefer_leader()
    restarting = ray.exceptions.ActorUnavailableError("it is restarting", None)
    with monkeypatch.context() as patch:
        patch.setattr(rayraft.Cluster, "reports", lambda group, *args: dict.fromkeys(group.nodes, restarting))
        kv.cluster._distribute_leaders()  # the last step of `reshard` and `rebalance`
    assert all(group.configuration().preferred for group in kv.cluster)


def test_clients_keep_working_during_a_reshard(options: dict[str, Any]) -> None:
    kv = rayraft.start(KeyValue, shards=2, **options)
    kv.options(in_parts=True).put_many(dict.fromkeys(KEYS, 0))
    passed = ray.put([kv])
    over = threading.Event()
    rounds = 0

    def work() -> None:
        nonlocal rounds
        mine = rayraft.connect("spread")
        while not over.is_set():
            rounds += 1
            results = [mine.increment.remote(key) for key in KEYS]
            assert {result.result() for result in results} == {rounds}
            assert mine.count() == len(KEYS)

    def move() -> None:
        try:
            kv.cluster.reshard(4)
            assert shard_numbers_in(list_groups(), "spread") == [0, 1, 2, 3]
            kv.cluster.reshard(3)
        finally:
            over.set()

    side_by_side(work, move)
    assert kv.get_many(KEYS) == dict.fromkeys(KEYS, rounds)

    @ray.remote
    def read(handles: list[Any]) -> int:
        [[kv]] = ray.get(handles)
        return kv.count() + kv.get(KEYS[0])  # type: ignore[no-any-return]

    assert ray.get(read.remote([passed])) == len(KEYS) + rounds, "a handle from before finds them, too"
    kv.cluster.shutdown()
    with pytest.raises(BadConfiguration, match=r"has 3 shards, not 7\. Start it with shards=3, then .*reshard"):
        rayraft.start(KeyValue, shards=7, **options)
    kv = rayraft.start(KeyValue, shards=3, **options)
    assert kv.get_many(KEYS) == dict.fromkeys(KEYS, rounds)
    kv.cluster.shutdown()


@pytest.fixture(scope="module")
def backup_of_three(start_shared: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the backup of an object in three groups, which was restored from that of one group."""
    where = tmp_path_factory.mktemp("backups")
    kv = start_shared(KeyValue, "one", nodes=1)
    kv.put_many(dict.fromkeys(KEYS, 1) | {"model/a": 1, "model/b": 2})
    kv.cluster.backup(where / "one.backup")
    kv.cluster.shutdown()
    spread = rayraft.restore(where / "one.backup", name="three", shards=3, nodes=1, data_dir=where, supervise=False)
    try:
        assert spread.get_many(KEYS) == dict.fromkeys(KEYS, 1)
        assert len(spread.cluster.backup(where / "three")) == 3
    finally:
        spread.cluster.shutdown()
    return where / "three"


def test_backup_can_be_restored_with_a_different_shard_count(options: dict[str, Any], backup_of_three: Path) -> None:
    kv = rayraft.restore(backup_of_three, shards=2, **options)
    assert shard_numbers_in(list_groups(), "spread") == [0, 1]
    assert kv.count() == len(KEYS) + 2
    with pytest.raises(
        AttributeError, match=r"has 2 shards, but transfer_leadership applies to a single shard.*groups\[0\]"
    ):
        kv.cluster.transfer_leadership(1)


@pytest.mark.long
def test_restore_rejects_a_renamed_backup_of_only_the_first_shard(
    options: dict[str, Any], backup_of_three: Path, tmp_path: Path
) -> None:
    renamed = tmp_path / "all.backup"
    renamed.write_bytes((backup_of_three / "shard-0-of-3.backup").read_bytes())
    with pytest.raises(rayraft.DamagedBackup, match="holds only shard 0 of 'three'"):
        rayraft.restore(renamed, **options)
    assert "spread" not in list_groups()


def test_single_shard_object_supports_watches_and_group_operations(
    options: dict[str, Any], backup_of_three: Path
) -> None:
    rayraft.restore(backup_of_three, shards=1, **options).cluster.shutdown()
    kv = rayraft.start(KeyValue, **options)
    kv.put_many({"model/a": 3, "other": 4})
    assert kv.cluster.configuration().voters == (1,)
    assert kv.cluster.take_snapshot() == {0: {}}
    with rayraft.watch(rayraft.connect("spread"), "model/") as changes:
        assert {changes.next(10).value for _ in range(2)} == {2, 3}
        kv.cluster.reshard(2)
        with pytest.raises(BadCall, match="has 2 shards"):
            changes.next(10)
        kv.cluster.reshard(1)
        assert [changes.next(10).kind for _ in range(3)] == ["reset", "put", "put"]


def test_custom_class_can_be_resharded_only_with_by_key(options: dict[str, Any]) -> None:
    bank = rayraft.start(Bank, shards=2, args=(100,), **options)
    people = [f"person-{number}" for number in range(20)]
    for who in people:
        bank.deposit(who, 1)
    with pytest.raises(BadConfiguration, match=r"Bank cannot be resharded.*@rayraft.by_key"):
        bank.cluster.reshard(3)
    bank.cluster.upgrade(rayraft.by_key("money")(type("Bank", (Bank,), {})))
    bank.cluster.reshard(3)
    assert bank.total() == 101 * len(people)
    assert bank.deposit(people[0], 1) == 102


MOVER = """
import sys, rayraft
rayraft.connect("spread").cluster.reshard(4, on_progress=lambda table: print("moved", flush=True))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("phase", "cls", "is_archived"),
    [("format", KeyValue, False), ("seal", KeyValue, False), ("seal", rayraft.DiskKeyValue, True)],
    ids=["format", "seal", "seal, on disk and archived"],
)
def test_retried_reshard_completes_after_its_caller_died_while_bootstrapping_a_new_shard(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, phase: str, cls: type, is_archived: bool
) -> None:
    kv = rayraft.start(cls, shards=1, archive=tmp_path / "archive" if is_archived else None, **options)
    kv.options(in_parts=True).put_many(dict.fromkeys(KEYS, 0))
    run_phase = launch._run_bootstrap_phase

    def die_before(cluster: Any, nodes: Any, name: str, *rest: Any) -> Any:
        if name == phase:
            raise SystemExit
        return run_phase(cluster, nodes, name, *rest)

    with monkeypatch.context() as killed:
        killed.setattr(launch, "_run_bootstrap_phase", die_before)
        killed.setattr(launch.Cluster, "_terminate", lambda _: None)  # a killed process does not clean up
        with pytest.raises(SystemExit):
            kv.cluster.reshard(2)
    assert shard_numbers_in(list_groups(), "spread") == [0, 1]
    monkeypatch.setattr(resharding, "BOOTSTRAP_ABANDONED_AFTER_SECONDS", 1.0)
    kv.cluster.reshard(2)
    assert kv.cluster.table().groups == 2
    assert kv.count() == len(KEYS)


@pytest.mark.long
def test_supervisor_finishes_an_interrupted_reshard(options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    kv = rayraft.start(KeyValue, shards=2, **{**options, "supervise": True})
    kv.options(in_parts=True).put_many(dict.fromkeys(KEYS, 0))
    address = ray.get_runtime_context().gcs_address
    environment = {**os.environ, "RAY_ADDRESS": address}
    mover = subprocess.Popen([sys.executable, "-c", MOVER], stdout=subprocess.PIPE, env=environment, text=True)
    assert mover.stdout is not None
    for _ in range(3):
        assert mover.stdout.readline() == "moved\n"
    mover.send_signal(signal.SIGKILL)
    mover.wait()
    assert kv.increment(KEYS[0]) == 1
    until(
        lambda: ShardedCluster("spread").table().settled,
        "that it is finished",
    )
    assert kv.count() == len(KEYS)
    assert Path(options["data_dir"], "shard-3").is_dir()


@pytest.mark.long
def test_outdated_routing_table_seen_during_log_replay_does_not_change_the_running_shards(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv: Any = rayraft.start(rayraft.KeyValue, name="replay", shards=1, nodes=1, data_dir=tmp_path, supervise=False)
    try:
        for shards in (2, 1):
            old = ray.get(kv.cluster.groups[0].actor(1).sharding.remote())
            kv.cluster.reshard(shards)
            with monkeypatch.context() as patch:
                patch.setattr("rayraft.ray.sharding.cluster.gather", lambda *_, old=old: {1: old})
                shut_down_empty_shards(ShardedCluster("replay"))
                assert list(kv.cluster.groups) == list(range(shards))
    finally:
        kv.cluster.shutdown()


@pytest.mark.long
def test_all_keys_stay_readable_after_a_reshard_is_rejected_or_interrupted(
    start_group: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    kv = start_group(rayraft.KeyValue, "interrupted", shards=2, nodes=1)
    items = {f"key-{number}": number for number in range(20_000)}
    kv.options(in_parts=True).put_many(items)
    with monkeypatch.context() as patch:
        patch.setattr("rayraft.ray.sharding.resharding.MANIFEST_PROTOCOL", 99)
        with pytest.raises(rayraft.WrongVersion, match=r"nodes \[1\] of 'interrupted#0' run an older version"):
            kv.cluster.reshard(1)
    monkeypatch.setattr("rayraft.sharding.transfer._rows_to_delete", interrupt)  # once both shards have the rows
    with pytest.raises(KeyboardInterrupt):
        kv.cluster.reshard(1)
    assert (kv.count(), kv.get_many(list(items))) == (len(items), items)
    kv.cluster.shutdown()


@pytest.mark.long
def test_repeating_an_interrupted_upgrade_migrates_each_shard_once(start_group: Callable[..., Any]) -> None:
    class Prices:
        total = 1

        @rayraft.command(key="name")
        def set(self, name: str, total: int) -> None:
            self.total = total

        @rayraft.query(merge=sum)
        def read(self) -> int:
            return self.total

    class Cents(Prices):
        @classmethod
        def __rayraft_migrate__(cls, old: Prices) -> Cents:
            new = cls()
            new.total = 100 // old.total
            return new

    prices = start_group(Prices, "prices", shards=2, nodes=1)
    prices.set("a", 0)
    with pytest.raises(rayraft.UpgradeFailed, match=r"'prices#1': .*ZeroDivisionError"):
        prices.cluster.upgrade(Cents)
    prices.set("a", 1)
    prices.cluster.groups[0].upgrade(Cents)
    prices.cluster.upgrade(Cents)
    assert prices.read() == 200
    prices.cluster.shutdown()


@pytest.mark.long
def test_reshard_does_not_install_a_module_overlay_in_the_caller(options: dict[str, Any]) -> None:
    kv = rayraft.start(KeyValue, shards=1, **options)
    uninstall_overlay()
    kv.cluster.reshard(2)
    assert Overlay.current is None
