"""The supervisor records each change of a machine once, on every node, and counts the nodes that it affects."""

import math
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.raft.types import Configuration
from rayraft.ray.admin.events import PlacementHistory, merge_events
from rayraft.ray.control import machine_monitor
from rayraft.ray.control.machine_monitor import RECHECK_SECONDS, MachineMonitor, Roster
from rayraft.ray.machines.placement import MACHINE_LABEL, Machine, Place, Placement
from rayraft.ray.machines.view import Condition, MachineState, MachineView
from rayraft.ray.process.metrics import DRAINING_METRIC, LOST_METRIC
from rayraft.storage.event_log import EventLog, read_events

DRAINING = "machine m3 began draining, with no deadline"
LOST = "machine m3 was lost: it is no longer in the Ray cluster"
BACK = "machine m3 is back in service"


class World:
    """A group whose node N is on machine mN, with real event logs and without Ray."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members = [1, 2, 3]
        self.deadlines: dict[int, float | None] = dict.fromkeys(range(1, 7))  # of the live machines
        self.calls = 0
        self.now = 0.0
        self.gauges: dict[str, int] = {}
        self.restart_supervisor()

    def restart_supervisor(self) -> None:
        def gauge(name: str, *_: Any) -> Any:
            return SimpleNamespace(set=lambda value, tags: self.gauges.update({name: value}))

        def ray_nodes() -> frozenset[str]:
            return frozenset(str(number) for number, deadline in self.deadlines.items() if deadline is None)

        self.monitor = MachineMonitor("g", ray_nodes, gauge)

    def machines(self, label: str) -> list[Machine]:
        return [
            Machine(Place(label, f"m{number}"), "", "", {label: f"m{number}"}, (str(number),), deadline)
            for number, deadline in self.deadlines.items()
        ]

    def call(self, node: int, operation: str, *arguments: Any) -> Any:
        self.calls += 1
        directory = self.directory / str(node)
        directory.mkdir(exist_ok=True)
        if operation == "record_events":
            for at, what in arguments[0]:
                EventLog(directory).record(what, at=at, of_group=True)
        return read_events(directory)

    def run_pass(self) -> None:
        homes = {node: Place(MACHINE_LABEL, f"m{node}") for node in self.members}
        report: Any = SimpleNamespace(pid=1, replica=True)
        reports = {node: report for node in self.members if node in self.deadlines}
        actors = {node: node for node in self.members}
        self.monitor.follow(Roster(actors, Configuration(voters=tuple(self.members)), Placement(), homes, reports))
        self.wait()

    def wait(self) -> None:
        for _ in range(3):
            self.now += RECHECK_SECONDS
            self.monitor.check(self.now)

    def log_of(self, node: int) -> list[str]:
        return [event.what for event in read_events(self.directory / str(node))]

    def counts(self) -> tuple[int, int]:
        return self.gauges[DRAINING_METRIC], self.gauges[LOST_METRIC]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    world = World(tmp_path)
    monkeypatch.setattr(machine_monitor, "alive_machines", world.machines)
    monkeypatch.setattr(machine_monitor, "call_node", world.call)
    monkeypatch.setattr(machine_monitor, "gather", lambda results, timeout_s: results)
    world.run_pass()
    return world


def test_drain_and_loss_are_seen_between_passes_and_the_metrics_return_to_zero(world: World) -> None:
    assert world.counts() == (0, 0)
    world.deadlines[3] = math.inf
    world.wait()
    assert world.counts() == (1, 0)
    del world.deadlines[3]
    world.wait()
    assert world.counts() == (0, 1)
    world.deadlines[3] = None
    world.wait()
    assert world.counts() == (0, 0)
    assert [world.log_of(node) for node in (1, 2, 3)] == [[DRAINING, LOST, BACK]] * 3


def test_new_supervisor_recalls_a_drain_until_the_machine_is_back(world: World) -> None:
    def recalled() -> frozenset[str]:
        world.restart_supervisor()
        world.run_pass()
        return world.monitor.drained_machines()

    world.deadlines[3] = time.time() + 120
    world.wait()
    del world.deadlines[3]
    assert recalled() == {"m3"}
    assert world.log_of(1)[-1] == LOST
    assert recalled() == {"m3"}
    world.deadlines[3] = None
    world.run_pass()
    del world.deadlines[3]
    assert recalled() == set()


def test_machine_that_leaves_after_its_nodes_is_not_reported_as_lost(world: World) -> None:
    """The supervisor is still busy with the replacement, so its roster lists the node."""
    removed = "node 3 on machine m3 was removed from the group"
    world.deadlines[3] = math.inf
    world.wait()
    del world.deadlines[3]
    world.monitor.check(world.now)
    world.call(1, "record_events", [(time.time(), removed)])
    world.wait()
    assert world.log_of(2) == [DRAINING, removed]


def test_new_supervisor_does_not_report_a_machine_that_has_just_left_after_its_nodes(world: World) -> None:
    removed, roster = "node 3 on machine m3 was removed from the group", world.monitor._roster
    del world.deadlines[3]
    world.restart_supervisor()
    world.monitor.follow(roster)
    world.monitor.check(world.now)
    world.call(1, "record_events", [(time.time(), removed)])
    world.wait()
    assert world.log_of(2) == [removed]


def test_new_supervisor_repeats_nothing_and_reports_what_happened_without_one(world: World) -> None:
    del world.deadlines[3]
    world.run_pass()
    world.restart_supervisor()
    world.run_pass()
    assert world.log_of(1) == [LOST]
    world.restart_supervisor()
    world.deadlines[3] = None
    world.run_pass()
    assert world.log_of(1) == [LOST, BACK]


def test_events_outlive_all_nodes_and_supervisors_that_saw_them(world: World) -> None:
    for old in (1, 2, 3):
        world.deadlines[old] = math.inf
        world.run_pass()
        world.members = [*world.members[1:], old + 3]
        del world.deadlines[old]
        world.restart_supervisor()
        world.run_pass()
        assert world.counts() == (0, 0)
    found = merge_events({node: read_events(world.directory / str(node)) for node in (4, 5, 6)})
    expected = [(f"machine m{old} began draining, with no deadline", [4, 5, 6]) for old in (1, 2, 3)]
    assert [(event.what, event.nodes) for event in found] == expected


def test_loss_of_the_only_machine_is_recorded_when_it_returns(world: World) -> None:
    world.members = [3]
    del world.deadlines[3]
    world.run_pass()
    world.deadlines[3] = None
    world.run_pass()
    assert world.log_of(3) == [LOST, BACK]


def test_passes_that_find_no_change_call_no_node(world: World) -> None:
    world.deadlines[3] = math.inf
    world.run_pass()
    world.calls = 0
    world.run_pass()
    assert world.calls == 0


def test_metrics_of_a_group_that_has_shut_down_are_zero(world: World) -> None:
    del world.deadlines[3]
    world.run_pass()
    world.monitor.follow(None)
    world.wait()
    assert world.counts() == (0, 0)


def test_news_follows_an_event_from_a_supervisor_whose_clock_was_ahead() -> None:
    view = MachineView((MachineState("m3", Condition.UP, nodes=(3,)),))
    [(at, what)] = PlacementHistory().update({1: [(200.0, LOST, True)]}, view, 100.0)[1]
    assert (at > 200.0, what) == (True, BACK)
