"""A cold start does not wait for the machines of nodes that were replaced long ago. Without Ray."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import Configuration
from rayraft.ray.admin import actors
from rayraft.ray.machines.disk_survey import DiskSurvey, examine_machine, read_locations
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.spec import NodeSpec
from rayraft.ray.startup import launch, plan
from rayraft.replica import ReplicaConfig
from rayraft.storage.guards.identity import seal


def homes(*nodes: int) -> dict[int, Place]:
    return {node: Place("", f"m{node}") for node in nodes}


def new_disk(directory: Path, node: int, initial_voters: tuple[int, ...] = ()) -> NodeDisk:
    disk = NodeDisk(NodeSpec("g", node, str(directory), b"", ReplicaConfig(RaftConfig(node))))
    disk.format("c", initial_voters, (), awaiting=False)
    return disk


def test_disk_forgets_removed_nodes_but_not_those_that_may_still_join(tmp_path: Path) -> None:
    disk = new_disk(tmp_path, 7)
    disk.record_locations(homes(*range(1, 11)))
    disk.forget_removed_nodes(Configuration(voters=(5, 7, 8), learners=(9,), highest_id=9))
    assert read_locations(tmp_path) == homes(5, 7, 8, 9, 10)


def test_removed_node_that_a_peer_remembers_is_reported_but_not_stored_again(tmp_path: Path) -> None:
    """A supervisor publishes the locations in every pass until all nodes report them."""
    disk = new_disk(tmp_path, 4)
    disk.forget_removed_nodes(Configuration(voters=(4, 5, 6), highest_id=6))
    disk.record_locations(homes(1, 4, 5, 6))
    assert disk.locations == homes(1, 4, 5, 6)
    assert read_locations(tmp_path) == homes(4, 5, 6)


def test_initial_voter_remembers_where_the_other_initial_voters_were(tmp_path: Path) -> None:
    """Without their locations, a cold start would put them on free machines."""
    disk = new_disk(tmp_path, 1, (1, 2, 3))
    disk.record_locations(homes(*range(1, 7)))
    disk.forget_removed_nodes(Configuration(voters=(1, 5, 6), highest_id=6))
    assert read_locations(tmp_path) == homes(1, 2, 3, 5, 6)


def test_shard_whose_machines_have_all_changed_needs_no_more_machines_in_a_new_ray_cluster(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(plan, "find_record", lambda *_: None)
    answers, machines = {}, []
    for node, home in homes(7, 8, 9).items():
        data_dir = tmp_path / str(home)
        disk = new_disk(data_dir / f"node-{node}", node)
        seal(disk.path)
        disk.record_locations(homes(*range(1, 10)))
        disk.forget_removed_nodes(Configuration(voters=(7, 8, 9), highest_id=9))
        answers[home] = examine_machine(str(data_dir), str(home))
        machines.append(Machine(home, str(home), str(home), {}, (str(node),)))
    options = Mock(spec_template=disk.spec, data_dir=str(tmp_path), nodes=3)
    options.name = "g#0"
    assert plan._machine_shortfall(options, DiskSurvey(answers, machines)).desired_count == 0


def test_shard_counts_neither_replaced_initial_voters_nor_a_node_that_failed_to_join(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(plan, "find_record", lambda *_: None)
    places = homes(1, 2, 3, 4, 5) | {6: Place("", "m5")}
    for node in (3, 4, 5, 6):
        disk = new_disk(tmp_path / str(places[node]) / f"node-{node}", node, (1, 2, 3) if node == 3 else ())
        disk.identity = seal(disk.path)
        disk.record_locations(places)
        disk.forget_removed_nodes(Configuration(voters=(3, 4, 5), highest_id=5))
    disk.record_removal()
    answers = {home: examine_machine(str(tmp_path / str(home)), str(home)) for home in homes(3, 4, 5).values()}
    machines = [Machine(home, str(home), str(home), {}, (str(home),)) for home in answers]
    options = Mock(spec_template=disk.spec, nodes=3)
    options.name = "kv#1"
    assert plan._machine_shortfall(options, DiskSurvey(answers, machines)).desired_count == 0


def test_cold_start_does_not_ask_the_host_of_a_removed_node_whose_machine_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Such a host never starts, so each request would take its whole timeout."""
    host, ray = Mock(), Mock()
    monkeypatch.setattr(actors, "ray", ray)
    monkeypatch.setattr(actors, "forget_departures", Mock())
    cluster = Mock(nodes=[1, 2])
    cluster.configuration.return_value = Configuration(voters=(2,), highest_id=2)
    cluster.dismiss.side_effect = {1: actors.HostedNode(host, "kv#0", 1)}.pop
    launch._retire_non_members(cluster, {1: "its machine m1 is down"})
    ray.kill.assert_called_once_with(host, no_restart=True)
    assert host.mock_calls == []
