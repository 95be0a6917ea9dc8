"""Follow-the-workload, on simulated replicas in zones with known round trips."""

import itertools
import random
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.raft.types import NodeId, TimeoutNow
from rayraft.replica import leader_locality
from rayraft.replica.faults.health import HaltReason
from rayraft.replica.leader_locality import Caller, LeaderLocality, LeaderMove, RoundTrips, choose_move
from tests.replica import support

STEP = 0.1
LOCAL = 0.00005
SETTLING_SECONDS = 10.0


@dataclass(frozen=True)
class Link:
    """The connection of ``node`` to a follower (``remote`` is its ID) or to a caller (its zone, then any suffix)."""

    world: World
    node: NodeId
    remote: NodeId | str

    def round_trip(self) -> float:
        return self.world.distance(self.node, self.remote)

    def request_round_trips(self) -> None:
        world, remote = self.world, self.remote
        world.survey_requests += 1
        if isinstance(remote, str):
            if remote not in world.old_clients:
                world.parts[self.node].on_report(self, {node: world.distance(node, remote) for node in world.zones})
        elif world.parts[remote].is_available:
            world.parts[self.node].on_report(self, world.parts[remote].round_trips())


class World:
    """Node 1 leads at first. ``zones`` has one letter for each node, and ``delays`` overrides ``delay`` for a pair."""

    def __init__(
        self, zones: str = "abc", delay: float = 0.005, delays: Mapping[str, float] = {}, witnesses: tuple = ()
    ) -> None:
        self.zones, self._delay, self._delays = dict(enumerate(zones, 1)), delay, delays
        self.group = support.Group(voters=tuple(self.zones), witnesses=witnesses)
        self.parts: dict[NodeId, LeaderLocality] = {}
        for node in self.zones:
            self.start(node)
        self.moves: list[tuple[float, LeaderMove]] = []
        self.old_clients: set[str] = set()
        self.survey_requests = 0
        self.group[1].raft.campaign()
        self.group.elect(1)

    def start(self, node: NodeId, *, is_enabled: bool = True) -> None:
        replica, links = self.group[node], partial(self._peer_links, node)
        self.parts[node] = LeaderLocality(
            replica.raft, links, lambda: replica.is_settled, random.Random(node), is_enabled=is_enabled
        )

    def _peer_links(self, node: NodeId) -> dict[NodeId, Link]:
        return {peer: Link(self, node, peer) for peer in self.zones if peer != node}

    def distance(self, node: NodeId, remote: NodeId | str) -> float:
        pair = "".join(sorted(self.zones[node] + (remote[0] if isinstance(remote, str) else self.zones[remote])))
        return LOCAL if pair[0] == pair[1] else self._delays.get(pair, self._delay)

    @property
    def leader(self) -> NodeId:
        return self.group.elect().raft.id

    def run(self, seconds: float, **requests_per_step: int) -> NodeId:
        """Send requests from these callers (``ray`` has no link), and return the leader afterward."""
        for _ in range(round(seconds / STEP)):
            self.group.step(STEP)
            for node, replica in self.group.replicas.items():
                part = self.parts[node]
                part.on_leader_change()
                for caller, count in requests_per_step.items() if replica.raft.is_leader else ():
                    part.requests[None if caller == "ray" else Link(self, node, caller)] += count
                if replica.raft.now >= part.window_ends_at and (move := part.end_window()):
                    self.moves.append((self.group.now, move))
                part.check()
        return self.leader


def test_leadership_moves_to_the_zone_of_the_callers_and_stays() -> None:
    world = World()
    caller = support.Caller(world.group, world.group[1])
    caller.run(world.group[1], "put", "key", 1)
    assert world.run(SETTLING_SECONDS, c=10) == 3
    assert support.result_of(_read(world, "key")) == 1
    assert world.run(200, c=10) == 3
    [(_, move)] = world.moves
    assert move == pytest.approx(LeaderMove(3, 1.0, 0.010, 0.005 + LOCAL))
    assert "node 3 to follow the workload: 100% of the requests" in str(move)


