"""Standbys: followers that the quorum does not currently need, so the leader batches their entries.

One message costs more CPU time than a hundred entries. Entries for a standby therefore wait up to
`RaftConfig.standby_delay` and are sent together. A standby is asked to confirm reads only if the other followers do not
respond within the same delay.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import itemgetter
from typing import TYPE_CHECKING

from rayraft.raft.progress import REPLICATE, FollowerProgress
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NodeId

if TYPE_CHECKING:
    from rayraft.raft.raft import Raft

NO_STANDBYS: frozenset[NodeId] = frozenset()
# A follower is distant if its round trip exceeds that of the nearest quorum by this factor and this margin.
DISTANT_FACTOR, DISTANT_MARGIN_SECONDS = 1.25, 0.0005
_VOTE_WON = VoteResult.WON
_get_node_id = itemgetter(-1)


class Standbys:
    """The followers that a leader does not need for its quorum (standbys), whose messages it delays and batches.

    ``send_entries_at`` is when their delayed entries are sent, and ``confirm_reads_at`` is when they are asked to
    confirm reads. Each is `FOREVER` while nothing is delayed.

    1. The set of standbys, ``nodes``, is fixed while entries are delayed, and empty otherwise.
    """

    __slots__ = (
        "_distant_above",
        "_last_active",
        "_last_active_since",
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
        self._last_active: Collection[NodeId] = ()  # the nodes in the quorum that was chosen last
        self._last_active_since = raft.now

    def update_distances(self, followers: Collection[FollowerProgress]) -> float:
        """Recompute which followers are distant. Return the round trip to the nearest quorum."""
        raft = self._raft
        nearest, round_trip = {raft.id: True}, 0.0
        recently = raft.now - 2 * raft.config.heartbeat_interval
        for p in sorted(followers, key=lambda p: (p.last_response < recently, p.witness, p.round_trip)):
            if vote_result(raft.configuration, nearest) is _VOTE_WON:
                break
            nearest[p.node], round_trip = True, max(round_trip, p.round_trip)
        limit = round_trip * DISTANT_FACTOR + DISTANT_MARGIN_SECONDS
        self._distant_above = limit if any(p.round_trip > limit for p in followers) else FOREVER
        return round_trip

    def choose_standbys(self, followers: Collection[FollowerProgress]) -> frozenset[NodeId]:
        """Return the followers that the quorum does not need.

        The quorum is filled from the followers that responded recently: near ones before distant ones, then by
        highest match index. A follower that falls behind therefore swaps places with a standby that is further ahead.
        There are no standbys unless a quorum has responded recently and is known to match.
        """
        raft = self._raft
        if not raft.config.standby_delay:
            return NO_STANDBYS
        recently = raft.now - 2 * raft.config.heartbeat_interval
        if self._distant_above != FOREVER:
            self._flag_overtaken(followers)
        matching = []
        for p in followers:
            if p.state is REPLICATE:
                is_distant = p.round_trip > self._distant_above or raft.now < p.overtaken_until
                matching.append((p.last_response < recently, p.witness, is_distant, -p.match, p.node))
        matching.sort()
        needed = {raft.id: True}
        while matching:
            is_silent, _, _, _, node = matching.pop(0)
            if is_silent:
                break
            needed[node] = True
            if vote_result(raft.log.configurations.newest, needed) is _VOTE_WON:
                if needed != self._last_active:
                    self._last_active, self._last_active_since = needed, raft.now
                return frozenset(map(_get_node_id, matching))
        return NO_STANDBYS

    def _flag_overtaken(self, followers: Collection[FollowerProgress]) -> None:
        """Treat a near follower as distant for a while if it was in the quorum and still fell behind a distant one."""
        if self._raft.now - self._last_active_since < self._raft.config.standby_delay:
            return  # a former standby is still catching up
        distant_match = max((p.match for p in followers if p.round_trip > self._distant_above), default=0)
        for p in followers:
            if p.match < distant_match and p.node in self._last_active:
                p.overtaken_until = self._raft.now + self._raft.config.election_timeout

    def delay_entries(self, nodes: frozenset[NodeId]) -> None:
        """Delay entries for ``nodes`` by `RaftConfig.standby_delay`. An empty set ends the delay."""
        self.nodes = nodes
        self.send_entries_at = self._raft.now + self._raft.config.standby_delay if nodes else FOREVER

    def delay_reads(self) -> None:
        """Give the other followers `RaftConfig.standby_delay` to confirm reads before contacting the standbys."""
        self.confirm_reads_at = self._raft.now + self._raft.config.standby_delay

    def flush(self) -> None:
        """Send the delayed entries at the next opportunity, because the quorum may now need these followers."""
        if self.send_entries_at != FOREVER:
            self.send_entries_at = self._raft.now
