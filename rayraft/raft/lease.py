"""Leader leases and staleness bounds (thesis §6.4.1).

Every heartbeat and heartbeat response carries the sender's clock reading (``stamp``) and returns the peer's newest
stamp (``echo``). Each side therefore has a lower bound, on its own clock, for when the peer sent the message. Clocks
are never compared with each other. Only their rates matter, and `RaftConfig.max_clock_drift` bounds the difference.
"""

from collections.abc import Mapping

from rayraft.raft.quorum import committed_index
from rayraft.raft.types import Configuration, NodeId

NEVER = float("-inf")


def lease_start(
    configuration: Configuration, confirmed_at: Mapping[NodeId, float], leader: NodeId, now: float
) -> float:
    """Return the latest time on the leader's clock at which a quorum is known to have followed it.

    ``confirmed_at`` maps each follower to the send time of the newest heartbeat it has acknowledged, or `NEVER`. By
    acknowledging, the follower promised not to vote for one election timeout on its own clock, so no other leader can
    exist before then.
    """
    confirmed_with_leader = {**confirmed_at, leader: now}
    return committed_index(configuration, confirmed_with_leader)  # the quorum arithmetic works for times too


class StalenessBound:
    """An upper bound on the staleness of a follower's state.

    A heartbeat asserts that, ``age`` seconds before it was sent, its sender was the leader and nothing above ``newest``
    was committed. It was sent after the follower stamp that it echoes. A state that has applied ``newest`` therefore
    contains every write acknowledged up to ``age`` seconds before that stamp.

    1. ``_fresh_as_of`` never decreases while the follower runs, because applied entries stay applied.
    """

    __slots__ = ("_fresh_as_of", "_unapplied_commit_index", "_unapplied_commit_time")

    def __init__(self) -> None:
        self._fresh_as_of = NEVER
        # A bound that waits for its entries: once this index is applied, the state is fresh as of this time.
        self._unapplied_commit_index = 0
        self._unapplied_commit_time = NEVER

    def record_commit(self, commit: int, moment: float, applied: int) -> None:
        """Record that nothing above ``commit`` was committed at time ``moment`` on this node's clock.

        The bound takes effect once ``applied``, the node's applied index, has reached ``commit``.
        """
        self.fresh_as_of(applied)  # adopts the waiting bound if it is applied, before it is replaced below
        if commit <= applied:
            self._fresh_as_of = max(self._fresh_as_of, moment)
        elif self._unapplied_commit_index <= applied:
            # Replace only an applied bound: an earlier one that is still pending is closer to being applied.
            self._unapplied_commit_index = commit
            self._unapplied_commit_time = moment

    def fresh_as_of(self, applied: int) -> float:
        """Return the local time up to which the state contains every acknowledged write, or -inf if unknown."""
        if self._unapplied_commit_index <= applied:
            self._fresh_as_of = max(self._fresh_as_of, self._unapplied_commit_time)
        return self._fresh_as_of
