"""`rayraft status` says one thing about each node, also where its sources do not agree."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from ray.exceptions import ActorUnavailableError

from rayraft.errors import CommandFailed, DiskFull, StateDiverged
from rayraft.raft.types import Configuration
from rayraft.ray.admin.group_status import GroupStatus
from rayraft.ray.admin.machine_status import GroupOnMachines, MachineStatus, ObjectStatus
from rayraft.ray.control.policy import Rules, Supervision
from rayraft.ray.machines.placement import ZONE_LABEL, Machine, Place
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.replica.faults.divergence import Divergence
from rayraft.replica.status import Stuck
from tests.cli.support import FakeCluster, invoke, ledger, no_ray, replica, report

__all__ = ["ledger", "no_ray"]  # fixtures
Reports = dict[int, NodeReport | Exception]


@pytest.fixture
def shown(ledger: None, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """The lines below the tables for what the nodes and the supervisor say; the whole output comes first."""

    def show(reports: Reports, *notes: str, about: tuple[int, ...] = ()) -> list[str]:
        monkeypatch.setattr(FakeCluster, "status", lambda self: reports)
        watch = Supervision(Rules(), 7, notes, (), None, about)
        monkeypatch.setattr(FakeCluster, "supervision", lambda self: watch)
        output = invoke("status", "ledger").output
        return [output, *(line for line in output.splitlines() if line.startswith(("node ", "nodes ", "supervisor")))]

    return show


def healthy() -> Reports:
    leader, follower = replica("leader", 9, 9), replica("follower", 9, 9)
    return {n: report(n, NodeState.RUNNING, None, leader if n == 1 else follower) for n in (1, 2, 3)}


def test_status_warns_if_one_zone_holds_a_majority_of_voters(
    shown: Callable[..., list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = {node: replace(found, home=Place("", f"ip-{node}")) for node, found in healthy().items()}
    voters = Configuration(voters=(1, 2, 3))
    reports = {
        node: replace(each, replica=replace(each.replica, configuration=voters)) for node, each in reports.items()
    }
    for zones, is_named in (("aab", True), ("abc", False)):
        machines = [
            Machine(Place("", f"ip-{node}"), f"ip-{node}", "", {ZONE_LABEL: zone}, ())
            for node, zone in enumerate(zones, 1)
        ]
        monkeypatch.setattr("rayraft.cli.ray_status.alive_machines", lambda _, machines=machines: machines)
        assert ("warning: zone a holds 2 of the 3 voters of ledger" in shown(reports)[0]) is is_named


def test_status_of_a_healthy_group_prints_no_notes(shown: Callable[..., list[str]]) -> None:
    assert shown(healthy())[1:] == []


def test_status_of_a_healthy_group_is_one_line_and_one_table(shown: Callable[..., list[str]]) -> None:
    headline, *table = filter(str.strip, shown(healthy())[0].splitlines())
    assert headline == "ledger is healthy: 3 nodes running, and node 1 is the leader"
    [rule] = [at for at, line in enumerate(table) if "─" in line]
    assert [line.split()[0] for line in table[rule + 1 :]] == ["1", "2", "3"]
    verbose = invoke("status", "ledger", "--verbose").output
    assert verbose.startswith(headline)
    assert all(text in verbose for text in ("commit", "data/node-2", "may I switch off"))


def test_status_shows_everything_unless_the_group_is_healthy(shown: Callable[..., list[str]]) -> None:
    leaderless = healthy() | {1: report(1, NodeState.RUNNING, None, replica("candidate", 9, 9))}
    for reports in (leaderless, healthy() | {3: TimeoutError("no answer")}):
        output = shown(reports)[0]
        assert "healthy" not in output
        assert all(text in output for text in ("commit", "data/node-2", "may I switch off"))


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(("running", "is_healthy"), [(1, False), (2, False), (3, True)])
def test_a_sharded_object_is_healthy_only_with_all_its_shards(
    monkeypatch: pytest.MonkeyPatch, running: int, is_healthy: bool
) -> None:
    groups = {f"ledger#{number}": GroupStatus(healthy()) for number in range(running)}
    located = {part: GroupOnMachines(group, {}, None) for part, group in groups.items()}
    machines = MachineStatus("ledger", located, lambda label: None)
    found = ObjectStatus("ledger", groups, 3, Supervision(Rules(), 7, (), (), None), [], machines)
    monkeypatch.setattr("rayraft.cli.ray_status.fetch_status", lambda name, address: found)
    lines = invoke("status", "ledger").output.strip().splitlines()
    assert (lines[0] == "ledger is healthy: 9 nodes running, and every shard has a leader") is is_healthy
    assert ("healthy" in lines[0]) is is_healthy
    assert lines[-1].split()[0] == "ledger#2" or not is_healthy


def test_status_hides_an_outdated_supervisor_note_about_a_recovered_node(shown: Callable[..., list[str]]) -> None:
    notes = ("node 2 does not answer, and is replaced in 290 s", "a change of the members is under way")
    assert shown(healthy(), *notes, about=(2,))[1:] == ["supervisor: a change of the members is under way"]


def test_status_explains_that_a_killed_node_will_be_restarted(shown: Callable[..., list[str]]) -> None:
    killed = ActorUnavailableError("RpcError: UNAVAILABLE, and much more", None)
    note = "node 2 does not answer, and is replaced in 290 s"
    output, *lines = shown({**healthy(), 2: killed}, note, about=(2,))
    assert "no answer" in output
    assert lines == [
        "node 2: its process has exited; Ray restarts it once its machine is up, or it moves with its disk",
        f"supervisor: {note}",
    ]


def test_status_shows_a_node_with_a_full_disk_as_failed(shown: Callable[..., list[str]]) -> None:
    full = report(3, NodeState.FAILED, DiskFull("the disk of /data is full: make room there"), None)
    output, *lines = shown({**healthy(), 3: full}, "node 3 cannot serve, and is replaced in 290 s", about=(3,))
    assert "failed" in output
    assert lines[0] == "node 3: the disk of /data is full: make room there"


def test_status_reports_a_command_that_crashes_all_nodes_only_once(shown: Callable[..., list[str]]) -> None:
    stuck = Stuck(7, (0, 0), "shrink('broken.png')", 3)
    found: Reports = {
        node: report(
            node, NodeState.RUNNING, CommandFailed(str(stuck)), replace(replica("follower", 9, 6), stuck=stuck)
        )
        for node in (1, 2, 3)
    }
    output, *lines = shown(found)
    assert "stuck" in output
    assert "running" not in output
    assert len(lines) == 1
    assert lines[0].startswith("nodes 1, 2, 3: shrink('broken.png') (entry 7) crashed this node's process")


def test_status_reports_a_diverged_node_in_one_line(shown: Callable[..., list[str]]) -> None:
    known = Divergence(7, (2,), True)
    named = replace(known, culprit="roll() is not deterministic")
    found = healthy()
    for node in (1, 3):
        found[node] = report(node, NodeState.RUNNING, None, replace(replica("follower", 9, 9), divergence=known))
    wrong = replace(replica("follower", 9, 9), divergence=named, diverged=True)
    found[2] = report(2, NodeState.DIVERGED, StateDiverged(f"{named}; it does not serve"), wrong)
    output, *lines = shown(found)
    assert "diverged" in output
    assert len(lines) == 1
    assert "node 2: the state of node 2 differs" in lines[0]
    assert "roll() is not deterministic" in lines[0]
    assert "being rebuilt" in lines[0]
    found[2] = report(2, NodeState.RUNNING, None, replace(wrong, diverged=False))
    for node in (1, 3):
        over = replace(known, over=True)
        found[node] = report(node, NodeState.RUNNING, None, replace(replica("follower", 9, 9), divergence=over))
    [_, line] = shown(found)
    assert "differed" in line
    assert line.endswith("All replicas match again")
