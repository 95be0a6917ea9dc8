"""Follow-the-workload: the leader transfers leadership to a voter that is closer to most of its callers.

A request crosses the network twice: from its caller to the leader, and from the leader to a quorum. The leader counts
the requests on each link. If most come from afar, it asks those callers and its followers for their round trips to
every node, and estimates the network time of the same requests under each other leader.

This is only an optimization. It uses the ordinary leadership transfer, so a wrong estimate costs time but never data.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from math import inf
from typing import NamedTuple, Protocol

from rayraft.raft.quorum import majority
from rayraft.raft.raft import Raft
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.util.backoff import Backoff

WINDOW_ELECTION_TIMEOUTS = 2  # requests are counted in windows of this length, which exceeds that of a transfer
CONFIRMING_WINDOWS = 3  # consecutive windows that must favor the same voter
MIN_REQUESTS_PER_WINDOW = 10  # fewer are background traffic, such as keepalives
MIN_SHARE = 2 / 3  # of the requests, which must all become clearly faster
MAX_TIME_RATIO, MIN_SAVING_SECONDS = 0.75, 0.0005  # a clearly faster request meets both limits
MAX_SURVEYED_CALLERS = 64  # more callers are sampled
MIN_COOLDOWN_SECONDS, MAX_COOLDOWN_SECONDS = 60.0, 960.0

type RoundTrips = Mapping[NodeId, float]  # in seconds, from one process to each node that it has a link to


class SurveyedLink(Protocol):
    """The leader's connection to a caller or a follower."""

    def round_trip(self) -> float | None: ...

    def request_round_trips(self) -> None: ...


class Caller(NamedTuple):
    share: float  # of the leader's requests
    round_trips: RoundTrips


class LeaderMove(NamedTuple):
    """A better leader, with the mean network time of the requests that it makes clearly faster."""

    target: NodeId
    share: float
    seconds_before: float
    seconds_after: float

    def __str__(self) -> str:
        return (
            f"is transferring leadership to node {self.target} to follow the workload: {self.share:.0%} of the "
            f"requests will spend {self.seconds_after * 1e3:.1f} ms on the network instead of "
            f"{self.seconds_before * 1e3:.1f} ms"
        )


def quorum_round_trip(node: NodeId, round_trips: RoundTrips, voters: Collection[NodeId]) -> float:
    """Return the round trip from ``node`` to the most distant voter of its nearest quorum."""
    return sorted(0.0 if voter == node else round_trips.get(voter, inf) for voter in voters)[majority(len(voters)) - 1]


def choose_move(
    leader: NodeId, voters: Collection[NodeId], nodes: Mapping[NodeId, RoundTrips], callers: Iterable[Caller]
) -> LeaderMove | None:
    """Return the move that saves the most time, among those that make `MIN_SHARE` of the requests clearly faster.

    ``nodes`` holds the round trips of the leader and of each candidate. Requests that ``callers`` does not account for
    are assumed to come from the leader's machine, where a move hurts most. Every move lowers the mean over all
    requests, so a steady workload cannot move the leadership in a circle.
    """
    located = [caller for caller in callers if leader in caller.round_trips]
    located.append(Caller(1.0 - sum(caller.share for caller in located), {leader: 0.0}))
    quorums = {node: quorum_round_trip(node, round_trips, voters) for node, round_trips in nodes.items()}
    best, best_saving = None, 0.0
    for target in sorted(nodes.keys() & nodes[leader].keys()):
        if inf in (quorums[leader], quorums[target]):
            continue
        saving = share = total_before = total_after = 0.0
        for caller in located:
            detour = caller.round_trips[leader] + nodes[leader][target]  # an upper bound, for a missing link
            before = caller.round_trips[leader] + quorums[leader]
            after = caller.round_trips.get(target, detour) + quorums[target]
            saving += caller.share * (before - after)
            if after <= min(before * MAX_TIME_RATIO, before - MIN_SAVING_SECONDS):
                share += caller.share
                total_before, total_after = total_before + caller.share * before, total_after + caller.share * after
        if share >= MIN_SHARE and saving > best_saving:
            best, best_saving = LeaderMove(target, share, total_before / share, total_after / share), saving
    return best


