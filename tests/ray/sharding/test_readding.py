"""A shard that is removed and added again has the object's current size before it gets a key."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import structs

import rayraft
from rayraft.archive.ownership import create_archive, retire
from rayraft.errors import MembershipRefused, NoQuorum, NotEnoughMachines
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.machine.sharding.routing_table import Table
from rayraft.raft.membership import witnesses_are_majority
from rayraft.raft.types import Configuration
from rayraft.ray.admin.archive import open_chain
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.machines.disk_survey import DiskSurvey, _set_aside, examine
from rayraft.ray.machines.placement import Machine, Placement
from rayraft.ray.machines.view import Condition, MachineState, MachineView
from rayraft.ray.sharding import resharding
from rayraft.ray.sharding.cluster import ShardedCluster, shut_down_empty_shards
from rayraft.ray.sharding.resharding import GroupSize
from rayraft.ray.startup import archived, plan
from rayraft.ray.startup.options import StartOptions, check_arguments
from rayraft.sharding.resharding import reshard_concurrently
from rayraft.storage.guards.identity import create_identity, new_cluster_id, rewrite_identity, seal
from tests.machine.shards import Shards, drive
from tests.ray.machines.survey_support import at
from tests.ray.sharding.support import DATA, MOVED, connect_alone, options
from tests.support import until

__all__ = ["options"]
SIZES = [GroupSize(*size) for size in [(1, 0), (1, 1), (2, 0), (2, 1), (3, 0), (3, 1), (3, 2), (5, 0)]]
OLD, NEW = new_cluster_id(1_000), new_cluster_id(2_000)


def test_shard_that_is_added_again_has_the_current_size(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def grow_to_two_shards(voters: int) -> None:
        def check_size(table: Table) -> None:
            assert len(kv.cluster.groups[1].configuration().voters) == voters

        kv.cluster.scale(voters)
        kv.cluster.reshard(2, on_progress=check_size)
        assert dict(rayraft.iterate(kv)) == DATA

    def stop_removed_shard() -> bool:
        shut_down_empty_shards(ShardedCluster("spread"))  # unless the reshard's own session is still closing
        return "spread#1" not in list_groups()

    monkeypatch.setattr("rayraft.ray.sharding.cluster.refresh_routers", lambda name: None)  # as in other processes
    kv: Any = rayraft.start(rayraft.KeyValue, allow_colocated=True, **options)
    kv.put_many(DATA)
    kv.cluster.reshard(2)
    with connect_alone("spread") as stale:
        assert stale.get(MOVED) == DATA[MOVED]
        kv.cluster.reshard(1)
        until(stop_removed_shard)
        grow_to_two_shards(3)
        assert len([*options["data_dir"].glob("shard-1/stale-*/node-1/identity")]) == 1

        with connect_alone("spread#1") as second:
            second.put(MOVED, DATA[MOVED])  # this session keeps the shard running
            kv.cluster.reshard(1)
            assert "spread#1" in list_groups()
            grow_to_two_shards(1)
        assert stale.increment(MOVED) == DATA[MOVED] + 1


# --- sizes ------------------------------------------------------------------------------------------------------------


class Group:
    """Stands for a group on as many machines as it needs before or after a resize, and for the operations on it."""

    def __init__(self, size: GroupSize, machines: int = 9) -> None:
        self.voters = {*range(1, size.voters + 1)}
        self.witnesses = {*range(size.replicas + 1, size.voters + 1)}
        self.learners, self.down, self.highest, self.machines = set[int](), set[int](), size.voters, machines
        self.view = MachineView(())

    def configuration(self) -> Configuration:
        voters, learners, witnesses = (tuple(sorted(each)) for each in (self.voters, self.learners, self.witnesses))
        return Configuration(voters=voters, learners=learners, witnesses=witnesses)

    def refresh(self) -> None:
        assert not witnesses_are_majority(self.voters, self.witnesses)

    def leader_report(self, timeout_s: float) -> tuple[None, Any]:
        return None, SimpleNamespace(configuration=self.configuration())

    def status(self) -> dict[int, None]:
        return dict.fromkeys((self.voters | self.learners) - self.down)

    def add_member(self, new: object, *, witness: bool = False, learner: bool = False) -> None:
        if len(self.voters | self.learners) >= self.machines:
            raise NotEnoughMachines("no machine is free")
        self.highest += 1
        for nodes in [self.learners] if learner else [self.voters, self.witnesses] if witness else [self.voters]:
            nodes.add(self.highest)

    def remove_member(self, node: int, decided_for: object = None) -> None:
        self.voters.remove(node)
        self.witnesses.discard(node)

    def promote_learners(self, learners: Sequence[int], size: int) -> None:
        self.voters |= {*learners}
        self.learners -= {*learners}
        assert len(self.voters) == size


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    for name in ("add_member", "remove_member", "promote_learners"):
        monkeypatch.setattr(resharding.membership, name, getattr(Group, name))
    monkeypatch.setattr(resharding, "running_replicas", dict)
    monkeypatch.setattr(resharding.membership, "machine_view", lambda shard: shard.view)
    return Group


def test_shard_that_shrinks_gives_up_its_nodes_on_draining_machines(group: Callable[..., Any]) -> None:
    shard = group(GroupSize(5, 0))
    leaving = MachineState("a", Condition.DRAINING, 60.0, (1, 2))
    shard.view = MachineView((leaving, MachineState("b", Condition.UP, None, (3, 4, 5))))
    resharding.match_first_shard(group(GroupSize(3, 0)), shard)
    assert shard.voters == {3, 4, 5}


@pytest.mark.parametrize("size", SIZES, ids=str)
def test_joining_shard_of_any_size_gets_that_of_the_first(group: Callable[..., Any], size: GroupSize) -> None:
    assert size.for_bootstrap().voters % 2
    assert size.for_bootstrap().witnesses <= size.for_bootstrap().voters // 2
    for before in [*SIZES, size.for_bootstrap()]:
        shard = group(before, machines=max(before.voters, size.voters))
        resharding.match_first_shard(group(size), shard)
        assert (GroupSize.of(shard.configuration()), shard.learners) == (size, set())


def test_joining_shard_replaces_a_lost_voter_and_promotes_a_live_learner(group: Callable[..., Any]) -> None:
    shard = group(GroupSize(3, 0))
    shard.learners, shard.down, shard.highest = {4, 5}, {2, 4}, 5
    resharding.match_first_shard(group(GroupSize(3, 0)), shard)
    assert shard.voters == {1, 3, 5}


@pytest.mark.parametrize(
    ("before", "first", "after"),
    [((1, 0), (3, 0), (3, 0)), ((2, 1), (3, 0), (3, 0)), ((2, 0), (2, 1), (2, 1)), ((3, 0), (1, 0), (3, 0))],
)
def test_joined_shard_only_grows(group: Callable[..., Any], before: Any, first: Any, after: Any) -> None:
    shard = group(GroupSize(*before))
    resharding.grow_to_first_shard(group(GroupSize(*first)), shard)
    assert GroupSize.of(shard.configuration()) == after


def test_resize_fails_without_machines_but_not_because_of_a_rival(
    group: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_the_race(shard: Group, voters: Sequence[int], learners: Sequence[int]) -> None:
        shard.set_members(voters, learners)
        raise MembershipRefused("another change is in progress")

    monkeypatch.setattr(resharding.membership, "set_members", lose_the_race)
    first, shard = group(GroupSize(3, 0)), group(GroupSize(1, 0), machines=2)
    with pytest.raises(NotEnoughMachines):
        resharding.match_first_shard(first, shard)
    shard.machines = 3
    resharding.match_first_shard(first, shard)
    assert shard.voters == {1, 2, 3}


@pytest.mark.usefixtures("latest_rules")
def test_shard_that_cannot_grow_gets_no_slot() -> None:
    def refuse_the_last(shard: int) -> None:
        if shard == 2:
            raise NotEnoughMachines("no machine is free")

    shards = Shards(rayraft.KeyValue)
    for _ in range(2):  # the second reshard finds that the shard has joined
        steps = reshard_concurrently(1, 3, float, first_slots=2048, before_first_move_to=refuse_the_last)
        with pytest.raises(NotEnoughMachines):
            list(drive(steps, shards._execute))
        assert ({*shards.table.owner_of_slots()}, len(shards.table.joined)) == ({0, 1}, 3)


def test_scale_covers_a_shard_that_joins_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    voters = {0: 1}

    def shard(number: int) -> Any:
        return SimpleNamespace(scale=lambda nodes, **_: voters.update({1: 1} | voters | {number: nodes}))

    monkeypatch.setattr(ShardedCluster, "groups", property(lambda _: {number: shard(number) for number in voters}))
    ShardedCluster("kv").scale(3)
    assert voters == {0: 3, 1: 3}


def test_shard_without_a_leader_is_stopped_only_if_it_has_not_joined() -> None:
    def no_leader(timeout_s: float) -> None:
        raise NoQuorum("its machines are gone")

    stopped: list[bool] = []
    shard: Any = SimpleNamespace(leader=no_leader, _terminate=lambda: stopped.append(True))
    with pytest.raises(NoQuorum):
        resharding._stop_if_abandoned(lambda number: shard, lambda number: True, 1)
    assert not stopped
    resharding._stop_if_abandoned(lambda number: shard, lambda number: False, 1)
    assert stopped


# --- disks ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StartOptions:
    """Return the options of shard 1, whose directory is on the only machine."""
    machines = [Machine(at("m1"), "ip", "m1", {}, ("id",))]
    monkeypatch.setattr(plan, "alive_machines", lambda label: machines)
    monkeypatch.setattr(plan, "survey", lambda path, *_, **__: DiskSurvey({at("m1"): examine(path)}, machines))
    monkeypatch.setattr(plan, "session_name", str)
    monkeypatch.setattr(archived, "set_disk_aside_remotely", lambda _, path, disk, __: _set_aside(path, disk))
    monkeypatch.setattr(resharding, "find_record", lambda *_: None)
    monkeypatch.setattr(resharding, "list_groups", dict)
    whole = check_arguments(rayraft.KeyValue, "kv", 1, 0, tmp_path / "data", (), None, Placement(), None, 1.0)
    return whole.with_template(object_id="ours").for_shard(1)


def write_disk(shard: StartOptions, node: int, cluster_id: str, **changes: Any) -> None:
    path = Path(shard.data_dir, f"node-{node}")
    create_identity(path, group=shard.name, cluster_id=cluster_id, node_id=node, voters=(node,), object_id="ours")
    rewrite_identity(path, structs.replace(seal(path), **changes))
    (path / "rows").write_text(cluster_id)


def nodes_found(shard: StartOptions) -> list[int]:
    return [disk.node for disk in plan.survey_disks(shard).disks]


def test_disks_of_all_predecessors_are_moved_aside_intact(shard: StartOptions, caplog: Any) -> None:
    write_disk(shard, 1, NEW)
    write_disk(shard, 2, NEW, removed=True)
    write_disk(shard, 3, OLD)
    assert resharding.set_removed_shard_aside(shard, lambda: False) == {OLD, NEW}
    assert nodes_found(shard) == []
    assert sorted(path.read_text() for path in Path(shard.data_dir).glob("stale-*/node-*/rows")) == [OLD, NEW, NEW]
    assert f"stale-{OLD}/node-3" in caplog.text


@pytest.mark.parametrize("reason", ["running", "joined", "another object", "another name", "retired archive"])
def test_disk_that_may_be_needed_stays(
    shard: StartOptions, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, reason: str
) -> None:
    changes: dict[str, Any] = {"another object": {"object_id": "theirs"}, "another name": {"group": "other#1"}}
    write_disk(shard, 1, OLD, **changes.get(reason, {}))
    if reason == "running":
        monkeypatch.setattr(resharding, "list_groups", lambda: {shard.name: [1]})
    if reason == "retired archive":
        chain = open_chain(str(tmp_path / "archive"))
        create_archive(chain, shard.name, OLD, 0.0, "KeyValue", b"class", 1)
        retire(chain, OLD, 2)
        shard = replace(shard, archive=ArchiveSettings(chain.url, 1.0, 1, 1.0))
    resharding.set_removed_shard_aside(shard, lambda: reason == "joined")
    assert nodes_found(shard) == [1]


@pytest.mark.parametrize(
    ("number", "changes", "found"),
    [(1, {}, [1]), (0, {}, [1, 2]), (1, {"recovered_from": OLD}, [1, 2]), (1, {"object_id": "theirs"}, [1, 2])],
)
def test_start_ignores_only_a_predecessors_disk_that_has_come_back(
    shard: StartOptions, number: int, changes: dict[str, Any], found: list[int]
) -> None:
    shard = shard.with_template(group=f"kv#{number}")
    write_disk(shard, 1, NEW, **changes)
    write_disk(shard, 2, OLD)
    assert nodes_found(shard) == found
