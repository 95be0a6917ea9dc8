"""`scale` and other membership changes while machines are draining or lost. The actors are scripted, without Ray."""

import itertools
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rayraft.errors import MembershipRefused, NotEnoughMachines
from rayraft.raft.types import Configuration, NodeId
from rayraft.ray.admin import membership, scale_and_restart
from rayraft.ray.admin.deadlines import independent_deadline
from rayraft.ray.admin.membership import NewNode
from rayraft.ray.machines.placement import Machine, Place, Placement, plan
from rayraft.ray.machines.view import MachineView, view_machines
from rayraft.ray.spec import NodeSpec
from tests.ray.admin.test_admin_requests import Actor, ScriptedGroup, group, pattern, scale
from tests.seeded import run_each
from tests.soak import Seeds
from tests.support import HANG_TIMEOUT

__all__ = ["group"]


class PlacedGroup(ScriptedGroup):
    """``layout`` has a letter per voter, for a machine that is up (u), lost (x), or drains by a deadline (a digit)."""

    def __init__(self, layout: str, spares: int = 0) -> None:
        voters = tuple(range(1, len(layout) + 1))
        super().__init__(Configuration(voters=voters, highest_id=len(layout)))
        self.homes = {node: Place("", f"m{node}") for node in voters}
        self.down = {node for node in voters if layout[node - 1] == "x"}
        self.machines = [
            Machine(Place("", f"m{number}"), f"m{number}", "", {}, (), float(letter) if letter.isdigit() else None)
            for number, letter in enumerate(layout + "u" * spares, 1)
            if letter != "x"
        ]

    def leader(self, timeout_s: float = 30.0) -> NodeId:
        return min({*self.now.voters} - self.down)

    def status(self, timeout_s: float = 5.0) -> dict[NodeId, Any]:
        return super().status() | {node: TimeoutError() for node in self.down if node in self.actors}

    def member_homes(self) -> dict[NodeId, Place]:
        return {node: self.homes[node] for node in self.now.members()}

    def view(self) -> MachineView:
        return view_machines(self.machines, Placement(), self.member_homes())

    def wait_for_capacity(self, count: int, on_progress: object) -> None:
        plan(self.name, range(count), self.machines, Placement(), self.member_homes())

    def start_node(self, new: NewNode) -> tuple[NodeSpec, str]:
        node = max(self.now.highest_id, *self.homes) + 1
        self.homes |= plan(self.name, [node], self.machines, Placement(), self.member_homes())
        self.admit(node, Actor(self, node, new.replaces))
        return replace(pattern(), node_id=node, home=self.homes[node]), "c"


Placed = Callable[..., Any]


@pytest.fixture
def placed(group: ScriptedGroup, monkeypatch: pytest.MonkeyPatch) -> Placed:
    monkeypatch.setattr(membership, "machine_view", PlacedGroup.view)
    monkeypatch.setattr(membership, "wait_for_capacity", PlacedGroup.wait_for_capacity)
    monkeypatch.setattr(membership, "_start_node", PlacedGroup.start_node)
    monkeypatch.setattr(membership, "draining_ray_nodes", lambda: {"some": 1.0})
    monkeypatch.setattr(scale_and_restart, "known_locations", lambda *_: {})
    return PlacedGroup


@pytest.mark.parametrize(
    ("layout", "nodes", "voters"),
    [
        ("u55uu", 3, (1, 4, 5)),
        ("5uuuu", 3, (2, 3, 4)),  # the leader
        ("u757u", 3, (1, 2, 5)),  # by deadline
        ("u55ux", 3, (1, 2, 4)),  # a draining voter still works, and a dead one does not
        ("5xu", 1, (3,)),
    ],
)
def test_scale_down_removes_dead_voters_and_then_draining_ones(
    placed: Placed, layout: str, nodes: int, voters: tuple[int, ...]
) -> None:
    assert scale(placed(layout), nodes).voters == voters


