"""The constructor runs once, on one node."""

import os
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
import ray

import rayraft
from rayraft.archive.inspection import describe_archive
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import LATEST_RULES
from rayraft.raft.types import Configuration, Entry, EntryKind
from rayraft.ray.admin.archive import open_chain
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.ray.startup.initial_class import make_blank_machine
from rayraft.ray.startup.launch import construct_once, should_construct_once
from rayraft.storage import initial_state
from rayraft.testing import Sandbox
from tests.support import until
from tests.testing.test_constructors import Configured

VOTERS = (1, 2, 3)


class Weights:
    """It consumes its checkpoint, so a second construction fails."""

    def __init__(self, checkpoint: str) -> None:
        os.unlink(checkpoint)
        self.values = os.urandom(5000)
        self.rows = rayraft.DiskDict({"first": os.urandom(8)})

    def __getstate__(self) -> dict[str, Any]:
        return {"values": self.values, "rows": self.rows}

    @rayraft.command
    def change(self) -> None: ...

    @rayraft.query
    def read(self) -> bytes:
        return self.values + self.rows["first"]


class Nodes(dict[int, NodeService]):
    def __init__(self, root: Path) -> None:
        self.root, self.checkpoint = root, root / "checkpoint"
        self.founding = cloudpickle.dumps((Weights, (str(self.checkpoint),), {}))
        self.checkpoint.touch()

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            if node in self:
                self[node].stop()
            directory, config = str(self.root / f"node-{node}"), rayraft.Settings().replica_config(node)
            self[node] = NodeService(NodeSpec("g", node, directory, self.founding, config, niceness=None, links=False))

    def call(self, nodes: Iterable[int], operation: str, *arguments: Any) -> dict[int, Any]:
        answers = {node: getattr(self[node], operation)(*arguments) for node in nodes}
        assert [each.error for each in answers.values() if getattr(each, "error", None)] == []
        return answers

    def digests(self, *nodes: int) -> set[bytes]:
        return {digest for _, digest in self.call(nodes, "digest").values()}


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(initial_state, "CHUNK_BYTES", 2000)
    monkeypatch.setattr("rayraft.ray.process.runtime.RayRuntime.find", lambda *_: None)
    monkeypatch.setattr("rayraft.ray.process.runtime.RayRuntime.greet", lambda *_: None)
    made = Nodes(tmp_path)
    made.restart(*VOTERS)
    yield made
    made.call(made, "stop")


@pytest.mark.long
def test_no_other_replica_witness_restart_or_new_node_constructs(nodes: Nodes) -> None:
    construct_once(nodes.call, "c", Configuration(voters=VOTERS, witnesses=(3,)), LATEST_RULES)
    nodes.call(VOTERS, "seal")
    (digest,) = nodes.digests(1, 2)
    nodes.restart(*VOTERS, 4)
    nodes.call([4], "join", "c")
    assert {report.state for report in nodes.call(nodes, "report").values()} == {NodeState.RUNNING}
    assert nodes.digests(1, 2) == {digest}


@pytest.mark.long
def test_interrupted_bootstrap_does_not_mix_the_states_of_two_attempts(nodes: Nodes) -> None:
    construct_once(nodes.call, "c", Configuration(voters=VOTERS), LATEST_RULES)
    nodes.restart(*VOTERS)
    nodes.checkpoint.touch()
    assert should_construct_once(nodes.call, Weights, nodes.call(VOTERS, "report"))
    construct_once(nodes.call, "c", Configuration(voters=VOTERS), LATEST_RULES)
    nodes.call([1], "seal")
    nodes.restart(*VOTERS)
    nodes.call(VOTERS, "seal")
    assert len(nodes.digests(*VOTERS)) == 1


@pytest.mark.long
def test_initial_state_has_the_rules_that_all_nodes_support(nodes: Nodes) -> None:
    construct_once(nodes.call, "c", Configuration(voters=VOTERS), LATEST_RULES)
    nodes.call(VOTERS, "seal")
    assert nodes[2].lifecycle.running_loop().run(lambda replica: replica.machine.sessions.rules) == LATEST_RULES


