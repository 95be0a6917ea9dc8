"""Where nodes go and when a group may bootstrap, decided from real directories and without Ray."""

import shutil
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st

from rayraft.errors import LostDisk, WrongDirectory
from rayraft.raft.types import NodeId
from rayraft.ray.admin import relocation
from rayraft.ray.admin.relocation import plan_moves
from rayraft.ray.discovery.registry import GroupRecord
from rayraft.ray.machines import storage_checks
from rayraft.ray.machines.disk_survey import Answer, DiskSurvey, NodeDirectory, examine_machine, write_locations
from rayraft.ray.machines.placement import (
    MACHINE_LABEL,
    MARKET_LABEL,
    Placement,
    free_machines,
    label_selector,
    machines_of,
    majority_zone,
    plan,
    rebalancing_moves,
)
from rayraft.ray.machines.provisioning import MachineShortfall
from rayraft.ray.machines.storage_checks import Ground
from rayraft.ray.process.directory_lease import acquire_lease
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import earlier_data as evidence
from rayraft.storage.guards.identity import Identity
from tests.clusters.support import machine, record
from tests.ray.machines.survey_support import at, decided, founded


def check_moves(
    group: GroupRecord, stranded: Collection[NodeId], disk_survey: DiskSurvey, moves: Mapping[NodeId, NodeSpec]
) -> None:
    """Verify the invariants of `rayraft.ray.admin.relocation` independently of `plan_moves`."""
    rules, staying = group.template.placement, [home for node, home in group.places.items() if node not in stranded]
    for node, spec in moves.items():
        (disk,) = [disk for disk in disk_survey.disks if (disk.place, disk.directory) == (spec.home, spec.directory)]
        assert disk.identity is not None, "1: the disk belongs to a node"
        assert (disk.identity.cluster_id, disk.node) == (group.cluster_id, node), "1: the disk belongs to this node"
        assert not disk.copied, "1: the disk is not a copy"
        others = [*staying, *(other.home for other in moves.values() if other is not spec)]
        assert spec.home in [machine.place for machine in free_machines(disk_survey.machines, rules, others)], (
            "2: the machine has capacity"
        )
        assert node in stranded, "3: a healthy node stays"
        assert spec.home != group.places[node], "3: the old machine does not have the disk"


def names(places: Mapping[int, object]) -> list[str]:
    return sorted(map(str, places.values()))


# --- new nodes --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", ["kv", "jobs", "kv#0", "kv#5"])
def test_placement_prefers_a_new_zone_even_if_only_the_ray_head_is_in_that_zone(group: str) -> None:
    machines = [machine("a1", "a"), machine("a2", "a"), machine("b1", "b"), machine("b2", "b", gpu=True)]
    chosen = names(plan(group, [1, 2, 3], [*machines, machine("c1", "c", head=True)], Placement(), {}))
    assert chosen[1:] == ["b1", "c1"]


@pytest.mark.parametrize("group", ["kv", "jobs", "kv#0", "kv#5"])
def test_placement_prefers_ordinary_workers_then_the_ray_head_then_spot_then_gpu_machines(group: str) -> None:
    machines = [machine("gpu", gpu=True), machine("spot", spot=True), machine("head", head=True), machine("plain", "a")]
    chosen = [set(names(plan(group, range(count), machines, Placement(), {}))) for count in (1, 2, 3)]
    assert chosen == [{"plain"}, {"plain", "head"}, {"plain", "head", "spot"}]


def test_placement_cost_is_derived_from_ray_resources_and_labels() -> None:
    node = {"Alive": True, "NodeManagerAddress": "1.1", "NodeManagerHostname": "h", "NodeID": "id"}
    (head,) = machines_of([node | {"Resources": {"node:__internal_head__": 1, "GPU": 2}}], MACHINE_LABEL)
    (tpu,) = machines_of(
        [node | {"Labels": {"ray.io/accelerator-type": "TPU-V4", MARKET_LABEL: "spot"}}], MACHINE_LABEL
    )
    assert (head.placement_cost, tpu.placement_cost) == ((True, False, True), (True, True, False))


def test_rebalancing_keeps_each_shard_in_three_zones() -> None:
    zones = {at(name): name[0] for name in ("a1", "b1", "c1", "a2")}
    homes = {shard: {1: at("a1"), 2: at("b1"), 3: at("c1")} for shard in range(6)}
    for shard, node, place in rebalancing_moves(homes, [*zones], zones):
        homes[shard][node] = place
    assert Counter(names(each)[0] for each in homes.values()) == {"a1": 3, "a2": 3}
    assert all(names(each)[1:] == ["b1", "c1"] for each in homes.values())


