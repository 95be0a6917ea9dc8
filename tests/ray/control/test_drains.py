"""Generated clusters whose machines drain, lose power and arrive, under the supervisor's policy. Without Ray."""

import itertools
import math
import random
from dataclasses import dataclass, replace

import pytest

from rayraft.raft.membership import ChangeKind, MembershipChange, enter_joint, leave_joint
from rayraft.raft.quorum import majority
from rayraft.raft.types import NO_NODE, Configuration, NodeId
from rayraft.ray.control import policy
from rayraft.ray.control.policy import Action, GroupView, Health, Member, RepairOperation, Rules
from rayraft.ray.control.reconcile import SupervisorCache
from rayraft.ray.machines.placement import Machine, Place, Placement, plan
from rayraft.ray.machines.view import Condition, MachineView, view_machines
from tests.seeded import run_each
from tests.soak import Seeds

RULES = Rules()
PASS_SECONDS = 2.0
NOTICE_SECONDS = 120.0  # well below `Rules.replace_after`
MAX_COPY_SECONDS = 20.0
SHAPES = [(1, 0), (2, 0), (3, 0), (4, 0), (5, 0), (7, 0), (2, 1), (3, 1), (3, 2)]  # voters with data, witnesses


@dataclass
class Node:
    home: Place
    caught_up_at: float = 0.0
    replaces: NodeId = NO_NODE
    replaces_learner: bool = False


