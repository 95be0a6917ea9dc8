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
_VOTE_WON = VoteResult.WON
_get_node_id = itemgetter(-1)


class Standbys:
    """The followers that a leader does not need for its quorum (standbys), whose messages it delays and batches.

    ``send_entries_at`` is when their delayed entries are sent, and ``confirm_reads_at`` is when they are asked to
    confirm reads. Each is `FOREVER` while nothing is delayed.

    1. The set of standbys, ``nodes``, is fixed while entries are delayed, and empty otherwise.
    """

    __slots__ = ("_raft", "confirm_reads_at", "nodes", "send_entries_at")

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.nodes = NO_STANDBYS
        self.send_entries_at = FOREVER
        self.confirm_reads_at = FOREVER

    def choose_standbys(self, followers: Collection[FollowerProgress]) -> frozenset[NodeId]:
        """Return the followers that the quorum does not need.

        The quorum is filled from the followers that responded recently, highest match index first. A follower that
        falls behind therefore swaps places with a standby that is further ahead. There are no standbys unless a quorum
        has responded recently and is known to match.
        """
        raft = self._raft
        if not raft.config.standby_delay:
            return NO_STANDBYS
        recently = raft.now - 2 * raft.config.heartbeat_interval
        matching = []
        for p in followers:
            if p.state is REPLICATE:
                matching.append((p.last_response < recently, p.witness, -p.match, p.node))
        matching.sort()
        needed = {raft.id: True}
        while matching:
            is_silent, _, _, node = matching.pop(0)
            if is_silent:
                break
            needed[node] = True
            if vote_result(raft.log.configurations.newest, needed) is _VOTE_WON:
                return frozenset(map(_get_node_id, matching))
        return NO_STANDBYS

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
