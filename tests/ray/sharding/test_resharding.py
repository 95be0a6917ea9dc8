"""An object that was started with shards survives interrupted reshards and restores."""

from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from rayraft import BadCall, DiskKeyValue
from rayraft.machine.code.modules import Overlay, uninstall_overlay
from rayraft.machine.sharding.routing_table import Table
from rayraft.ray.control.policy import Rules
from rayraft.ray.discovery.names import find_supervisor, list_groups, shard_numbers_in
from rayraft.ray.sharding import balancer, resharding
from rayraft.ray.sharding.cluster import ShardedCluster, shut_down_empty_shards
from rayraft.ray.sharding.starting import ObjectStarter
from rayraft.ray.startup import launch
from rayraft.sharding.startup import AssignLeaders
from tests.ray.sharding.support import DATA, options, writing
from tests.support import HANG_TIMEOUT, until

__all__ = ["options"]


def test_interrupted_reshards_and_restores_are_finished(options: dict[str, Any], tmp_path: Path) -> None:
    kv: Any = rayraft.start(DiskKeyValue, shards=1, **options)
    kv.put_many(expected := dict(DATA))
    passed, first_table = ray.put([kv]), ray.get(kv.cluster.groups[0].actor(1).sharding.remote())
    assert kv.cluster.configuration().voters == (1,)  # with one shard, it has the operations of a group

    uninstall_overlay()
    with rayraft.watch(kv, "unused/") as changes, writing(kv, expected):
        die_while_bootstrapping_the_new_shard(kv)
        stop_after_the_first_move_despite_a_failed_bootstrap(kv)
        interrupt_a_move(kv, tmp_path / "halfway")
        let_the_balancer_finish()
        with pytest.raises(BadCall, match="has 2 shards"):
            changes.next(HANG_TIMEOUT)
    assert Overlay.current is None
    read_all = ray.remote(lambda handles: dict(rayraft.iterate(handles[0])))
    assert ray.get(read_all.remote(passed)) == expected
    with pytest.raises(AttributeError, match=r"has 2 shards, but transfer_leadership applies to a single shard"):
        kv.cluster.transfer_leadership(1)
    ignore_an_outdated_routing_table(kv, first_table)
    distribute_leaders_although_all_reports_are_missed(kv)

    kv.cluster.backup(tmp_path / "backup")
    kv.cluster.shutdown()
    options["data_dir"] = tmp_path / "restored"
    kill_a_restore_into_one_shard(tmp_path / "backup", options)
    rayraft.start(DiskKeyValue, **options)
    assert shard_numbers_in(list_groups(), "spread") == [0]
    assert dict(rayraft.iterate(rayraft.connect("spread"))) == expected

    rayraft.connect("spread").cluster.shutdown()
    halfway: Any = rayraft.restore(tmp_path / "halfway", **options | {"data_dir": tmp_path / "from-halfway"})
    assert all(DATA[key] <= halfway.get(key) <= expected[key] for key in DATA)


def test_one_supervisor_repairs_all_shards(options: dict[str, Any]) -> None:
    kv: Any = rayraft.start(rayraft.KeyValue, shards=1, **options | {"supervise": True})
    kv.put_many(DATA)
    kv.cluster.reshard(2)
    assert find_supervisor("spread#1") == find_supervisor("spread") is not None
    for group in kv.cluster:
        until(lambda group=group: getattr(group.supervision(), "looks", 0), "a first look")
    added = kv.cluster.groups[1]
    added.scale(3)  # a majority must remain
    before = added.status()[2].pid
    ray.kill(added.actor(2), no_restart=True)
    until(lambda: added.refresh() or getattr(added.status().get(2), "pid", before) != before, "a new actor")
    assert kv.count() == len(DATA)

    added.shutdown()
    assert find_supervisor("spread") is not None
    with pytest.raises(rayraft.NoSuchGroup, match="spread#1"):
        kv.cluster.scale(3)
    kv.cluster.shutdown()
    assert find_supervisor("spread") is None


def fail_the_next_seal(patch: pytest.MonkeyPatch, error: BaseException) -> list[BaseException]:
    """Return a list that holds ``error`` until it has been raised."""
    run_phase, pending = launch._run_bootstrap_phase, [error]

    def run_or_fail(cluster: Any, nodes: Any, name: str, *rest: Any) -> Any:
        if name == "seal" and pending:
            raise pending.pop()
        return run_phase(cluster, nodes, name, *rest)

    patch.setattr(launch, "_run_bootstrap_phase", run_or_fail)
    return pending


def die_while_bootstrapping_the_new_shard(kv: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        fail_the_next_seal(patch, SystemExit())
        patch.setattr(launch.Cluster, "_terminate", lambda _: None)  # a killed process does not clean up
        patch.setattr(ShardedCluster, "_shut_down_empty_shards", lambda _: None)
        with pytest.raises(SystemExit):
            kv.cluster.reshard(2)
    assert shard_numbers_in(list_groups(), "spread") == [0, 1]


def stop_after_the_first_move_despite_a_failed_bootstrap(kv: Any) -> None:
    def stop(table: Table) -> None:
        raise InterruptedError

    with pytest.MonkeyPatch.context() as patch:
        pending = fail_the_next_seal(patch, rayraft.NoQuorum("a node was killed"))
        patch.setattr(resharding, "BOOTSTRAP_ABANDONED_AFTER_SECONDS", 0.5)
        with pytest.raises(InterruptedError):
            kv.cluster.reshard(2, on_progress=stop)
    assert not pending


def interrupt_a_move(kv: Any, backup: Path) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rayraft.sharding.transfer._rows_to_delete", interrupt)  # once both shards have the rows
        with pytest.raises(KeyboardInterrupt):
            kv.cluster.reshard(2)
    assert kv.count() == len(kv.get_many(list(DATA))) == len(DATA)
    assert "was interrupted" in repr(kv.cluster.status())
    kv.cluster.backup(backup)  # no key is in transit


def let_the_balancer_finish() -> None:
    keeper = balancer.Balancer("spread", Rules())
    keeper.stop()
    keeper.reconcile(0.0)
    keeper.reconcile(balancer.RESHARDING_ABANDONED_AFTER_SECONDS)
    assert ShardedCluster("spread").table().settled


def ignore_an_outdated_routing_table(kv: Any, outdated: Any) -> None:
    """Nodes report one while they replay their logs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rayraft.ray.sharding.cluster.gather", lambda *_: {1: outdated})
        shut_down_empty_shards(ShardedCluster("spread"))
        assert list(kv.cluster.groups) == [0, 1]


def distribute_leaders_although_all_reports_are_missed(kv: Any) -> None:
    kv.cluster.groups[0].prefer_leader()
    restarting = ray.exceptions.ActorUnavailableError("it is restarting", None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rayraft.Cluster, "status", lambda group, *args: dict.fromkeys(group.nodes, restarting))
        kv.cluster._distribute_leaders()  # the last step of `reshard` and `rebalance`
    assert all(group.configuration().preferred for group in kv.cluster)


def kill_a_restore_into_one_shard(backup: Path, options: dict[str, Any]) -> None:
    def execute(starter: ObjectStarter, operation: object, run: Any = ObjectStarter._execute) -> Any:
        if isinstance(operation, AssignLeaders):
            starter._stops_on_error = False  # a killed process leaves its nodes running
            raise InterruptedError
        return run(starter, operation)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ObjectStarter, "_execute", execute)
        with pytest.raises(InterruptedError):
            rayraft.restore(backup, shards=1, **options)
    with pytest.raises(rayraft.NoSuchGroup, match="restore of 'spread' has not finished"):
        rayraft.connect("spread")
