"""A node should join but its disk never works. No other disk is touched. Without Ray."""

import threading
from pathlib import Path

import cloudpickle
import pytest

from rayraft.raft.ready import RaftConfig
from rayraft.ray.machines.placement import Place
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeReport, NodeSpec, NodeState
from rayraft.replica import ReplicaConfig
from rayraft.storage.guards.identity import create_identity, read_identity
from tests.ray.support import Ledger


@pytest.fixture
def node(tmp_path: Path) -> NodeService:
    return new_node(tmp_path)


def new_node(directory: Path) -> NodeService:
    config = ReplicaConfig(RaftConfig(4))
    return NodeService(NodeSpec("g", 4, str(directory), cloudpickle.dumps((Ledger, (), {})), config, niceness=None))


def is_marked(directory: Path) -> bool:
    identity = read_identity(directory)
    return identity is not None and identity.removed


def test_cancelled_join_marks_a_partially_initialized_disk_as_removed(node: NodeService, tmp_path: Path) -> None:
    node.format("c", ())
    node.retire("c")
    assert is_marked(tmp_path)
    assert node.report().state is NodeState.REMOVED


def test_join_arriving_after_its_cancellation_writes_nothing(node: NodeService, tmp_path: Path) -> None:
    node.retire("c")
    assert node.join("c").state is NodeState.FAILED
    assert read_identity(tmp_path) is None


def test_join_cancelled_in_progress_marks_the_disk_as_removed(
    node: NodeService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    formatting, go_on = threading.Event(), threading.Event()
    real = node.format

    def slow(cluster_id: str, voters: tuple[int, ...]) -> NodeReport:
        formatting.set()
        assert go_on.wait(30)
        return real(cluster_id, voters)

    monkeypatch.setattr(node._bootstrap, "format", slow)
    monkeypatch.setattr(node._bootstrap, "seal", node.report)
    join = threading.Thread(target=node.join, args=("c",))
    join.start()
    assert formatting.wait(30)
    retire = threading.Thread(target=node.retire, args=("c",))
    retire.start()
    go_on.set()
    join.join(30)
    retire.join(30)
    assert is_marked(tmp_path)


@pytest.mark.parametrize(("number", "cluster"), [(3, "c"), (4, "older")])
def test_cancelled_join_does_not_retire_the_directory_of_another_node(
    tmp_path: Path, number: int, cluster: str
) -> None:
    create_identity(tmp_path, group="g", cluster_id=cluster, node_id=number, voters=(1, 2, 3))
    other = new_node(tmp_path)
    assert other.join("c").state is NodeState.FAILED
    other.retire("c")
    assert not is_marked(tmp_path)


def test_invariants_hold_from_a_blank_disk_to_removal(node: NodeService) -> None:
    def state() -> NodeState:
        node.lifecycle.check_invariants()
        return node.report().state

    assert state() is NodeState.BLANK
    node.format("c", ())
    assert state() is NodeState.FORMATTED
    node.seal()
    assert state() is NodeState.RUNNING
    node.retire()
    assert state() is NodeState.REMOVED


def test_node_records_a_move_once_and_the_events_that_it_is_given(node: NodeService) -> None:
    node.join("c")
    for machine in ("m1", "m2", "m2"):
        node.note_places({1: Place("", machine)})
    node.record_events([(5.0, "machine m1 is back in service")])
    [moved, given] = [event for event in node.events() if event[2]]
    node.stop()
    assert moved[1] == "node 1 moved from machine m1 to machine m2"
    assert given == (5.0, "machine m1 is back in service", True)
