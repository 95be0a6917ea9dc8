"""Several directories may claim to be one node's: which node starts, and where. Without Ray."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from ray.exceptions import WorkerCrashedError

from rayraft.errors import BadConfiguration, DirectoryInUse, NoQuorum, WrongDirectory
from rayraft.ray import survey_tasks as survey_module
from rayraft.ray.autoscaler import AutoscalerStatus
from rayraft.ray.ground import DirectoryUser, Ground
from rayraft.ray.placement import MACHINE_LABEL, Machine, Place, Placement
from rayraft.ray.settings import Settings
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import plan
from rayraft.ray.startup import start_warnings as start_warnings
from rayraft.ray.startup.options import StartOptions
from rayraft.ray.startup.plan import StartPlan, plan_start, survey_disks
from rayraft.ray.survey import (
    Answer,
    DiskSurvey,
    NodeDirectory,
    _retire,
    create_symlink,
    examine,
    read_directories,
    write_locations,
)
from rayraft.ray.survey_tasks import survey
from rayraft.storage.identity import FoundingClass, Identity, create_identity, read_identity, record_node_removed, seal

FOUNDERS = (1, 2, 3)


def at(name: str) -> Place:
    return Place(MACHINE_LABEL, name)


def found(node: int, machine: str, places: Mapping[int, str] | None = None, **how: Any) -> NodeDirectory:
    how = {"voters": FOUNDERS, "sealed": True} | how
    identity = Identity(group="g", cluster_id="c", node_id=node, disk_id=f"{node} on {machine}", **how)
    there = {other: at(name) for other, name in (places or {}).items()}
    return NodeDirectory(node, f"/{machine}/node-{node}", identity, False, there)


def joined(node: int, machine: str, places: Mapping[int, str] | None = None) -> NodeDirectory:
    return found(node, machine, places, voters=())


def removed(node: int, machine: str, places: Mapping[int, str] | None = None) -> NodeDirectory:
    return found(node, machine, places, voters=(), removed=True)


def unfinished(node: int, machine: str) -> NodeDirectory:
    return found(node, machine, voters=(), sealed=False)


def homes_of(monkeypatch: pytest.MonkeyPatch, **machines: list[NodeDirectory]) -> StartPlan:
    """Return which node starts where, given what is on these machines."""
    there = [Machine(at(name), f"ip-{name}", name, {MACHINE_LABEL: name}, (f"id-{name}",)) for name in machines]
    answers = {at(name): Answer(directories, Ground()) for name, directories in machines.items()}
    return decided(monkeypatch, answers, there, "/{machine}", Placement())


def decided(
    monkeypatch: pytest.MonkeyPatch,
    answers: Mapping[Place, Answer],
    machines: list[Machine],
    data_dir: str,
    placement: Placement,
    nodes: int = 3,
    group: str = "g",
) -> StartPlan:
    monkeypatch.setattr(plan, "alive_machines", lambda _: machines)
    monkeypatch.setattr(
        plan,
        "survey",
        lambda _, asked, *__, **___: DiskSurvey({each.place: answers[each.place] for each in asked}, asked),
    )
    monkeypatch.setattr(plan, "session_name", lambda: "session")
    monkeypatch.setattr(start_warnings, "owns_ray_cluster", lambda: True)
    monkeypatch.setattr(start_warnings, "autoscaler_status", lambda: AutoscalerStatus(0))
    founding = FoundingClass("C", (), (), "", (3, 10))
    template = NodeSpec(group, 1, "", b"", Settings().replica_config(1), placement=placement, data_dir=data_dir)
    options = StartOptions(template, object, founding, nodes, 0)
    return plan_start(options, survey_disks(options))


def misnamed(plan: StartPlan) -> dict[int, str]:
    """Return the directories of the nodes that start under another node's name."""
    return {spec.node_id: spec.directory for spec in plan.specs if Path(spec.directory).name != f"node-{spec.node_id}"}