class LeaderLocality:
    """One node's part in follow-the-workload.

    1. It starts a transfer only after `CONFIRMING_WINDOWS` consecutive windows of one term have favored the target.
    2. It does nothing while the group has preferred leaders, or while most callers are near the leader.
    3. A node that gains leadership by a transfer, or loses it for any reason, cools down: it neither starts such a
       transfer nor accepts one. The cooldown doubles with each loss, so leadership does not flap between callers that
       take turns, or return to a node that is slow or draining.
    """

    def __init__(
        self,
        raft: Raft,
        peer_links: Callable[[], Mapping[NodeId, SurveyedLink]],
        is_settled: Callable[[], bool],
        rng: random.Random,
        *,
        is_enabled: bool = True,
    ) -> None:
        """``is_settled`` returns whether the node is healthy and has no work that a transfer would interrupt."""
        self._raft, self._peer_links, self._is_settled, self._rng = raft, peer_links, is_settled, rng
        self._is_enabled = is_enabled
        self.requests: defaultdict[SurveyedLink | None, int] = defaultdict(int)  # in this window; None has no link
        self.window_ends_at = raft.now
        self._shares: dict[SurveyedLink, float] = {}  # the callers that were asked at the end of the last window
        self._reports: dict[SurveyedLink, RoundTrips] = {}  # the answers since
        self._favored, self._favored_windows = NO_NODE, 0
        self._led_term = 0  # the term that this node leads, or 0
        self._is_transferring = False
        self._cooldown = Backoff(MIN_COOLDOWN_SECONDS, MAX_COOLDOWN_SECONDS)
        self._keeps_leadership_until = -inf

    def round_trips(self) -> dict[NodeId, float]:
        """Return this node's round trips to its peers."""
        measured = ((node, link.round_trip()) for node, link in self._peer_links().items())
        return {node: seconds for node, seconds in measured if seconds is not None}

    @property
    def is_available(self) -> bool:
        """Whether this node may hand over or take over. A follower that may not leaves the leader's survey open."""
        raft = self._raft
        is_caught_up = raft.log.commit - raft.log.applied <= raft.config.max_promotion_lag
        is_cooling_down = raft.now < max(self._cooldown.retry_at, self._keeps_leadership_until)
        return self._is_enabled and is_caught_up and not is_cooling_down and self._is_settled()

    def on_report(self, link: SurveyedLink, round_trips: RoundTrips) -> None:
        self._reports[link] = round_trips

    def on_leader_change(self) -> None:
        """Call this whenever the leader or the term may have changed."""
        raft = self._raft
        led_term = raft.term if raft.is_leader else 0
        if led_term == self._led_term:
            return
        if self._led_term and not self._is_transferring:
            self._cool_down()
        if led_term and raft.elections.last_campaign_was_transfer:
            self._keeps_leadership_until = raft.now + MIN_COOLDOWN_SECONDS
        self._led_term, self._is_transferring, self._shares, self._favored_windows = led_term, False, {}, 0

    def _cool_down(self) -> None:
        if self._raft.now > self._cooldown.retry_at + MAX_COOLDOWN_SECONDS:
            self._cooldown.reset()
        self._cooldown.postpone(self._raft.now)

    def end_window(self) -> LeaderMove | None:
        """Judge the last survey and start the next. Return the move if a transfer has started."""
        raft, requests = self._raft, dict(self.requests)
        self.window_ends_at = raft.now + WINDOW_ELECTION_TIMEOUTS * raft.config.election_timeout
        self.requests.clear()
        self._is_transferring = False
        may_move = self._may_move()
        move = self._judge_survey() if may_move and self._shares else None
        target = move.target if move else NO_NODE
        self._favored_windows = 1 + self._favored_windows * (target == self._favored) if move else 0
        self._favored, self._shares, self._reports = target, {}, {}
        if self._favored_windows >= CONFIRMING_WINDOWS:
            raft.transfer_leadership(target)
            self._cool_down()  # even if it fails, because a transfer blocks writes for up to an election timeout
            self._is_transferring, self._favored_windows = True, 0
            return move
        if may_move and sum(requests.values()) >= MIN_REQUESTS_PER_WINDOW:
            self._start_survey(requests)
        return None

    def _may_move(self) -> bool:
        raft = self._raft
        if not raft.serves or raft.transferring or raft.configuration.preferred or raft.configuration.is_joint:
            return False
        return raft.log.configurations.newest_index <= raft.log.commit and self.is_available

    def _start_survey(self, requests: Mapping[SurveyedLink | None, int]) -> None:
        if len(requests) > MAX_SURVEYED_CALLERS:
            requests = Counter(self._rng.choices([*requests], [*requests.values()], k=MAX_SURVEYED_CALLERS))
        total = sum(requests.values())
        # A move saves a caller at most twice its round trip to the leader.
        distant = {
            link: count / total
            for link, count in requests.items()
            if link is not None and 2 * (link.round_trip() or 0.0) >= MIN_SAVING_SECONDS
        }
        if sum(distant.values()) >= MIN_SHARE:
            self._shares = distant
            for link in (*distant, *self._peer_links().values()):
                link.request_round_trips()

    def _judge_survey(self) -> LeaderMove | None:
        raft, leading = self._raft, self._raft.leading
        assert leading is not None
        responsive = {node for node, is_responsive in leading.responsiveness_by_node().items() if is_responsive}
        nodes: dict[NodeId, RoundTrips] = {raft.id: self.round_trips()}
        for node, link in self._peer_links().items():
            if link in self._reports and leading.is_ready_to_lead(node):
                nodes[node] = self._reports[link]
        nodes = {node: {to: each[to] for to in each.keys() & responsive} for node, each in nodes.items()}
        callers = [Caller(share, self._reports.get(link, {})) for link, share in self._shares.items()]
        return choose_move(raft.id, raft.configuration.voters, nodes, callers)

    def check(self) -> None:
        assert self._favored_windows < CONFIRMING_WINDOWS, "1: a confirmed move starts at once"
        assert self._led_term or not (self._favored_windows or self._shares), "1: only the current term counts"
        assert not self._shares or sum(self._shares.values()) >= MIN_SHARE, "2: near callers start no survey"
        assert not self._is_transferring or self._raft.now < self._cooldown.retry_at, "3: a transfer starts a cooldown"