def _read(world: World, key: str) -> list[bytes]:
    answers = support.ask(world.group.elect(), "get", key)
    world.group.until(lambda: answers)
    return answers


@pytest.mark.parametrize(
    ("world", "callers", "leader"),
    [
        pytest.param(World, {"c": 7, "a": 3}, 3, id="70% from one zone"),
        pytest.param(World, {"c": 6, "a": 4}, 1, id="60% from one zone"),
        pytest.param(World, {"b": 5, "c": 5}, 1, id="two zones"),
        pytest.param(World, {"z": 10}, 1, id="equally far from all nodes"),
        pytest.param(World, {"c": 5, "ray": 5}, 1, id="half without links"),
        pytest.param(World, {f"c{n}": 1 for n in range(1000)}, 3, id="a thousand callers"),
        pytest.param(partial(World, delay=0.001), {"b": 10}, 2, id="1 ms"),
        pytest.param(partial(World, "aabbc"), {"b": 10}, 3, id="five nodes"),
        pytest.param(partial(World, witnesses=(3,)), {"c": 10}, 1, id="a witness"),
        pytest.param(partial(World, delay=0.04, delays={"ab": 0.001}), {"c": 10}, 1, id="far from a quorum"),
        pytest.param(partial(World, delays={"bz": 0.001}), {"z": 10}, 2, id="near a node, in another zone"),
    ],
)
def test_leadership_moves_only_to_a_node_clearly_faster_for_most_callers(
    world: type[World], callers: dict[str, int], leader: NodeId
) -> None:
    assert world().run(SETTLING_SECONDS, **callers) == leader


@pytest.mark.parametrize(("delay", "caller"), [(0.0002, "c"), (0.005, "a")], ids=["no delay", "beside the leader"])
def test_leader_does_not_ask_clients_for_their_latencies_when_they_are_already_nearby(
    delay: float, caller: str
) -> None:
    world = World(delay=delay)
    assert world.run(30, **{caller: 100}) == 1
    assert world.survey_requests == 0


def test_leader_asks_only_a_bounded_number_of_clients_for_their_latencies() -> None:
    world = World()
    world.run(3, **{f"c{n}": 1 for n in range(1000)})
    assert 0 < world.survey_requests <= 2 * (leader_locality.MAX_SURVEYED_CALLERS + 2)


def test_bursts_and_background_traffic_do_not_move_leadership() -> None:
    world = World()
    for _ in range(10):
        world.run(1.5, c=1000)
        world.run(5)
    for _ in range(30):
        world.run(STEP, c=1)
        world.run(1)
    assert not world.moves


def test_clients_that_ignore_the_latency_survey_do_not_move_leadership() -> None:
    world = World()
    world.old_clients.add("c")
    assert world.run(30, c=10) == 1


def test_leadership_does_not_move_toward_clients_when_a_preferred_leader_is_configured() -> None:
    world = World()
    world.group[1].raft.propose_preferred_leaders([1])
    assert world.run(30, c=10) == 1
    assert not world.moves
    world.group[1].raft.propose_preferred_leaders([])
    assert world.run(SETTLING_SECONDS, c=10) == 3


@pytest.mark.parametrize("node", [1, 3], ids=["leader", "target"])
def test_leadership_does_not_move_toward_clients_if_the_leader_or_the_target_opts_out(node: NodeId) -> None:
    world = World()
    world.start(node, is_enabled=False)
    assert world.run(30, c=10) == 1


@pytest.mark.parametrize("fault", ["partitioned", "halted"])
def test_leadership_does_not_move_to_an_unhealthy_node(fault: str) -> None:
    world = World()
    if fault == "partitioned":
        world.group.cut = {3}
    else:
        world.group[3].halt(HaltReason.DIVERGED, 1 << 40)
    world.run(30, c=10)
    assert not world.moves