@pytest.mark.parametrize(("layout", "problem"), [("uux", "is down"), ("uu5", "is on a draining machine")])
def test_scale_replaces_an_unfit_voter_or_says_that_no_machine_is_free(
    placed: Placed, caplog: pytest.LogCaptureFixture, layout: str, problem: str
) -> None:
    assert scale(placed(layout, spares=1), 3).voters == (1, 2, 4)
    assert not caplog.text
    assert scale(placed(layout), 3).voters == (1, 2, 3)
    assert f"node 3 of 'scripted' {problem}, and no machine is free" in caplog.text


def test_scale_replaces_a_voter_that_still_responds_on_a_lost_machine(placed: Placed) -> None:
    cluster = placed("uux", spares=1)
    cluster.down.clear()
    assert scale(cluster, 3).voters == (1, 2, 4)


def test_scale_down_is_refused_if_the_majority_would_be_on_draining_machines(placed: Placed) -> None:
    cluster = placed("u5555")
    with pytest.raises(MembershipRefused, match=r"voters would be 1, 2, 3, which lose their majority.*: 2, 3\)"):
        scale(cluster, 3)
    assert len(cluster.now.voters) == 5
    assert scale(placed("u5555", spares=2), 3).voters == (1, 6, 7)


def test_scale_up_promotes_no_learner_on_a_draining_machine(placed: Placed) -> None:
    cluster = placed("u5u", spares=1)
    cluster.become(voters=(1,), learners=(2, 3))
    assert scale(cluster, 3).voters == (1, 3, 4)


def test_removal_is_refused_if_the_group_would_no_longer_survive_a_drain(placed: Placed) -> None:
    with pytest.raises(MembershipRefused, match="lose their majority when the draining machines are gone"):
        membership.require_majority_after_drains(placed("uu5"), lambda voters: {*voters} - {2})
    membership.require_majority_after_drains(placed("uu5"), lambda voters: {*voters} - {3})
    membership.require_majority_after_drains(placed("u55"), lambda voters: {*voters} - {3})  # a step toward safety


def test_dead_witness_is_replaced_in_one_change(placed: Placed) -> None:
    """With both witnesses as voters, the two voters that are up would be no majority."""
    cluster = placed("uux", spares=1)
    cluster.become(witnesses=(3,))
    assert membership.replace(cluster, NewNode(replaces=3)) == 4
    assert (cluster.now.voters, cluster.now.witnesses, cluster.ended) == ((1, 2, 4), (4,), [3])
    assert len(cluster.asked) == 1


def test_new_node_is_refused_on_a_draining_machine(placed: Placed, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = placed("uu5")
    monkeypatch.setattr(membership, "alive_machines", lambda label: cluster.machines)
    monkeypatch.setattr(membership, "_member_locations", lambda *_: cluster.homes)
    with pytest.raises(NotEnoughMachines, match="machine 'm3' is draining"):
        membership._choose_machine(cluster, pattern(), cluster.now, NewNode(machine="m3"))


def test_scale_keeps_as_many_fit_voters_as_the_machines_allow(placed: Placed, seeds: Seeds) -> None:
    def check(seed: int) -> None:
        rng = random.Random(seed)
        size, nodes, spares = rng.randint(1, 7), rng.choice([1, 3, 5, 7]), rng.randint(0, 4)
        layouts = ("".join(rng.choices("uuux159", k=size)) for _ in itertools.count())
        layout = next(each for each in layouts if 2 * each.count("x") < size)
        cluster, possible = placed(layout, spares), min(nodes, layout.count("u") + spares)
        if nodes - size > spares or (nodes < size and 2 * possible < nodes):
            with pytest.raises((MembershipRefused, NotEnoughMachines)):
                scale(cluster, nodes)
            assert len(cluster.now.voters) == size
            return
        voters = scale(cluster, nodes).voters
        unfit = [node for machine in cluster.view().leaving for node in machine.nodes]
        assert (len(voters), len(voters) - len(unfit)) == (nodes, possible)

    with independent_deadline(HANG_TIMEOUT):
        run_each(check, seeds(100, soak=2000))