@pytest.mark.parametrize("leftover", [removed(4, "m5", {4: "m5"}), unfinished(4, "m5")], ids=["removed", "unfinished"])
@pytest.mark.parametrize("seen", ["first", "last"])
def test_a_leftover_is_not_taken_for_the_voter_of_its_id(
    monkeypatch: pytest.MonkeyPatch, leftover: NodeDirectory, seen: str
) -> None:
    others = {"m1": [found(1, "m1")], "m2": [found(2, "m2")], "m4": [joined(4, "m4")]}
    order = {"m5": [leftover]} | others if seen == "first" else others | {"m5": [leftover]}
    homes = homes_of(monkeypatch, **order)
    assert homes.node_locations[4] == at("m4")
    assert not homes.unfinished_join_directories


@pytest.mark.parametrize("leftover", [removed(4, "m5", {4: "m5"}), unfinished(4, "m5")], ids=["removed", "unfinished"])
def test_a_voter_whose_machine_is_away_waits_for_it_though_a_leftover_has_its_id(
    monkeypatch: pytest.MonkeyPatch, leftover: NodeDirectory
) -> None:
    known = {1: "m1", 2: "m2", 4: "m4"}
    homes = homes_of(monkeypatch, m1=[found(1, "m1", known)], m2=[found(2, "m2", known)], m5=[leftover])
    assert homes.node_locations[4] == at("m4")
    assert homes.unavailable_nodes[4] == "its machine m4 is down"


def test_what_an_interrupted_joining_left_is_not_brought_up_and_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    founders = {f"m{node}": [found(node, f"m{node}")] for node in FOUNDERS}
    homes = homes_of(monkeypatch, **founders, m4=[unfinished(4, "m4"), removed(5, "m4", {5: "m4"})])
    assert set(homes.node_locations) == set(FOUNDERS)
    assert homes.unfinished_join_directories == {4: "/m4/node-4"}


def test_a_founder_that_is_not_sealed_is_brought_up(monkeypatch: pytest.MonkeyPatch) -> None:
    homes = homes_of(monkeypatch, m1=[found(1, "m1")], m2=[found(2, "m2", sealed=False)], m3=[found(3, "m3")])
    assert set(homes.node_locations) == set(FOUNDERS)


def test_two_disks_that_both_took_part_are_refused_with_what_tells_them_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    known = {4: "m4"}
    with pytest.raises(WrongDirectory, match=r"\(m4, m5\).* record its machine as m4; .* most recently written"):
        homes_of(monkeypatch, m1=[found(1, "m1", known)], m4=[joined(4, "m4")], m5=[joined(4, "m5")])


def test_the_ids_of_all_leftovers_are_used() -> None:
    empty = NodeDirectory(9, "/m1/node-9", None, False, {})
    directories = {at("m1"): [found(1, "m1"), empty], at("m5"): [removed(4, "m5"), unfinished(5, "m5")]}
    assert DiskSurvey({place: Answer(there, Ground()) for place, there in directories.items()}).used_node_ids() == {
        1,
        4,
        5,
    }


def test_a_link_leads_to_a_disk_elsewhere(tmp_path: Path) -> None:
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


def test_a_disk_in_its_place_gets_no_link(tmp_path: Path) -> None:
    create_identity(tmp_path / "node-4", group="g", cluster_id="c", node_id=4, voters=())
    create_symlink(str(tmp_path), at("m1"), 4, str(tmp_path / "node-4"))
    assert [path.is_symlink() for path in tmp_path.iterdir()] == [False]


def test_only_the_disk_of_that_node_and_cluster_is_marked(tmp_path: Path) -> None:
    create_identity(tmp_path, group="g", cluster_id="c", node_id=4, voters=())
    for node, cluster, marked in ((5, "c", False), (4, "other", False), (4, "c", True)):
        _retire(str(tmp_path), node, cluster)
        identity = read_identity(tmp_path)
        assert identity is not None
        assert identity.removed is marked


# --- the identity counts, not the name of the folder ------------------------------------------------------------------


def founded(directory: Path, node: int, group: str = "g", **how: Any) -> Identity:
    create_identity(directory, group=group, cluster_id="c", node_id=node, voters=how.pop("voters", FOUNDERS))
    return seal(directory)


