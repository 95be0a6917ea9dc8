"""Several directories may claim to be one node's: which node starts, and where. Without Ray."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from ray.exceptions import WorkerCrashedError

from rayraft.errors import BadConfiguration, DirectoryInUse, NoQuorum, WrongDirectory
from rayraft.ray.machines import disk_survey
from rayraft.ray.machines import survey_tasks as survey_module
from rayraft.ray.machines.disk_survey import (
    Answer,
    DiskSurvey,
    NodeDirectory,
    _retire,
    create_symlink,
    examine,
    read_directories,
    write_locations,
)
from rayraft.ray.machines.placement import MACHINE_LABEL, Machine, Placement
from rayraft.ray.machines.storage_checks import DirectoryUser, Ground
from rayraft.ray.machines.survey_tasks import survey
from rayraft.ray.startup import plan
from rayraft.ray.startup.plan import StartPlan
from rayraft.storage.guards.identity import create_identity, read_identity, record_node_removed
from tests.ray.machines.survey_support import (
    FOUNDERS,
    M1,
    NOTHING,
    Workers,
    at,
    decided,
    found,
    founded,
    homes_of,
    removed,
)


def joined(node: int, machine: str, places: Mapping[int, str] | None = None) -> NodeDirectory:
    return found(node, machine, places, voters=())


def unfinished(node: int, machine: str) -> NodeDirectory:
    return found(node, machine, voters=(), sealed=False)


def misnamed(plan: StartPlan) -> dict[int, str]:
    """Return the directories of the nodes that start under another node's name."""
    return {spec.node_id: spec.directory for spec in plan.specs if Path(spec.directory).name != f"node-{spec.node_id}"}


@pytest.mark.parametrize("leftover", [removed(4, "m5", {4: "m5"}), unfinished(4, "m5")], ids=["removed", "unfinished"])
@pytest.mark.parametrize("seen", ["first", "last"])
def test_leftover_directory_is_not_mistaken_for_the_disk_of_a_voter_with_the_same_node_id(
    monkeypatch: pytest.MonkeyPatch, leftover: NodeDirectory, seen: str
) -> None:
    others = {"m1": [found(1, "m1")], "m2": [found(2, "m2")], "m4": [joined(4, "m4")]}
    order = {"m5": [leftover]} | others if seen == "first" else others | {"m5": [leftover]}
    homes = homes_of(monkeypatch, **order)
    assert homes.node_locations[4] == at("m4")
    assert not homes.unfinished_join_directories


@pytest.mark.parametrize("leftover", [removed(4, "m5", {4: "m5"}), unfinished(4, "m5")], ids=["removed", "unfinished"])
def test_voter_on_an_offline_machine_is_not_started_from_a_leftover_directory_elsewhere(
    monkeypatch: pytest.MonkeyPatch, leftover: NodeDirectory
) -> None:
    known = {1: "m1", 2: "m2", 4: "m4"}
    homes = homes_of(monkeypatch, m1=[found(1, "m1", known)], m2=[found(2, "m2", known)], m5=[leftover])
    assert homes.node_locations[4] == at("m4")
    assert homes.unavailable_nodes[4] == "its machine m4 is down"


def test_directory_of_an_interrupted_join_is_reported_and_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    founders = {f"m{node}": [found(node, f"m{node}")] for node in FOUNDERS}
    homes = homes_of(monkeypatch, **founders, m4=[unfinished(4, "m4"), removed(5, "m4", {5: "m4"})])
    assert set(homes.node_locations) == set(FOUNDERS)
    assert homes.unfinished_join_directories == {4: "/m4/node-4"}


def test_initial_voter_is_started_even_if_its_disk_was_not_fully_initialized(monkeypatch: pytest.MonkeyPatch) -> None:
    homes = homes_of(monkeypatch, m1=[found(1, "m1")], m2=[found(2, "m2", sealed=False)], m3=[found(3, "m3")])
    assert set(homes.node_locations) == set(FOUNDERS)