class World:
    """A group and its machines. It executes operations by the rules of Raft, and asserts that each one is safe."""

    def __init__(self, rng: random.Random, replicas: int, witnesses: int = 0, learners: int = 0) -> None:
        self.rng, self.now, self.cache = rng, 0.0, SupervisorCache()
        self.machines: dict[Place, Machine] = {}
        self.names = (f"m{number}" for number in itertools.count(1))
        ids = tuple(range(1, replicas + witnesses + learners + 1))
        voters = ids[: replicas + witnesses]
        self.nodes = {node: Node(self.add_machine()) for node in ids}
        self.leader = rng.randint(1, replicas)
        self.configuration = Configuration(
            voters=voters, witnesses=voters[replicas:], learners=ids[len(voters) :], highest_id=ids[-1]
        )
        self.preferred = tuple(rng.sample(voters[:replicas], rng.randint(0, replicas)))
        self.notes: tuple[str, ...] = ()

    def add_machine(self) -> Place:
        name = next(self.names)
        place = Place("", name)
        self.machines[place] = Machine(place, name, name, {}, (name,))
        return place

    def drain(self, place: Place, seconds: float = NOTICE_SECONDS) -> None:
        self.machines[place] = replace(self.machines[place], drain_deadline=self.now + seconds)

    @property
    def homes(self) -> dict[NodeId, Place]:
        return {node: each.home for node, each in self.nodes.items()}

    @property
    def view(self) -> MachineView:
        view = view_machines(self.machines.values(), Placement(), self.homes)
        view.check_invariants(self.homes)
        return view

    @property
    def serving(self) -> set[NodeId]:
        return {node for node, each in self.nodes.items() if each.home in self.machines}

    def has_quorum(self, voters: tuple[NodeId, ...], without: NodeId = NO_NODE) -> bool:
        return len(self.serving.intersection(voters) - {without}) >= majority(len(voters))

    def copies(self) -> int:
        """Count the voters that serve and have all the data."""
        voters = self.serving.intersection(self.configuration.voters) - {*self.configuration.witnesses}
        return sum(self.nodes[node].caught_up_at <= self.now for node in voters)

    def run(self, seconds: float) -> None:
        """Let the supervisor work. A machine is powered off at its deadline."""
        end = self.now + seconds
        while self.now < end:
            self._run_pass()
            self.now += PASS_SECONDS
            for place, machine in list(self.machines.items()):
                if machine.drain_deadline is not None and machine.drain_deadline <= self.now:
                    del self.machines[place]

    def _run_pass(self) -> None:
        able = [node for node in self.configuration.voters if node in self.serving - {*self.configuration.witnesses}]
        self.preferred = tuple(node for node in self.preferred if node in self.nodes)
        self.leader = next((node for node in (*self.preferred, self.leader, *able) if node in able), NO_NODE)
        view = self.view
        self.cache.track_drains(view)
        seen = GroupView(
            tuple(self._member(node, view) for node in self.nodes),
            has_leader=self.has_quorum(self.configuration.voters),
            preferred_leaders=self.preferred,
        )
        decision = policy.decide(seen, RULES, self.now)
        policy.check_invariants(seen, RULES, self.now, decision)
        self.notes = decision.notes
        assert view.free or "will be replaced in" not in str(self.notes), "no promise without a free machine"
        if decision.operation is not None:
            copies = self.copies()
            self._execute(seen, decision.operation)
            assert self.copies() >= copies, f"{decision.operation} costs a working copy"

    def _member(self, node: NodeId, view: MachineView) -> Member:
        condition = view.condition_of(node)
        health = {Condition.UP: Health.HEALTHY, Condition.DRAINING: Health.DRAINING}.get(condition, Health.DOWN)
        return Member(
            node,
            node in self.configuration.voters,
            health,
            self.cache.condition_since(node, health.value, self.now),
            machine_up=condition is Condition.UP,
            has_spare_machine=bool(view.free),
            replaces_node=self.nodes[node].replaces,
            replaces_learner=self.nodes[node].replaces_learner,
            is_leader=node == self.leader,
            can_be_leader=node not in self.configuration.witnesses,
            drain_deadline=self.cache.drain_deadlines.get(node),
            is_lagging=self.nodes[node].caught_up_at > self.now,
        )

    def _execute(self, seen: GroupView, operation: RepairOperation) -> None:
        old, new = operation.node, operation.successor_node
        if operation.action is Action.TRANSFER_LEADERSHIP:
            self.leader, self.preferred = new, policy.preferred_leaders_after(seen, operation)
            assert not self.view.on_draining_machines([new, *self.preferred]), "no draining node regains leadership"
        elif operation.action is Action.BEGIN_REPLACEMENT:
            self._begin(old)
        elif operation.action in (Action.WITHDRAW_REPLACEMENT, Action.REMOVE_WITNESS):
            self._change(removed=old)
        else:
            assert operation.action is Action.FINISH_REPLACEMENT
            if self.nodes[new].caught_up_at <= self.now:
                role = ChangeKind.ADD_VOTER if old in self.configuration.voters else ChangeKind.ADD_LEARNER
                self._change(MembershipChange(role, new), removed=old)

    def _begin(self, old: NodeId) -> None:
        new = self.configuration.highest_id + 1
        home = plan("g", [new], self.machines.values(), Placement(), self.homes)[new]
        assert home.value in [machine.name for machine in self.view.free]
        assert self.machines[home].drain_deadline is None, "a draining machine gets no new node"
        if old in self.configuration.witnesses:
            self._change(MembershipChange(ChangeKind.ADD_WITNESS, new), removed=old)
            self.nodes[new] = Node(home, replaces=old)
        else:
            self._change(MembershipChange(ChangeKind.ADD_LEARNER, new))
            caught_up_at = self.now + self.rng.uniform(0, MAX_COPY_SECONDS)
            self.nodes[new] = Node(home, caught_up_at, old, old in self.configuration.learners)

    def _change(self, *changes: MembershipChange, removed: NodeId = NO_NODE) -> None:
        removal = MembershipChange(ChangeKind.REMOVE, removed)
        after = leave_joint(enter_joint(self.configuration, [*changes, removal], auto_leave=True))
        assert self.has_quorum(self.configuration.voters), "the old voters can commit it"
        assert self.has_quorum(after.voters), "the leader accepts it"
        self.configuration = after
        self.nodes.pop(removed, None)

    def shape(self) -> tuple[int, int, int]:
        return len(self.configuration.voters), len(self.configuration.witnesses), len(self.configuration.learners)


def generated_world(seed: int) -> World:
    rng = random.Random(seed)
    return World(rng, *rng.choice(SHAPES), learners=rng.choice([0, 0, 1]))


