"""Leader election: the election timer, pre-votes, votes, and the promise that backs a leader's lease.

"§" refers to the extended Raft paper, and "thesis" to Ongaro's dissertation.

A fast failover is the short period after a report that the leader has crashed. In it, nodes campaign in order of ID at
short intervals, and offer pre-votes without being asked (`failover`). A log's tail is its last index and term.
"""

import random
from typing import TYPE_CHECKING

import msgspec

from rayraft.raft.failover import Failover
from rayraft.raft.lease import NEVER
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.ready import Role
from rayraft.raft.types import NO_INDEX, NO_NODE, NO_TERM, NodeId, RequestVote, VoteResponse

if TYPE_CHECKING:
    from rayraft.raft.raft import Raft


class Elections:
    """The election state of one node, kept for the lifetime of its process.

    Invariants (`check` verifies 5; the simulator verifies the others):

    1. A node votes once per term (§5.2), for a candidate whose log is at least as up to date as its own (§5.4.1).
    2. Only voters in the current configuration campaign, and witnesses never do. A voter that this configuration
       removes may campaign until the removal is committed (thesis §4.2.2).
    3. By responding to a leader, a node promises not to campaign or vote for one election timeout, unless that leader
       transfers leadership (thesis §6.4.1, §3.10). A restarted node waits equally long, because it may have made such a
       promise before the restart.
    4. A pre-vote changes neither the term nor the vote of any node (thesis §9.6).
    5. Votes are counted until there is a leader, and then discarded.
    """

    def __init__(self, raft: Raft, rng: random.Random) -> None:
        """Start the election timer. After a restart, also assume a promise not to vote (invariant 3)."""
        self._raft = raft
        self._rng = rng
        self._votes: dict[NodeId, bool] = {}
        self._vote_request: RequestVote | None = None  # the most recent vote request sent
        # The last contact with this term's leader. It lies in the future during an idle leader's announced silence.
        self._last_leader_contact = NEVER
        self.just_quiesced = False  # whether the leader has announced quiescence since the last tick
        self._no_vote_until = NEVER  # when the promise to the leader ends
        has_run_before = raft.term != NO_TERM
        if has_run_before:  # it may have made a promise, so it waits for one full promise period
            self._no_vote_until = raft.now + raft.config.election_timeout
        self.no_vote_promise_renewed = False  # whether the leader has made contact since the last `Raft.ready`
        self.is_suspended = False  # set by the caller to keep this node from campaigning
        self._failover = Failover(self, raft)
        self.election_deadline = raft.now  # when to campaign, unless a leader makes contact first
        self.reset_timer()

    # --- campaigning (§5.2, thesis §9.6) ------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Start an election. A node that is not allowed to campaign checks whether it was removed instead.

        An election begins with a pre-vote (thesis §9.6), so a partitioned node does not disrupt the group.
        """
        raft = self._raft
        if raft.is_leader or self.is_suspended or self.has_promised_not_to_vote():
            self.reset_timer()  # try again after another timeout
        elif not self._may_campaign():
            # It has lost contact with the leader, possibly because it was removed and never told.
            self.reset_timer()
            raft.set_leader(NO_NODE)
            if not raft.removed:
                self._check_if_removed()
        else:
            self._become_pre_candidate()

    def _may_campaign(self) -> bool:
        """Return whether this node's membership allows it to campaign (invariant 2)."""
        raft = self._raft
        if raft.removed:
            return False
        if raft.id in raft.configuration.all_voters():
            return not raft.is_witness
        # The newest configuration may remove this node without being committed. If no other node has that entry, only
        # this node can win (thesis §4.2.2).
        committed = raft.log.configurations.in_effect_at(raft.log.commit)
        return raft.id in committed.all_voters() and raft.id not in committed.witnesses

    def _check_if_removed(self) -> None:
        """Request a pre-vote for term 0. It is never granted, but the response may be `Removed`."""
        raft = self._raft
        for node in raft.configuration.all_voters() - {raft.id}:
            request = RequestVote(NO_TERM, raft.id, node, last_index=NO_INDEX, last_term=NO_TERM, pre_vote=True)
            raft.send_after_persist(request)

    def _become_pre_candidate(self) -> None:
        """Ask the voters whether they would vote for this node in the next term."""
        raft = self._raft
        raft.become_pre_candidate()
        self._failover.pre_vote_rounds += 1
        self._request_votes(raft.term + 1, pre_vote=True)

    def _become_candidate(self, *, transfer: bool = False) -> None:
        """Start a new term and request real votes. ``transfer`` means that the leader asked for this election."""
        raft = self._raft
        raft.become_candidate()
        self._request_votes(raft.term, pre_vote=False, transfer=transfer)

    def _request_votes(self, term: int, *, pre_vote: bool, transfer: bool = False) -> None:
        """Start a round of votes or pre-votes for ``term``, and ask every voter whose answer is not known yet."""
        raft = self._raft
        self.reset_timer()
        self._votes = {raft.id: True}
        if pre_vote and self._failover.active:  # after a crash, other nodes offer their pre-votes unasked
            for offer in self._failover.unsolicited_pre_votes.values():
                if self._is_valid_pre_vote(offer):
                    self._votes[offer.src] = True
        # Each copy of this request gets its receiver when it is sent.
        self._vote_request = RequestVote(
            term, raft.id, NO_NODE, raft.log.last_index(), raft.log.last_term(), pre_vote, transfer
        )
        voters_to_ask = raft.configuration.all_voters() - self._votes.keys() - {self._failover.crashed_node_to_skip}
        for node in voters_to_ask:
            raft.send_after_persist(msgspec.structs.replace(self._vote_request, dst=node))
        self._count_votes()  # the votes so far may already be a quorum

    def on_reachable(self, node: NodeId) -> None:
        """Resend the vote request that ``node`` may have missed while it was unreachable."""
        raft = self._raft
        is_campaigning = raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE)
        is_vote_outstanding = node in raft.configuration.all_voters() and node not in self._votes
        if is_campaigning and is_vote_outstanding and self._vote_request is not None:
            raft.send_after_persist(msgspec.structs.replace(self._vote_request, dst=node))

    def _count_votes(self) -> None:
        """Act on a decided round: a won pre-vote starts the election, a won election leads, and a loss ends both."""
        raft = self._raft
        result = vote_result(raft.configuration, self._votes)
        if result is VoteResult.WON and raft.role is Role.PRE_CANDIDATE:
            self._become_candidate()
        elif result is VoteResult.WON:
            self._win_election()
        elif result is VoteResult.LOST:
            raft.become_leaderless_follower()

    @property
    def last_campaign_was_transfer(self) -> bool:
        """Whether this node's last campaign was triggered by a leadership transfer."""
        return self._vote_request is not None and self._vote_request.transfer

    def _win_election(self) -> None:
        """Become the leader, and pass on what a fast failover has learned about the other logs."""
        self._votes = {}
        tails = self._failover.peer_log_tails  # taken first, because ending the failover discards them
        self._failover.end()
        self._raft.become_leader(tails)

    def on_timeout_now(self) -> None:
        """Campaign without a pre-vote, because the leader is transferring leadership (thesis §3.10)."""
        if not self._raft.is_leader and self._may_campaign():
            self._become_candidate(transfer=True)

    def reset_timer(self) -> None:
        """Draw a new randomized election timeout (§5.2). It is much shorter during a fast failover."""
        raft = self._raft
        is_failing_over = raft.now < self._failover.expires_at
        if is_failing_over:
            shortest = self._failover.campaign_backoff_slots() * raft.config.crash_stagger
            longest = 3 * shortest
        else:
            shortest = raft.config.election_timeout
            longest = 2 * shortest
        timeout = shortest + (longest - shortest) * self._rng.random()
        self.election_deadline = raft.now + timeout

    def campaign_on_next_tick(self) -> None:
        """Campaign at the next tick, if this node is allowed to."""
        if self._may_campaign():
            self.election_deadline = self._raft.now

    # --- voting (§5.2, §5.4.1) ----------------------------------------------------------------------------------------

    def on_request_vote(self, message: RequestVote) -> None:
        """Grant the vote or pre-vote if it is available and the candidate's log is up to date (§5.4.1)."""
        raft = self._raft
        failover = self._failover
        failover.record_log_tail(message)
        has_newer_term = message.term > raft.term
        if has_newer_term and not message.transfer and self._has_live_leader():
            # Ignore the request and its term, so that a removed or partitioned node causes no disruption. Keep a
            # pre-vote request, because its sender may have noticed a crash that this node is about to learn of.
            failover.early_vote_request = message if message.pre_vote else None
            return
        if has_newer_term and not message.pre_vote:
            raft.become_follower(message.term, NO_NODE)

        is_available = self._vote_is_available(message)
        granted = is_available and raft.log.is_up_to_date(message.last_index, message.last_term)
        if granted and message.pre_vote:
            granted = failover.yield_to_rival_candidate(message)  # in a failover, this node's campaign may come first
        elif granted:
            raft.grant_vote(message.src)
            self.reset_timer()  # only when granting, so a rejected candidate cannot delay a viable one

        # A grant repeats the requested term, which in a pre-vote is not this node's. A rejection tells the current one.
        response_term = message.term if granted else raft.term
        self.send_vote_response(message.src, response_term, granted=granted, pre_vote=message.pre_vote)
        if is_available and not granted:  # the candidate's log is behind, or this node's campaign comes first
            failover.on_rival_rejected(message)

    def _vote_is_available(self, message: RequestVote) -> bool:
        """Return whether the requested vote is still available. A node has one vote per term (§5.2)."""
        raft = self._raft
        if message.pre_vote:  # it binds nobody, so any number of candidates can have one for a future term
            return message.term > raft.term
        if message.term != raft.term:
            return False
        # The promise to the leader holds even if another message has already raised this node's term.
        if self.has_promised_not_to_vote() and not message.transfer:
            return False
        if raft.vote == message.src:  # a repeated request gets the same answer
            return True
        return raft.vote == NO_NODE and raft.leader == NO_NODE  # a known leader has already won this term

    def send_vote_response(self, candidate: NodeId, term: int, *, granted: bool, pre_vote: bool) -> None:
        """Send ``candidate`` a response that grants or rejects its request."""
        raft = self._raft
        last_index = raft.log.last_index()
        last_term = raft.log.last_term()
        raft.send_after_persist(VoteResponse(term, raft.id, candidate, granted, pre_vote, last_index, last_term))

    def on_vote_response(self, message: VoteResponse) -> None:
        """Count a response that belongs to this node's current campaign, or follow the newer term that it reveals."""
        raft = self._raft
        # A granted pre-vote carries the proposed term, which no node has entered yet.
        is_granted_pre_vote = message.pre_vote and message.granted
        if message.term > raft.term and not is_granted_pre_vote:
            raft.become_follower(message.term, NO_NODE)
            return
        if is_granted_pre_vote and raft.role is Role.FOLLOWER:  # keep it for a campaign after a crash
            self._failover.unsolicited_pre_votes[message.src] = message

        if is_granted_pre_vote:
            is_for_this_campaign = raft.role is Role.PRE_CANDIDATE and self._is_valid_pre_vote(message)
        elif message.pre_vote:  # a rejection carries the voter's own term, which does not identify the round
            is_for_this_campaign = raft.role is Role.PRE_CANDIDATE
        else:
            is_for_this_campaign = raft.role is Role.CANDIDATE and message.term == raft.term
        if is_for_this_campaign:
            self._failover.record_log_tail(message)
            self.record_vote(message.src, granted=message.granted)

    def record_vote(self, voter: NodeId, *, granted: bool) -> None:
        """Record the response of ``voter``. Only its first response counts."""
        self._votes.setdefault(voter, granted)
        self._count_votes()

    def _is_valid_pre_vote(self, grant: VoteResponse) -> bool:
        """Return whether a granted pre-vote, solicited or not, is valid for this node's term and log (§5.4.1)."""
        own_tail = (self._raft.log.last_term(), self._raft.log.last_index())
        voter_tail = (grant.last_term, grant.last_index)
        return grant.term == self._raft.term + 1 and voter_tail <= own_tail

    # --- contact with the leader (thesis §4.2.3, §6.4.1) --------------------------------------------------------------

    def on_leader_contact(self) -> None:
        """Record contact with this term's leader, and renew the promise not to vote for one election timeout."""
        raft = self._raft
        self._last_leader_contact = raft.now
        self._no_vote_until = raft.now + raft.config.election_timeout
        self.no_vote_promise_renewed = True  # `Raft.ready` restarts the promise from a newer clock reading
        # The leader is alive, so the nodes that took it for crashed were wrong.
        self._failover.early_vote_request = None
        self._failover.unsolicited_pre_votes = {}
        self.reset_timer()

    def restart_quiescent_period(self, elapsed: float) -> None:
        """Restart the idle leader's heartbeat pause from now, because the last clock reading may be seconds old."""
        self.just_quiesced = False
        self._last_leader_contact += elapsed
        self.election_deadline += elapsed

    def quiesce(self, seconds: float) -> None:
        """Delay the election timer, because the idle leader will be silent for ``seconds`` longer than usual."""
        self._last_leader_contact += seconds
        self.election_deadline += seconds
        self.just_quiesced = True

    @property
    def quiesced(self) -> bool:
        """Return whether the idle leader is still within its announced pause between heartbeats."""
        return self._raft.leader != NO_NODE and self._last_leader_contact > self._raft.now

    def wake(self) -> None:
        """Expect heartbeats at the normal interval again, after an idle period with fewer heartbeats."""
        self._last_leader_contact = self._raft.now
        self.reset_timer()

    def start_no_vote_promise(self) -> None:
        """Start the period in which this node promises not to vote, as its response to the leader is sent.

        The clock may have been read well before the leader's message arrived. A promise counted from that reading would
        expire too early.
        """
        self._no_vote_until = self._raft.now + self._raft.config.election_timeout
        self.no_vote_promise_renewed = False

    def has_promised_not_to_vote(self) -> bool:
        """Return whether a leader's lease may depend on this node staying out of elections."""
        raft = self._raft
        if raft.config.max_clock_drift is None:  # leases are disabled
            return False
        return self.no_vote_promise_renewed or raft.now < self._no_vote_until

    def _has_live_leader(self) -> bool:
        """Return whether a leader made contact within the minimum election timeout, so no election is needed."""
        raft = self._raft
        heard = raft.leader != NO_NODE and raft.now - self._last_leader_contact < raft.config.election_timeout
        return heard or raft.is_leader or self.has_promised_not_to_vote()

    def on_leader_down(self, leader: NodeId) -> None:
        """Schedule an early election because ``leader`` appears to have crashed, but respect its lease."""
        self._last_leader_contact = NEVER
        earliest_election = self._no_vote_until if self.has_promised_not_to_vote() else self._raft.now
        self._failover.begin(leader, earliest_election)

    # --- other transitions --------------------------------------------------------------------------------------------

    def on_new_term(self) -> None:
        """Discard the pre-votes that were offered for an earlier term."""
        self._failover.unsolicited_pre_votes = {}

    def on_became_follower(self, leader: NodeId) -> None:
        """Discard the votes, because this node is now a follower. ``leader`` may be `NO_NODE`."""
        self._votes = {}
        if leader != NO_NODE:
            self._failover.end()

    def check(self) -> None:
        """Verify that votes are discarded once there is a leader (class invariant 5)."""
        assert not (self._raft.is_leader and self._votes), "5: a leader counts no votes"
