"""On a network with delay, no commit or read waits for an earlier one, and the nearest followers form the quorum."""

from collections.abc import Callable, Mapping

import pytest

from rayraft.raft import leader, reads
from rayraft.raft.progress import RoundTrip
from rayraft.raft.standbys import Standbys
from rayraft.raft.types import AppendEntries, NodeId
from tests.harness import Group
from tests.planted import caught_by

TICK = 0.001


class DelayedGroup(Group):
    """Node 1 leads. ``round_trips`` has the round trip between it and each follower, in ticks."""

    def __init__(self, round_trips: Mapping[NodeId, int]) -> None:
        super().__init__(len(round_trips) + 1, standby_delay=0.02)
        self.elect(1)
        self.round_trips = dict(round_trips)
        self.append_delays: dict[NodeId, int] = {}  # further ticks for entries only, as with a slow disk
        self.ticks = 0
        self._in_transit: dict[int, list] = {}
        self.advance(300 + 2 * max(round_trips.values()))

    def advance(self, ticks: int = 1) -> None:
        for _ in range(ticks):
            for message in self.wire:
                follower = message.dst if message.src == 1 else message.src
                slow = self.append_delays.get(follower, 0) if isinstance(message, AppendEntries) else 0
                self._in_transit.setdefault(self.ticks + self.round_trips[follower] // 2 + slow, []).append(message)
            self.wire = []
            self.ticks += 1
            self.now += TICK
            for message in self._in_transit.pop(self.ticks, ()):
                self.step(message)
            self.tick()

    def latencies(self, begin: Callable[[], Callable[[], bool]], count: int = 150) -> list[int]:
        """Begin one operation per tick, and return the ticks that each takes."""
        pending: list[tuple[int, Callable[[], bool]]] = []
        latencies: list[int] = []
        while len(latencies) < count:
            if len(latencies) + len(pending) < count:
                pending.append((self.ticks, begin()))
            self.advance()
            while pending and pending[0][1]():
                latencies.append(self.ticks - pending.pop(0)[0])
        return latencies

    def write(self) -> Callable[[], bool]:
        index = self.propose(b"x")
        return lambda: self[1].log.commit >= index

    def read(self, node: NodeId = 1) -> Callable[[], bool]:
        token = self.ticks
        self[node].follower_read(token)
        self.turn(node)
        return lambda: any(token in state.tokens for state in self.nodes[node].reads)


def check_writes_take_one_round_trip(round_trip: int = 50) -> None:
    group = DelayedGroup({2: round_trip, 3: round_trip})
    assert max(group.latencies(group.write)) == round_trip


def check_reads_take_one_round_trip() -> None:
    group = DelayedGroup({2: 50, 3: 50})
    assert max(group.latencies(group.read)) == 50


def check_follower_reads_take_two_round_trips() -> None:
    group = DelayedGroup({2: 50, 3: 50})
    assert max(group.latencies(lambda: group.read(3))) <= 102


def check_nearest_followers_form_the_quorum(round_trips: Mapping[NodeId, int] = {2: 12, 3: 2}, best: int = 2) -> None:
    group = DelayedGroup(round_trips)
    assert max(group.latencies(group.write)) == best
    assert max(group.latencies(group.read)) == best


def check_a_near_but_slow_follower_is_passed_over() -> None:
    group = DelayedGroup({2: 2, 3: 8})
    group.append_delays[2] = 60
    assert max(group.latencies(group.write, 400)[100:]) == 8


def check_a_long_round_trip_is_not_taken_for_loss() -> None:
    group = DelayedGroup({2: 300, 3: 300})
    group.sent.clear()
    for _ in range(5):
        group.latencies(group.write, 1)
    assert sum(len(each.entries) for each in group.sent if isinstance(each, AppendEntries) and each.dst == 2) == 5


@pytest.mark.parametrize("round_trip", [2, 6, 50])
def test_writes_take_one_round_trip(round_trip: int) -> None:
    check_writes_take_one_round_trip(round_trip)


def test_reads_take_one_round_trip() -> None:
    check_reads_take_one_round_trip()


def test_follower_reads_take_two_round_trips() -> None:
    check_follower_reads_take_two_round_trips()


@pytest.mark.long
@pytest.mark.parametrize(
    ("round_trips", "best"), [({2: 12, 3: 2}, 2), ({2: 2, 3: 80}, 2), ({2: 80, 3: 14, 4: 2, 5: 6}, 6)]
)
def test_the_nearest_followers_form_the_quorum(round_trips: Mapping[NodeId, int], best: int) -> None:
    check_nearest_followers_form_the_quorum(round_trips, best)


@pytest.mark.long
def test_near_but_slow_follower_does_not_delay_commits() -> None:
    check_a_near_but_slow_follower_is_passed_over()


def test_long_round_trip_causes_no_retransmission() -> None:
    check_a_long_round_trip_is_not_taken_for_loss()


def test_write_latency_returns_to_one_round_trip_after_a_lost_append() -> None:
    group = DelayedGroup({2: 50, 3: 50})
    group.write()
    group.drop(AppendEntries, dst=2)
    for _ in range(60):
        group.write()
        group.advance()
    assert group[1].progress[2].round_trip.max_extra_depth <= 3
    group.advance(1000)
    assert max(group.latencies(group.write)) == 50


def test_quorum_switches_to_the_faster_follower_when_a_link_slows() -> None:
    group = DelayedGroup({2: 2, 3: 8})
    group.round_trips[2] = 16
    group.advance(4000)
    assert max(group.latencies(group.write)) == 8


@pytest.mark.parametrize(
    ("target", "name", "bug", "check"),
    [
        (leader, "extra_pipeline_depth", lambda _: 0, check_writes_take_one_round_trip),
        (leader, "extra_pipeline_depth", lambda _: 0, check_reads_take_one_round_trip),
        (reads, "FORWARD_INTERVAL_SECONDS", 1.0, check_follower_reads_take_two_round_trips),
        (Standbys, "update_distances", lambda *_: 0.0, check_nearest_followers_form_the_quorum),
        (Standbys, "_flag_overtaken", lambda *_: None, check_a_near_but_slow_follower_is_passed_over),
        (RoundTrip, "record_sample", lambda *_: None, check_a_long_round_trip_is_not_taken_for_loss),
    ],
)
def test_latency_checks_catch_each_planted_bug(
    target: object, name: str, bug: object, check: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target, name, bug)
    caught_by(check)