def evacuate(seed: int) -> None:
    """Drain any number of machines, with enough spares. A voter may be dead, and new machines may drain too."""
    world = generated_world(seed)
    rng, shape = world.rng, world.shape()
    victim = rng.choice(world.configuration.voters)
    if rng.random() < 0.4 and world.has_quorum(world.configuration.voters, without=victim):
        del world.machines[world.nodes[victim].home]
    for _ in range(3):
        staying = [place for place, machine in world.machines.items() if not machine.is_draining]
        for place in rng.sample(staying, rng.randint(1, len(staying))):
            world.drain(place, NOTICE_SECONDS + rng.uniform(0, 30))
        for _ in world.nodes:
            world.add_machine()
        world.run(rng.choice([2, 6, 20]))
    world.run(NOTICE_SECONDS - 40)
    assert not world.view.on_draining_machines(world.nodes), world.notes
    assert world.view.condition_of(world.leader) is Condition.UP
    world.run(70)
    assert world.has_quorum(world.configuration.voters)
    assert world.shape() == shape


def test_every_node_leaves_a_draining_machine_in_time(seeds: Seeds) -> None:
    run_each(evacuate, seeds(30, soak=1000))


def churn(seed: int) -> None:
    """Machines come and go at random, often too fast. A group that keeps its majority heals once there are spares."""
    world = generated_world(seed)
    rng, shape = world.rng, world.shape()
    for _ in range(15):
        staying = [place for place, machine in world.machines.items() if not machine.is_draining]
        draw = rng.random()
        if draw < 0.5 or not staying:
            world.add_machine()
        elif draw < 0.9:
            world.drain(rng.choice(staying), rng.choice([10.0, 30.0, NOTICE_SECONDS, math.inf]))
        else:
            del world.machines[rng.choice(staying)]
        world.run(rng.choice([2, 4, 20]))
    for _ in world.nodes:
        world.add_machine()
    world.run(RULES.replace_after + NOTICE_SECONDS)
    if world.has_quorum(world.configuration.voters):
        assert not world.view.leaving, world.notes
        assert world.shape() == shape


def test_no_step_costs_a_working_copy_while_machines_come_and_go(seeds: Seeds) -> None:
    run_each(churn, seeds(10, soak=400))


def test_planted_bug_that_does_not_count_a_draining_node_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "_can_be_replaced", lambda view, member: policy._majority_is_healthy(view, member.node))
    with pytest.raises(AssertionError, match="cannot be replaced"):
        run_each(evacuate, range(30))


def test_the_only_free_machine_goes_to_the_earliest_deadline() -> None:
    world = World(random.Random(0), 3)
    for node, seconds in {1: 300.0, 2: 100.0, 3: 200.0}.items():
        world.drain(world.nodes[node].home, seconds)
    world.add_machine()
    world.run(40)
    assert world.configuration.voters == (1, 3, 4)


def test_drain_does_not_wait_for_another_nodes_slow_copy() -> None:
    world = World(random.Random(0), 3)
    world.add_machine()
    world.add_machine()
    world.drain(world.nodes[1].home, math.inf)
    world.run(4)
    world.nodes[4].caught_up_at = math.inf
    world.drain(world.nodes[2].home)
    world.run(40)
    assert world.configuration.voters == (1, 3, 5)


@pytest.mark.parametrize(("was_drained", "voters"), [(True, (1, 2, 4)), (False, (1, 2, 3))])
def test_only_a_machine_that_left_after_a_drain_is_not_waited_for(was_drained: bool, voters: tuple[int, ...]) -> None:
    world = World(random.Random(0), 3)
    if was_drained:
        world.drain(world.nodes[3].home, 10)
    else:
        del world.machines[world.nodes[3].home]
    world.run(20)
    assert "no machine is free" in world.notes[0]
    world.add_machine()
    world.run(30)
    assert world.configuration.voters == voters


@pytest.mark.parametrize("drained", [[2], [1, 2]])
def test_single_full_node_outlives_the_drain_of_its_witness(drained: list[NodeId]) -> None:
    world = World(random.Random(0), replicas=1, witnesses=1)
    world.add_machine()
    for node in drained:
        world.drain(world.nodes[node].home)
    world.run(2 * NOTICE_SECONDS)
    assert world.shape() == (1, 0, 0)
    assert world.copies() == 1
