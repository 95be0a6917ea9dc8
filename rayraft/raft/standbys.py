"""Standbys: followers that the quorum does not currently need, so the leader batches their entries.

One message costs more CPU time than a hundred entries. Entries for a standby therefore wait up to
`RaftConfig.standby_delay` and are sent together. A standby is asked to confirm reads only if the other followers do not
respond within the same delay.
"""

from collections.abc import Collection
from operator import itemgetter
from typing import TYPE_CHECKING

from rayraft.raft.progress import REPLICATE, FollowerProgress
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NO_INDEX, NodeId

if TYPE_CHECKING:
    from rayraft.raft.raft import Raft

NO_STANDBYS: frozenset[NodeId] = frozenset()
# A follower is distant if its round trip exceeds that of the nearest quorum by this factor and this margin.
DISTANT_FACTOR = 1.25
DISTANT_MARGIN_SECONDS = 0.0005
_VOTE_WON = VoteResult.WON
_get_node_id = itemgetter(-1)  # of a rank in `Standbys.choose_standbys`
SILENT_AFTER_HEARTBEATS = 2  # a follower that has not responded for this many heartbeat intervals is silent


class Standbys:
    """The followers that a leader does not need for its quorum (standbys), whose messages it delays and batches.

    ``send_entries_at`` is when their delayed entries are sent, and ``confirm_reads_at`` is when they are asked to
    confirm reads. Each is `FOREVER` while nothing is delayed.

    A follower is silent if it has not responded for a few heartbeat intervals, and distant if its round trip is clearly
    longer than that of the nearest quorum. A witness, which stores no data, is chosen for the quorum only after the
    responsive followers that do.

    1. The set of standbys, ``nodes``, is fixed while entries are delayed, and empty otherwise.
    """

    __slots__ = (
        "_distant_above",
        "_last_quorum",
        "_last_quorum_since",
        "_raft",
        "confirm_reads_at",
        "nodes",
        "send_entries_at",
    )

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.nodes = NO_STANDBYS
        self.send_entries_at = FOREVER
        self.confirm_reads_at = FOREVER
        self._distant_above = FOREVER  # the round trip beyond which a follower is distant; `FOREVER` if none is
        self._last_quorum: Collection[NodeId] = ()  # the nodes in the quorum that was chosen last
        self._last_quorum_since = raft.now

    def update_distances(self, followers: Collection[FollowerProgress]) -> float:
        """Recompute which followers are distant. Return the round trip to the nearest quorum."""
        raft = self._raft
        recently = raft.now - SILENT_AFTER_HEARTBEATS * raft.config.heartbeat_interval

        def rank(follower: FollowerProgress) -> tuple[bool, bool, float]:
            """Sort silent followers last and witnesses before them, and otherwise the nearest first."""
            is_silent = follower.last_response < recently
            return is_silent, follower.witness, follower.round_trip.seconds

        # Add followers in that order until they would win a vote, which means that they form a quorum.
        quorum = {raft.id: True}
        quorum_round_trip = 0.0
        for follower in sorted(followers, key=rank):
            if vote_result(raft.configuration, quorum) is _VOTE_WON:
                break
            quorum[follower.node] = True
            quorum_round_trip = max(quorum_round_trip, follower.round_trip.seconds)

        limit = quorum_round_trip * DISTANT_FACTOR + DISTANT_MARGIN_SECONDS
        has_distant_follower = any(follower.round_trip.seconds > limit for follower in followers)
        self._distant_above = limit if has_distant_follower else FOREVER
        return quorum_round_trip

    def choose_standbys(self, followers: Collection[FollowerProgress]) -> frozenset[NodeId]:
        """Return the followers that the quorum does not need.

        The quorum is filled from the followers that responded recently: near ones before distant ones, then by
        highest match index. A follower that falls behind therefore swaps places with a standby that is further ahead.
        There are no standbys unless a quorum has responded recently and is known to match.
        """
        raft = self._raft
        if not raft.config.standby_delay:
            return NO_STANDBYS
        if self._distant_above != FOREVER:  # some follower is distant
            self._flag_overtaken(followers)

        # Rank the followers whose logs match, best first. False sorts before True.
        recently = raft.now - SILENT_AFTER_HEARTBEATS * raft.config.heartbeat_interval
        ranks = []
        for follower in followers:
            if follower.state is REPLICATE:
                round_trip = follower.round_trip
                is_silent = follower.last_response < recently
                # A near follower also counts as distant for a while after a more distant one has answered first.
                was_overtaken = raft.now < round_trip.overtaken_until
                is_distant = round_trip.seconds > self._distant_above or was_overtaken
                ranks.append((is_silent, follower.witness, is_distant, -follower.match, follower.node))
        ranks.sort()

        # Take the best ones until they would win a vote, which means that they form a quorum. The rest are standbys.
        quorum = {raft.id: True}
        while ranks:
            is_silent, _is_witness, _is_distant, _negated_match, node = ranks.pop(0)
            if is_silent:
                break
            quorum[node] = True
            if vote_result(raft.log.configurations.newest, quorum) is _VOTE_WON:
                if quorum != self._last_quorum:  # `_flag_overtaken` gives a new quorum time to catch up
                    self._last_quorum = quorum
                    self._last_quorum_since = raft.now
                return frozenset(map(_get_node_id, ranks))
        return NO_STANDBYS

    def _flag_overtaken(self, followers: Collection[FollowerProgress]) -> None:
        """Treat a near follower as distant for a while if it was in the quorum and still fell behind a distant one.

        It got its entries without delay, so its disk may be slow, and the distant follower may commit sooner.
        """
        raft = self._raft
        if raft.now - self._last_quorum_since < raft.config.standby_delay:
            return  # a former standby is still catching up
        distant_matches = (each.match for each in followers if each.round_trip.seconds > self._distant_above)
        best_distant_match = max(distant_matches, default=NO_INDEX)
        for follower in followers:
            if follower.match < best_distant_match and follower.node in self._last_quorum:
                follower.round_trip.overtaken_until = raft.now + raft.config.election_timeout

    def delay_entries(self, nodes: frozenset[NodeId]) -> None:
        """Delay entries for ``nodes`` by `RaftConfig.standby_delay`. An empty set ends the delay."""
        self.nodes = nodes
        if nodes:
            self.send_entries_at = self._raft.now + self._raft.config.standby_delay
        else:
            self.send_entries_at = FOREVER

    def delay_reads(self) -> None:
        """Give the other followers `RaftConfig.standby_delay` to confirm reads before contacting the standbys."""
        self.confirm_reads_at = self._raft.now + self._raft.config.standby_delay

    def flush(self) -> None:
        """Send the delayed entries at the next opportunity, because the quorum may now need these followers."""
        if self.send_entries_at != FOREVER:
            self.send_entries_at = self._raft.now