@pytest.mark.parametrize(("zones", "zone"), [("abc", ""), ("aab", "a"), ("aabbc", ""), ("abbb", "b"), ("a", "")])
def test_majority_zone_is_the_zone_whose_loss_breaks_quorum(zones: str, zone: str) -> None:
    assert majority_zone(range(len(zones)), dict(enumerate(zones))) == zone


def test_ray_head_counts_toward_the_required_but_not_the_desired_number_of_machines() -> None:
    up = [machine("head", head=True), machine("a")]
    assert MachineShortfall.for_new_nodes(3, up, Placement()) == MachineShortfall(required_count=1, desired_count=2)
    assert MachineShortfall.for_new_nodes(2, up, Placement(), [at("a")]) == MachineShortfall(
        required_count=1, desired_count=2
    )
    assert MachineShortfall.for_new_nodes(3, up, Placement(allow_colocated=True)) == MachineShortfall()
    lack = MachineShortfall(2, 2, "/data", [at("z")])
    assert lack.selectors(Placement(where={"pool": "raft"})) == [{MACHINE_LABEL: "z"}, {"pool": "in(raft)"}]


def test_label_selector_omits_values_that_ray_rejects() -> None:
    rules = Placement(where={"disk": "!in(hdd, nfs)", "rack": "row 7"}, machines=("b", "a"))
    assert label_selector(rules, [machine("a")]) == {"disk": "!in(hdd,nfs)", MACHINE_LABEL: "in(a,b)"}
    assert label_selector(Placement(machines=("ip-a",)), [machine("a")]) == {}


# --- nodes that move --------------------------------------------------------------------------------------------------


def disk(node: int, cluster: str, copied: bool) -> NodeDirectory:
    identity = Identity(group="g", cluster_id=cluster, node_id=node, disk_id=f"{node}", voters=(1, 2, 3), sealed=True)
    return NodeDirectory(node, f"/data/node-{node}", identity, False, {}, file=1 + copied, copied=copied)


disks = st.lists(
    st.builds(disk, st.integers(1, 3), st.sampled_from("ccd"), st.booleans()), unique_by=lambda each: each.node
)
situations = st.tuples(st.dictionaries(st.sampled_from("abcxyz"), disks), st.sets(st.integers(1, 3)))


def breaks_an_invariant(situation: tuple[dict[str, list[NodeDirectory]], set[int]]) -> bool:
    seen, stranded = situation
    group, up = record({1: "a", 2: "b", 3: "c"}, machines=tuple("abcxy")), [machine(name) for name in seen]
    found = DiskSurvey({at(name): Answer(there, Ground()) for name, there in seen.items()}, up)
    try:
        check_moves(group, stranded, found, plan_moves(group, stranded, found, up))
    except AssertionError:
        return True
    return False


@pytest.mark.long
@given(situations)
def test_every_planned_node_move_keeps_the_invariants(
    situation: tuple[dict[str, list[NodeDirectory]], set[int]],
) -> None:
    assert not breaks_an_invariant(situation)


def test_planted_bug_that_matches_disks_by_node_id_alone_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(_: object, node: int, found: DiskSurvey) -> dict[object, object]:
        return {each.place: each for each in found.disks if each.node == node}

    monkeypatch.setattr(relocation, "_disks_of", careless)
    assert find(situations, breaks_an_invariant, settings=settings(phases=[Phase.generate], max_examples=500))


def test_nodes_follow_their_volumes_when_two_machines_swap_them() -> None:
    up = [machine(name) for name in "abc"]
    seen = {"a": disk(2, "c", False), "b": disk(1, "c", False)}
    found = DiskSurvey({at(name): Answer([there], Ground()) for name, there in seen.items()}, up)
    moves = plan_moves(record({1: "a", 2: "b", 3: "c"}), [1, 2], found, up)
    assert {node: spec.home for node, spec in moves.items()} == {1: at("b"), 2: at("a")}


def test_node_location_is_taken_from_the_majority_of_disks_if_one_record_is_stale(tmp_path: Path) -> None:
    for node, home in ((1, "old"), (2, "new"), (3, "new")):
        founded(tmp_path / f"node-{node}", node)
        write_locations(tmp_path / f"node-{node}", {2: at(home)})
    assert DiskSurvey({at("a"): examine_machine(str(tmp_path), "a")}).recorded_locations() == {2: at("new")}


