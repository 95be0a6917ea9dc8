"""Fast failover: shortcuts that elect a new leader within milliseconds of a crash.

All surviving nodes learn at about the same time that the leader's process has exited (`Raft.report_down`). An election
is not disruptive at that point, so they do not wait for the election timeout:

- They campaign one after another, in order of node ID.
- The others send unsolicited pre-votes to the first candidate, which saves it a round trip.
- If several campaign at once, those that cannot win or come later in the order withdraw.
- A node backs off after each failed pre-vote, because its requests delay the responses that would elect another node.
- The winner knows where the other logs end, and replicates from there without probing.

Only `Elections` grants and counts votes. The shortcuts affect only pre-votes, timers and hints.
"""

from typing import TYPE_CHECKING

from rayraft.raft.lease import NEVER
from rayraft.raft.ready import Role
from rayraft.raft.types import NO_NODE, NodeId, RequestVote, VoteResponse

if TYPE_CHECKING:
    from rayraft.raft.elections import Elections
    from rayraft.raft.raft import Raft

ELECTION_GRACE_SLOTS = 10  # stagger intervals that an election in progress may take
MAX_BACKOFF_DOUBLINGS = 5


class Failover:
    """One node's fast-failover state, active from `Raft.report_down` until a leader is elected or ``expires_at``
    passes.

    Before it learns of a crash, a node keeps the messages from nodes that learned of it earlier, in
    ``early_vote_request`` and ``unsolicited_pre_votes``. `Elections` clears both when a leader makes contact.
    """

    def __init__(self, elections: Elections, raft: Raft) -> None:
        self._elections = elections
        self._raft = raft
        self.expires_at = NEVER  # reset when a leader is elected
        self.crashed_leader = NO_NODE  # the leader that crashed
        self.crashed_leader_term = 0  # the term of the crashed leader
        self.pre_vote_rounds = 0  # pre-vote rounds started since the crash
        self.peer_log_tails: dict[NodeId, tuple[int, int]] = {}  # the last index and term that each survivor reported
        # The last pre-vote request that arrived while the leader appeared to be alive.
        self.early_vote_request: RequestVote | None = None
        self.unsolicited_pre_votes: dict[NodeId, VoteResponse] = {}  # unsolicited pre-votes from other nodes

    @property
    def active(self) -> bool:
        """Return whether the leader is known to have crashed and has no successor yet."""
        return self._raft.now < self.expires_at

    def begin(self, crashed: NodeId, start: float) -> None:
        """Schedule this node's campaign relative to ``start``, and offer a pre-vote to the first candidate.

        ``start`` is the earliest time for an election: now, or when this node's promise not to vote ends.
        """
        raft = self._raft
        elections = self._elections
        self.expires_at = start + raft.config.election_timeout
        self.crashed_leader = crashed
        self.crashed_leader_term = raft.term
        self.pre_vote_rounds = 0
        self.peer_log_tails = {}
        rivals = raft.configuration.all_voters() - frozenset(raft.configuration.witnesses) - {crashed}
        rivals_ahead = sum(rival < raft.id for rival in rivals)  # nodes campaign in order of ID
        elections.election_deadline = start + rivals_ahead * raft.config.crash_stagger
        if self.early_vote_request is not None:  # another node noticed the crash first
            elections.on_request_vote(self.early_vote_request)
        elif rivals_ahead > 0 and not elections.has_promised_not_to_vote():
            first_candidate = min(rivals)
            elections.send_vote_response(first_candidate, raft.term + 1, granted=True, pre_vote=True)

    def end(self) -> None:
        """End the failover, because a leader has been elected."""
        self.expires_at = NEVER
        self.peer_log_tails = {}

    # --- as a candidate -----------------------------------------------------------------------------------------------

    def campaign_backoff_slots(self) -> int:
        """Return the minimum wait before campaigning again, in multiples of `RaftConfig.crash_stagger`.

        A newer term means that this node or another is already collecting votes, and yet another term would only
        disrupt a slow election. Otherwise the delay doubles with each failed pre-vote.
        """
        if self._raft.term > self.crashed_leader_term:
            return ELECTION_GRACE_SLOTS
        failed_rounds = max(self.pre_vote_rounds - 1, 0)  # all but the current one
        doublings = min(failed_rounds, MAX_BACKOFF_DOUBLINGS)
        return 1 << doublings

    @property
    def crashed_node_to_skip(self) -> NodeId:
        """Return the crashed node to leave out of vote requests, or `NO_NODE`."""
        return self.crashed_leader if self.active else NO_NODE

    def record_log_tail(self, message: RequestVote | VoteResponse) -> None:
        """During a failover, remember where the sender's log ends, so that a new leader need not probe it."""
        if self.expires_at != NEVER:  # unlike `active`, this holds until a leader is elected
            self.peer_log_tails[message.src] = (message.last_index, message.last_term)

    # --- as a voter ---------------------------------------------------------------------------------------------------

    def yield_to_rival_candidate(self, rival: RequestVote) -> bool:
        """Return whether to grant ``rival`` a pre-vote. If so, this node abandons its own pre-vote round.

        The caller has checked that the rival's log is at least as up to date. When the logs are equal, the node with
        the lowest ID goes first. Outside a failover, or in a real election, this node grants it and abandons nothing.
        """
        raft = self._raft
        if not self.active:
            return True
        if raft.role is Role.CANDIDATE:  # a real election is not abandoned for a pre-vote
            return True
        has_equal_log = rival.last_term == raft.log.last_term() and rival.last_index == raft.log.last_index()
        if raft.role is Role.PRE_CANDIDATE and has_equal_log and raft.id < rival.src:
            return False
        raft.become_leaderless_follower()
        self._elections.reset_timer()
        return True

    def on_rival_rejected(self, rival: RequestVote) -> None:
        """Continue this node's campaign, because candidate ``rival`` cannot win or is due to campaign later."""
        if not self.active:
            return
        if self._raft.role is Role.FOLLOWER:
            self._elections.campaign_on_next_tick()
        elif self._raft.role is Role.PRE_CANDIDATE and rival.term == self._raft.term + 1:
            self._elections.record_vote(rival.src, granted=True)  # the rival would grant this node's request