def resumed(monkeypatch: pytest.MonkeyPatch, data: Path, nodes: int = 3, group: str = "g") -> StartPlan:
    """Return the nodes that start, all on one machine, given what is under ``data``."""
    there = [Machine(at("m1"), "ip", "m1", {MACHINE_LABEL: "m1"}, ("id",))]
    answers = {at("m1"): examine(str(data))}
    return decided(monkeypatch, answers, there, str(data), Placement(allow_colocated=True), nodes, group)


def test_the_machines_know_whether_an_object_is_spread_over_groups(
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
def test_a_new_disk_where_an_old_one_was_is_that_of_its_own_node(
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


def test_a_path_may_get_a_new_disk_again_and_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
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


def test_a_link_to_the_disk_of_another_group_counts_for_nothing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """On a shared file system, it was made for the disk of another machine with the same path."""
    for node in FOUNDERS:
        founded(tmp_path / "data" / f"node-{node}", node)
    founded(tmp_path / "local", 1, "other")
    (tmp_path / "data" / "node-4").symlink_to(tmp_path / "local")
    assert set(resumed(monkeypatch, tmp_path / "data").node_locations) == set(FOUNDERS)


def test_folders_that_were_swapped_are_told_apart(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for folder, node in ((1, 2), (2, 1), (3, 3)):
        founded(tmp_path / f"node-{folder}", node)
    homes = resumed(monkeypatch, tmp_path)
    assert set(homes.node_locations) == set(FOUNDERS)
    assert misnamed(homes) == {1: str(tmp_path / "node-2"), 2: str(tmp_path / "node-1")}


def test_a_copy_beside_its_original_is_refused_unless_its_name_says_so(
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


def test_a_copy_of_the_disk_of_a_removed_node_does_not_bring_it_back(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for node in FOUNDERS:
        founded(tmp_path / f"node-{node}", node)
    shutil.copytree(tmp_path / "node-3", tmp_path / "node-9")
    record_node_removed(tmp_path / "node-3")
    assert set(resumed(monkeypatch, tmp_path).node_locations) == {1, 2}


def test_the_directory_of_another_group_says_whose_it_is_and_how_to_copy_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    founded(tmp_path / "node-1", 1, "kv")
    with pytest.raises(WrongDirectory, match=r"node 1 of the group 'kv', not to 'test'.*backup\(.*restore\("):
        resumed(monkeypatch, tmp_path, group="test")


def test_a_number_in_the_name_of_a_folder_is_not_given_to_a_new_node(tmp_path: Path) -> None:
    founded(tmp_path / "node-5", 4)
    assert DiskSurvey({at("m1"): examine(str(tmp_path))}).used_node_ids() == {4, 5}


def test_a_folder_that_cannot_be_read_is_not_taken_for_an_empty_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray may run as a user who cannot read the disks. (Root can read all of them, and may run this test.)"""
    founded(tmp_path / "node-1", 1)

    def refuse(path: Any) -> Any:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr("rayraft.storage.identity.os.listdir", refuse)
    with pytest.raises(PermissionError):
        read_directories(str(tmp_path), insist=True)
    assert read_directories(str(tmp_path)) == []


def test_a_place_that_passes_or_is_open_is_said_in_one_line_each(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = tmp_path / "session_2026-01-02_03-04-05_678901_23"
    data.mkdir()
    data.chmod(0o757)
    for _ in range(2):
        resumed(monkeypatch, data)
    passing, writable = caplog.messages
    assert passing == (
        f"'g' stores its data in {data}, which is not permanent (on m1): "
        "it is in the temporary directory of a Ray session. Choose "
        "another data_dir for data that you want to keep"
    )
    assert writable.endswith(f"`chmod -R go-w {data}`")


# --- founding ---------------------------------------------------------------------------------------------------------


def test_no_group_is_founded_in_the_folder_of_a_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The next version of the job would begin with an empty store."""
    data = tmp_path / "runtime_resources" / "working_dir_files" / "_ray_pkg_1" / "data"
    with pytest.raises(BadConfiguration, match=r"working_dir of a Ray job.*absolute path.* such as data_dir="):
        resumed(monkeypatch, data)
    for node in FOUNDERS:  # by a version of rayraft that allowed it
        founded(data / f"node-{node}", node)
    assert set(resumed(monkeypatch, data).node_locations) == set(FOUNDERS)


def test_an_interrupted_founding_of_another_size_says_how_to_go_on(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    create_identity(tmp_path / "node-1", group="g", cluster_id="c", node_id=1, voters=FOUNDERS)
    assert set(resumed(monkeypatch, tmp_path).node_locations) == set(FOUNDERS)
    with pytest.raises(BadConfiguration, match=r"interrupted: start it with nodes=3, or delete"):
        resumed(monkeypatch, tmp_path, nodes=5)


def test_a_disk_that_another_ray_cluster_uses_names_that_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """RocksDB's error about a lock file would not help the user."""
    monkeypatch.setattr(plan, "DISK_RELEASE_TIMEOUT_SECONDS", 0.0)
    disks = [found(node, f"m{node}") for node in FOUNDERS]
    held = msgspec.structs.replace(disks[0], holder=DirectoryUser("10.0.0.9:6379", "another"))
    ours = msgspec.structs.replace(disks[0], holder=DirectoryUser("10.0.0.1:6379", "session"))
    assert set(homes_of(monkeypatch, m1=[ours], m2=[disks[1]], m3=[disks[2]]).node_locations) == set(FOUNDERS)
    with pytest.raises(DirectoryInUse, match=r'ray\.init\(address="10\.0\.0\.9:6379"\) and rayraft\.connect'):
        homes_of(monkeypatch, m1=[held], m2=[disks[1]], m3=[disks[2]])


# --- asking a machine: Ray is a test's list of workers ----------------------------------------------------------------


class Workers:
    """The workers of one machine with their answers: None hangs, and an exception fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *answers: Any) -> None:
        self.answers = list(answers)
        self.tasks: list[Any] = []
        self.cancelled: list[int] = []
        self.up = True
        monkeypatch.setattr(survey_module, "ray", self)
        monkeypatch.setattr(survey_module, "submit_on_machine", self._start)
        monkeypatch.setattr(survey_module, "is_ray_client", lambda: True)

    def _start(self, *_: object) -> int:
        self.tasks.append(self.answers.pop(0) if self.answers else None)
        return len(self.tasks) - 1

    def nodes(self) -> list[dict[str, Any]]:
        return [{"NodeID": "id", "Alive": self.up}]

    def wait(self, tasks: list[int], timeout: float) -> tuple[list[int], list[int]]:
        ready = [task for task in tasks if self.tasks[task] is not None]
        return ready, [task for task in tasks if task not in ready]

    def get(self, task: int) -> Any:
        if isinstance(self.tasks[task], Exception):
            raise self.tasks[task]
        return self.tasks[task]

    def cancel(self, task: int, force: bool) -> None:
        self.cancelled.append(task)


M1 = Machine(at("m1"), "ip", "m1", {}, ("id",))
NOTHING = Answer([], Ground())


def test_a_machine_one_of_whose_workers_hangs_is_asked_by_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a worker that hangs at its start would cost the group the nodes of this machine."""
    monkeypatch.setattr(survey_module, "SCAN_RETRY_SECONDS", 0.0)
    workers = Workers(monkeypatch, None, None, NOTHING)
    assert survey("/data", [M1], 60.0).results_by_machine == {at("m1"): NOTHING}
    assert workers.cancelled == [0, 1]


def test_a_machine_whose_worker_fails_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey_module, "MACHINE_LIVENESS_CHECK_SECONDS", 0.0)
    Workers(monkeypatch, WorkerCrashedError(), NOTHING)
    assert survey("/data", [M1], 60.0).results_by_machine == {at("m1"): NOTHING}


def test_a_machine_that_does_not_answer_is_named_unless_it_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey_module, "MACHINE_LIVENESS_CHECK_SECONDS", 0.0)
    workers = Workers(monkeypatch)
    with pytest.raises(NoQuorum, match=r"machine m1 is up but did not report the contents of /data within 0 s"):
        survey("/data", [M1], 0.0)
    assert survey("/data", [M1], 0.0, strict=False).results_by_machine == {}
    workers.up = False
    assert survey("/data", [M1], 60.0).results_by_machine == {}