def test_leader_placement_ignores_an_unreachable_follower() -> None:
    """Node 3 is near its quorum only while node 2 is up. Node 4 is the next best."""
    delays = dict.fromkeys(("bc", "cd", "ad", "ae"), 0.001)
    assert World("abcde", 0.04, delays).run(SETTLING_SECONDS, c=10) == 3
    world = World("abcde", 0.04, delays)
    world.group.cut = {2}
    assert world.run(30, c=10) == 4


@pytest.mark.long
def test_alternating_caller_zones_do_not_make_leadership_flap() -> None:
    world = World()
    for zone in itertools.islice(itertools.cycle("bca"), 120):  # half an hour
        world.run(15, **{zone: 10})
    times = [at for at, _ in world.moves]
    assert min(later - earlier for earlier, later in itertools.pairwise(times)) >= leader_locality.MIN_COOLDOWN_SECONDS
    assert len(times) <= 15, "each of the three nodes has had five ever longer cooldowns"
    assert len([at for at in times if at > 1200]) <= 3


@pytest.mark.long
def test_delay_between_leadership_moves_doubles_when_the_target_keeps_handing_it_back() -> None:
    """The watchdog does that for a slow disk, and the supervisor for a draining machine."""
    world = World()
    while world.group.now < 1000:
        if world.run(1, c=10) == 3:
            world.group[3].raft.transfer_leadership(1)
    gaps = [later - earlier for (earlier, _), (later, _) in itertools.pairwise(world.moves)]
    assert [gap // leader_locality.MIN_COOLDOWN_SECONDS for gap in gaps] == [1, 2, 4, 8]


def test_automatic_leader_placement_waits_before_overriding_a_manual_leadership_transfer() -> None:
    world = World()
    world.group[1].raft.transfer_leadership(2)
    assert world.run(leader_locality.MIN_COOLDOWN_SECONDS, c=10) == 2
    assert world.run(SETTLING_SECONDS, c=10) == 3


def test_failed_leadership_transfer_toward_clients_is_retried_with_backoff() -> None:
    world = World()
    world.group.lose = lambda message: isinstance(message, TimeoutNow)
    assert world.run(150, c=10) == 1
    assert len(world.moves) == 2


@pytest.mark.long
def test_delay_between_leadership_moves_resets_after_a_quiet_period() -> None:
    world = World()
    assert [world.run(150, **{zone: 10}) for zone in "cac"] == [3, 1, 3]
    world.run(2 * leader_locality.MAX_COOLDOWN_SECONDS - 700)
    assert [world.run(80, **{zone: 10}) for zone in "aca"] == [1, 3, 1]


POINTS = st.tuples(st.integers(0, 20), st.integers(0, 20))


@given(
    st.sampled_from([3, 5, 7]).flatmap(lambda n: st.lists(POINTS, min_size=n, max_size=n)), st.lists(POINTS, min_size=1)
)
def test_leadership_never_moves_back_to_an_earlier_leader_under_a_steady_workload(voters: list, callers: list) -> None:
    def round_trips(point: tuple[int, int]) -> RoundTrips:
        return {node: (abs(x - point[0]) + abs(y - point[1])) / 1e3 for node, (x, y) in enumerate(voters, 1)}

    nodes = {node: round_trips(point) for node, point in enumerate(voters, 1)}
    workload, leaders = [Caller(1 / len(callers), round_trips(point)) for point in callers], [1]
    while move := choose_move(leaders[-1], nodes, nodes, workload):
        assert move.target not in leaders
        leaders.append(move.target)


def test_leader_move_is_rejected_if_it_raises_the_average_latency() -> None:
    nodes = {1: {2: 0.001, 3: 0.1}, 2: {1: 0.001, 3: 0.1}}
    most, rest = Caller(0.7, {1: 0.001, 2: 0.0}), Caller(0.3, {1: 0.0, 2: 0.01})
    assert choose_move(1, (1, 2, 3), nodes, [most]) is not None
    assert choose_move(1, (1, 2, 3), nodes, [most, rest]) is None