def test_start_resolves_references_and_refuses_changed_arguments(start_group: Any, tmp_path: Path) -> None:
    start = partial(start_group, Configured, "arguments", nodes=1, supervise=False)
    assert start(args=(ray.put(["a"]),)).note("b") == 2
    with pytest.raises(rayraft.BadConfiguration, match=r"\(changed: notes\)"):
        start(args=(["z"],), archive=tmp_path / "archive")
    assert not (tmp_path / "archive").exists()
    running = start(kwargs={"notes": ray.put(["a"])})
    running.cluster.backup(tmp_path / "backup")
    running.cluster.shutdown()
    with pytest.raises(rayraft.BadConfiguration, match=r"\(changed: rate\).*allow_changed_args=True"):
        start(args=(["a"],), kwargs={"rate": 1})
    assert "arguments" not in list_groups()
    assert start(args=(["a"],), kwargs={"rate": 1}, allow_changed_args=True).all() == ["a", "b"]
    with pytest.raises(rayraft.BadConfiguration, match=r"\(changed: notes\).*without args"):
        rayraft.restore(tmp_path / "backup", Configured, args=(["z"],), name="copy", data_dir=tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


@pytest.mark.long
def test_new_object_does_not_replace_an_interrupted_restore(nodes: Nodes) -> None:
    nodes.call([2], "format", "c", VOTERS, (), True)
    assert nodes.checkpoint.exists()
    assert not should_construct_once(nodes.call, Weights, nodes.call(VOTERS, "report"))


@pytest.mark.long
def test_earlier_group_stops_constructing_at_its_first_snapshot(nodes: Nodes) -> None:
    nodes[1].format("c", (1,))
    nodes[1].seal()
    nodes[1].campaign()
    until(nodes[1].take_snapshot)
    until(lambda: nodes.call([1], "report")[1].replica.first_index > 1)  # so a new node gets the snapshot
    before = nodes.digests(1)
    nodes.restart(1)
    assert nodes.digests(1) == before


@pytest.mark.long
def test_node_that_joins_an_earlier_group_without_a_snapshot_constructs_at_the_first_entry(nodes: Nodes) -> None:
    machine = make_blank_machine(nodes.founding)
    ReplicatedMachine(machine).apply(Entry(1, 1, EntryKind.NOOP))
    assert len(machine.live_object().values) == 5000


@pytest.mark.long
def test_sandbox_constructs_once(tmp_path: Path) -> None:
    (checkpoint := tmp_path / "checkpoint").touch()
    with Sandbox() as sandbox:
        sandbox.start(Weights, args=(str(checkpoint),)).change()


def test_new_node_and_archive_get_the_constructed_state(start_group: Any, tmp_path: Path) -> None:
    (checkpoint := tmp_path / "checkpoint").touch()
    group = start_group(Weights, "once", nodes=1, args=(str(checkpoint),), archive=(archive := tmp_path / "archive"))
    values = group.read()
    assert group.cluster.archive_status().gaps == ()
    earliest = describe_archive(open_chain(str(archive)), 0.0).restorable_from
    group.cluster.backup(tmp_path / "backup")
    group.cluster.transfer_leadership(group.cluster.add_node())
    group.options(durability="archive").change()  # the new node writes the archive now
    assert len(group.cluster.wait_until_equal()) == 2
    for name, at in ("backup", None), ("archive", earliest):
        start_group.names.append(name)
        copy = rayraft.restore(
            tmp_path / name, at=at, name=name, nodes=1, data_dir=tmp_path / f"{name}-copy", supervise=False
        )
        assert copy.read() == values


@rayraft.by_key("rows")
class Seeded:
    def __init__(self) -> None:
        self.rows = {f"key-{number}": os.urandom(8) for number in range(20)}

    @rayraft.command(key="key")
    def get(self, key: str) -> bytes:
        return self.rows[key]

    @rayraft.query(merge=sum)
    def count(self) -> int:
        return len(self.rows)


@pytest.mark.cluster
def test_each_initial_row_is_in_one_shard(start_group: Any) -> None:
    group = start_group(Seeded, "seeded", nodes=1, shards=2)
    assert group.count() == 20
    rows = {key: group.get(key) for key in Seeded().rows}
    group.cluster.shutdown()
    group = start_group(Seeded, "seeded", nodes=1, shards=2)
    group.cluster.reshard(1)
    assert {key: group.get(key) for key in rows} == rows
    group.cluster.shutdown()