def test_error_for_two_disks_with_the_same_node_id_explains_which_is_likely_current(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    known = {4: "m4"}
    with pytest.raises(WrongDirectory, match=r"\(m4, m5\).* record its machine as m4; .* most recently written"):
        homes_of(monkeypatch, m1=[found(1, "m1", known)], m4=[joined(4, "m4")], m5=[joined(4, "m5")])


def test_node_ids_of_leftover_directories_count_as_used() -> None:
    empty = NodeDirectory(9, "/m1/node-9", None, False, {})
    directories = {at("m1"): [found(1, "m1"), empty], at("m5"): [removed(4, "m5"), unfinished(5, "m5")]}
    assert DiskSurvey({place: Answer(there, Ground()) for place, there in directories.items()}).used_node_ids() == {
        1,
        4,
        5,
    }


def test_disk_scan_follows_symlinks_to_directories_outside_data_dir(tmp_path: Path) -> None:
    data, elsewhere = tmp_path / "data", tmp_path / "elsewhere"
    create_identity(elsewhere, group="g", cluster_id="c", node_id=4, voters=())
    for _ in range(2):
        create_symlink(str(data), at("m1"), 4, str(elsewhere))
    create_symlink(str(data), at("m1"), 5, str(elsewhere))  # as on a machine that has another disk at the same path
    create_symlink(str(data), at("m1"), 6, str(tmp_path / "not mounted"))
    assert {item.node: item.identity and item.identity.node_id for item in read_directories(str(data))} == {
        4: 4,
        6: None,
    }


def test_no_symlink_is_created_for_a_disk_at_its_default_path(tmp_path: Path) -> None:
    create_identity(tmp_path / "node-4", group="g", cluster_id="c", node_id=4, voters=())
    create_symlink(str(tmp_path), at("m1"), 4, str(tmp_path / "node-4"))
    assert [path.is_symlink() for path in tmp_path.iterdir()] == [False]


def test_disk_is_marked_as_removed_only_if_its_node_id_and_cluster_id_match(tmp_path: Path) -> None:
    create_identity(tmp_path, group="g", cluster_id="c", node_id=4, voters=())
    for node, cluster, marked in ((5, "c", False), (4, "other", False), (4, "c", True)):
        _retire(str(tmp_path), node, cluster)
        identity = read_identity(tmp_path)
        assert identity is not None
        assert identity.removed is marked


# --- the identity counts, not the name of the folder ------------------------------------------------------------------


def resumed(monkeypatch: pytest.MonkeyPatch, data: Path, nodes: int = 3, group: str = "g") -> StartPlan:
    """Return the nodes that start, all on one machine, given what is under ``data``."""
    there = [Machine(at("m1"), "ip", "m1", {MACHINE_LABEL: "m1"}, ("id",))]
    answers = {at("m1"): examine(str(data))}
    return decided(monkeypatch, answers, there, str(data), Placement(allow_colocated=True), nodes, group)


def test_disk_scan_detects_the_shard_count_and_rejects_mismatches(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    founded(tmp_path / "spread/shard-2/node-1", 1, "g#2")
    assert DiskSurvey({at("m1"): examine(str(tmp_path / "spread"))}).shard_count == 3
    founded(tmp_path / "whole/node-1", 1)
    with pytest.raises(BadConfiguration, match="'g' is not sharded: start it without shards="):
        resumed(monkeypatch, tmp_path / "whole/shard-0", group="g#0")
    with pytest.raises(WrongDirectory, match=r"the group 'g#2', not to 'h#2'.* start it with name='g', or"):
        resumed(monkeypatch, tmp_path / "spread/shard-2", group="h#2")


@pytest.mark.parametrize("linked", [True, False])
def test_disk_at_a_reused_path_is_identified_by_its_stored_node_id(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, linked: bool
) -> None:
    """Node 3 was removed, and node 4 got an empty disk at its path. The group must start again."""
    for node in (1, 2):
        founded(tmp_path / f"node-{node}", node)
    founded(tmp_path / "node-3", 4, voters=())
    if linked:
        create_symlink(str(tmp_path), at("m1"), 4, str(tmp_path / "node-3"))
    homes = resumed(monkeypatch, tmp_path)
    assert set(homes.node_locations) == {1, 2, 4}
    assert misnamed(homes) == ({} if linked else {4: str(tmp_path / "node-3")})
    assert homes.unavailable_nodes == {3: f"its disk is missing: {tmp_path / 'node-3'} contains the data of node 4"}


def test_path_reused_twice_resolves_to_the_newest_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The link that was made for the previous disk leads to the new one. The others remember both nodes."""
    for node in (1, 2):
        founded(tmp_path / f"node-{node}", node)
        write_locations(tmp_path / f"node-{node}", {node: at("m1") for node in (1, 2, 3, 4, 5)})
    founded(tmp_path / "node-3", 5, voters=())
    for node in (4, 5):
        (tmp_path / f"node-{node}").symlink_to(tmp_path / "node-3")
    homes = resumed(monkeypatch, tmp_path)
    assert set(homes.node_locations) == {1, 2, 5}
    assert set(homes.unavailable_nodes) == {3, 4}


def test_symlink_to_a_disk_of_another_group_is_ignored(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """On a shared file system, it was made for the disk of another machine with the same path."""
    for node in FOUNDERS:
        founded(tmp_path / "data" / f"node-{node}", node)
    founded(tmp_path / "local", 1, "other")
    (tmp_path / "data" / "node-4").symlink_to(tmp_path / "local")
    assert set(resumed(monkeypatch, tmp_path / "data").node_locations) == set(FOUNDERS)


def test_swapped_directories_are_identified_by_their_stored_node_id(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for folder, node in ((1, 2), (2, 1), (3, 3)):
        founded(tmp_path / f"node-{folder}", node)
    homes = resumed(monkeypatch, tmp_path)
    assert set(homes.node_locations) == set(FOUNDERS)
    assert misnamed(homes) == {1: str(tmp_path / "node-2"), 2: str(tmp_path / "node-1")}


def test_copy_of_a_node_directory_is_rejected_only_if_it_is_named_like_another_node(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for node in FOUNDERS:
        founded(tmp_path / f"node-{node}", node)
    shutil.copytree(tmp_path / "node-1", tmp_path / "node-01")
    homes = resumed(monkeypatch, tmp_path)
    assert (set(homes.node_locations), misnamed(homes)) == (set(FOUNDERS), {})
    assert homes.nonstandard_directories == {1: str(tmp_path / "node-01")}
    shutil.copytree(tmp_path / "node-1", tmp_path / "node-7")
    with pytest.raises(
        WrongDirectory, match=r"node 1 .* several directories on machine m1 .*node-1, .*node-7\).* Move those out"
    ):
        resumed(monkeypatch, tmp_path)


def test_disk_copy_does_not_revive_a_removed_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for node in FOUNDERS:
        founded(tmp_path / f"node-{node}", node)
    shutil.copytree(tmp_path / "node-3", tmp_path / "node-9")
    record_node_removed(tmp_path / "node-3")
    assert set(resumed(monkeypatch, tmp_path).node_locations) == {1, 2}


def test_directory_of_another_group_is_rejected_with_backup_advice(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    founded(tmp_path / "node-1", 1, "kv")
    with pytest.raises(WrongDirectory, match=r"node 1 of the group 'kv', not to 'test'.*backup\(.*restore\("):
        resumed(monkeypatch, tmp_path, group="test")


def test_node_id_in_a_directory_name_counts_as_used(tmp_path: Path) -> None:
    founded(tmp_path / "node-5", 4)
    assert DiskSurvey({at("m1"): examine(str(tmp_path))}).used_node_ids() == {4, 5}


def test_strict_disk_scan_raises_on_an_unreadable_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray may run as a user who cannot read the disks. (Root can read all of them, and may run this test.)"""
    founded(tmp_path / "node-1", 1)

    def refuse(path: Any) -> Any:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr("rayraft.storage.guards.identity.os.listdir", refuse)
    with pytest.raises(PermissionError):
        read_directories(str(tmp_path), insist=True)
    assert read_directories(str(tmp_path)) == []


def test_existing_group_on_volatile_storage_starts_with_one_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = tmp_path / "session_2026-01-02_03-04-05_678901_23"
    founded(data / "node-1", 1, voters=(1,))
    for _ in range(2):
        resumed(monkeypatch, data, nodes=1)
    (warning,) = caplog.messages
    assert f"{data}, which is not permanent (on m1): it is in the temporary directory of a Ray session" in warning


# --- founding ---------------------------------------------------------------------------------------------------------


def test_bootstrap_in_the_working_dir_of_a_ray_job_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The next version of the job would begin with an empty store."""
    data = tmp_path / "runtime_resources" / "working_dir_files" / "_ray_pkg_1" / "data"
    with pytest.raises(BadConfiguration, match=r"working_dir of a Ray job.*absolute path.* such as data_dir="):
        resumed(monkeypatch, data)
    for node in FOUNDERS:  # by a version of rayraft that allowed it
        founded(data / f"node-{node}", node)
    assert set(resumed(monkeypatch, data).node_locations) == set(FOUNDERS)


def test_interrupted_bootstrap_rejects_a_different_node_count(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    create_identity(tmp_path / "node-1", group="g", cluster_id="c", node_id=1, voters=FOUNDERS)
    assert set(resumed(monkeypatch, tmp_path).node_locations) == set(FOUNDERS)
    with pytest.raises(BadConfiguration, match=r"interrupted: start it with nodes=3, or delete"):
        resumed(monkeypatch, tmp_path, nodes=5)


def test_directory_in_use_error_names_the_other_ray_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """RocksDB's error about a lock file would not help the user."""
    monkeypatch.setattr(plan, "DISK_RELEASE_TIMEOUT_SECONDS", 0.0)
    disks = [found(node, f"m{node}") for node in FOUNDERS]
    held = msgspec.structs.replace(disks[0], holder=DirectoryUser("10.0.0.9:6379", "another"))
    ours = msgspec.structs.replace(disks[0], holder=DirectoryUser("10.0.0.1:6379", "session"))
    assert set(homes_of(monkeypatch, m1=[ours], m2=[disks[1]], m3=[disks[2]]).node_locations) == set(FOUNDERS)
    with pytest.raises(DirectoryInUse, match=r'ray\.init\(address="10\.0\.0\.9:6379"\) and rayraft\.connect'):
        homes_of(monkeypatch, m1=[held], m2=[disks[1]], m3=[disks[2]])


# --- asking a machine: Ray is a test's list of workers ----------------------------------------------------------------


def test_disk_scan_is_retried_on_another_worker_if_one_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a worker that hangs at its start would cost the group the nodes of this machine."""
    monkeypatch.setattr(survey_module, "SCAN_RETRY_SECONDS", 0.0)
    workers = Workers(monkeypatch, None, None, NOTHING)
    assert survey("/data", [M1], 60.0).results_by_machine == {at("m1"): NOTHING}
    assert workers.cancelled == [0, 1]


def test_disk_scan_is_retried_after_a_worker_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey_module, "MACHINE_LIVENESS_CHECK_SECONDS", 0.0)
    Workers(monkeypatch, WorkerCrashedError(), NOTHING)
    assert survey("/data", [M1], 60.0).results_by_machine == {at("m1"): NOTHING}


def test_strict_disk_scan_raises_only_if_an_unresponsive_machine_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey_module, "MACHINE_LIVENESS_CHECK_SECONDS", 0.0)
    workers = Workers(monkeypatch)
    with pytest.raises(NoQuorum, match=r"machine m1 is up but did not report the contents of /data within 0 s"):
        survey("/data", [M1], 0.0)
    assert survey("/data", [M1], 0.0, strict=False).results_by_machine == {}
    workers.up = False
    assert survey("/data", [M1], 60.0).results_by_machine == {}


def test_machine_that_leaves_during_the_lookup_does_not_appear_to_be_up(monkeypatch: pytest.MonkeyPatch) -> None:
    listed = [{"Alive": True, "NodeID": "a", "NodeManagerAddress": "m1", "NodeManagerHostname": "m1"}]

    def end_drain() -> dict[str, float]:
        listed.clear()
        return {}

    monkeypatch.setattr(disk_survey.ray, "nodes", listed.copy)
    monkeypatch.setattr(disk_survey, "draining_ray_nodes", end_drain)
    assert disk_survey.alive_machines("label") == []
