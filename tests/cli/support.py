"""Run commands against a fake cluster."""

import contextlib
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft import cli
from rayraft.errors import DamagedLog, NoSuchGroup
from rayraft.raft.types import Configuration
from rayraft.ray.control.policy import Rules, Supervision
from rayraft.ray.machines.placement import Machine, Place
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica import Counters, ReplicaStatus

MACHINES = [Machine(Place("", f"machine-{node}"), f"machine-{node}", "somewhere", {}, ()) for node in (1, 2, 3, 4)]


def invoke(*arguments: str) -> Any:
    return CliRunner().invoke(cli.app, arguments, env={"COLUMNS": "200", "NO_COLOR": "1", "TERM": "dumb"})


@pytest.fixture
def no_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make commands believe that they are connected."""
    monkeypatch.setattr("ray.nodes", list)

    @contextlib.contextmanager
    def session(address: str | None = None, **options: object) -> Iterator[None]:
        yield

    for module in (cli.ray_status, cli.operations, cli.members):
        monkeypatch.setattr(module, "ray_session", session)


def replica(role: str, commit: int, applied: int) -> ReplicaStatus:
    return ReplicaStatus(
        role=role,
        term=7,
        leader=1,
        serves=role == "leader",
        first_index=1,
        last_index=commit,
        commit=commit,
        applied=applied,
        snapshot=0,
        match={},
        sessions=1,
        counters=Counters(),
        configuration=Configuration(voters=(1, 2), learners=(3,)),
        configuration_committed=True,
        removed=False,
    )


def report(node: int, state: NodeState, error: rayraft.RayraftError | None, status: ReplicaStatus | None) -> NodeReport:
    return NodeReport(
        node_id=node,
        state=state,
        error=error,
        identity=None,
        pid=100 + node,
        directory=f"data/node-{node}",
        methods={},
        host="somewhere",
        rss_bytes=64 << 20,
        disk_bytes=1 << 20,
        replica=status,
        home=Place("", f"machine-{node}"),
        places={4: Place("", "machine-4")},
        niceness=-5,
    )


class FakeCluster:
    nodes = (1, 2, 3, 4)
    failed: Mapping[int, str] = MappingProxyType({})

    def __init__(self, name: str) -> None:
        if name != "ledger":
            raise NoSuchGroup(f"no group {name!r} is running in this Ray cluster\n(running: ledger)")
        self.name, self._display_name, self._shard_count = name, name, 1

    def status(self) -> dict[int, NodeReport | Exception]:
        damaged = DamagedLog("entry 5 fails its checksum", directory="data/node-3", index=5)
        return {
            1: report(1, NodeState.RUNNING, None, replica("leader", 90, 90)),
            2: report(2, NodeState.RUNNING, None, replica("follower", 80, 75)),
            3: report(3, NodeState.FAILED, damaged, None),
            4: TimeoutError("no answer within 5.0 s"),
        }

    def supervision(self) -> Supervision:
        return Supervision(Rules(), 7, ("node 3 is damaged, and is replaced in 9 s",), (), None)

    def take_snapshot(self) -> Mapping[int, str]:
        return self.failed


@pytest.fixture
def ledger(no_ray: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli.operations, "shut_down_object", lambda name, timeout_s: FakeCluster(name))
    monkeypatch.setattr(cli.ray_status, "list_groups", lambda: {"ledger": [1, 2, 3]})
    monkeypatch.setattr(cli.ray_status, "find_cluster", FakeCluster)
    monkeypatch.setattr(cli.ray_status, "machines_labelled", lambda label: MACHINES)
    monkeypatch.setattr("rayraft.ray.admin.locations.find_record", lambda group: None)
    monkeypatch.setattr(cli.ray_status, "groups_of", lambda name: [name])
    monkeypatch.setattr(cli.operations, "find_groups", lambda name: [FakeCluster(name)])
    monkeypatch.setattr(cli.operations, "find_object", FakeCluster)