# --- never empty ------------------------------------------------------------------------------------------------------


def ran_on(directory: Path, node: int, group: str = "g") -> None:
    founded(directory, node, group, voters=(1,))
    acquire_lease(directory).release()


def plan_on_new_machine(monkeypatch: pytest.MonkeyPatch, data_dir: str, group: str = "g") -> list[str]:
    answers = {at("new"): examine_machine(data_dir, "new", group)}
    planned = decided(monkeypatch, answers, [machine("new")], data_dir, Placement(), 1, group)
    return [] if planned.needs_bootstrap else [spec.directory for spec in planned.specs]


@pytest.mark.parametrize("template", ["{machine}", "{machine}/kv", "raft-{machine}.d/[kv]", "{machine}/{machine}"])
def test_start_finds_data_stored_under_a_previous_machine_name(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, template: str
) -> None:
    old = tmp_path / template.replace("{machine}", "cn017") / "node-1"
    ran_on(old, 1)
    assert plan_on_new_machine(monkeypatch, f"{tmp_path}/{template}") == [str(old)]
    assert plan_on_new_machine(monkeypatch, f"{tmp_path}/{template}", "another") == []


def test_start_raises_if_it_finds_only_a_copied_data_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    ran_on(tmp_path / "lost" / "node-1", 1)
    shutil.copytree(tmp_path / "lost", tmp_path / "data" / "backup")
    with pytest.raises(LostDisk, match=r"data/backup/node-1, which was copied or renamed"):
        plan_on_new_machine(monkeypatch, f"{tmp_path}/data/{{machine}}")


def test_start_rejects_disks_from_two_groups_with_the_same_name(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = {at("a"): Answer([disk(2, "c", False)], Ground()), at("b"): Answer([disk(2, "d", False)], Ground())}
    with pytest.raises(WrongDirectory, match="cluster c: /data/node-2 on a; cluster d: /data/node-2 on b"):
        decided(monkeypatch, answers, [machine("a"), machine("b")], "/data", Placement())


def test_first_shard_does_not_bootstrap_if_other_shards_have_data(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    ran_on(tmp_path / "shard-1" / "node-1", 1, "g#1")
    with pytest.raises(LostDisk, match="other shards have data"):
        plan_on_new_machine(monkeypatch, f"{tmp_path}/shard-0", "g#0")


@pytest.mark.parametrize(("up", "refused"), [("ab", False), ("a", True), ("x", True)])
def test_known_group_may_bootstrap_again_only_if_all_its_old_machines_are_up_and_empty(
    monkeypatch: pytest.MonkeyPatch, up: str, refused: bool
) -> None:
    records = {("g", "/data"): record({1: "a", 2: "b"})}
    monkeypatch.setattr(evidence, "find_record", lambda *key: records.get(key))
    found = DiskSurvey({at(name): Answer([], Ground()) for name in up}, map(machine, up))
    for group, data_dir in (("g", "/data"), ("g#0", "/data/shard-0")):
        assert (
            "/data/node-1 on a, /data/node-2 on b" in evidence.describe_earlier_data(group, data_dir, found)
        ) is refused
    assert not evidence.describe_earlier_data("g", "/elsewhere", found)


def test_bootstrap_is_refused_if_data_exists_on_a_machine_without_rayraft_installed() -> None:
    assert "on gpu, where rayraft cannot" in evidence.describe_earlier_data(
        "g", "/data", DiskSurvey({}, (), {at("gpu"): True})
    )
    assert not evidence.describe_earlier_data("g", "/data", DiskSurvey({}, (), {at("gpu"): False}))


def test_kubernetes_emptydir_volume_is_reported_as_volatile(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "mounts").write_text("/dev/sda1 /scratch ext4 rw 0 0\n/dev/sdb /volume ext4 rw 0 0\n")
    (tmp_path / "mountinfo").write_text(
        "51 40 8:1 /var/lib/kubelet/pods/7c/volumes/kubernetes.io~empty-dir/scratch /scratch rw - ext4 /dev/sda1 rw\n"
        "52 40 8:16 / /volume rw - ext4 /dev/sdb rw\n"
    )
    monkeypatch.setattr(storage_checks, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(storage_checks, "MOUNT_SOURCES", tmp_path / "mountinfo")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "set by Kubernetes")
    assert "/scratch is an emptyDir volume" in storage_checks.check_storage("/scratch/kv", []).volatile
    assert storage_checks.check_storage("/volume/kv", []) == Ground()
