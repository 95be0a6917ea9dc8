"""A leader's part in the agreement on results, once it has taken over."""

from collections import defaultdict
from dataclasses import dataclass

from rayraft.machine.checks.observer import CommandObserver
from rayraft.machine.checks.results import Checksum
from rayraft.machine.hashing.state_digests import StateDigests
from rayraft.raft.leader import LeaderRole
from rayraft.raft.progress import FollowerProgress
from rayraft.raft.quorum import VoteResult, committed_index, vote_result
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NodeId
from rayraft.replica.agreement.acceptor import Acceptor
from rayraft.replica.agreement.messages import Objection, Proposal, Report, Send
from rayraft.replica.faults.health import StateHealth
from rayraft.replica.snapshots.compaction import Compaction

STANDBY_WAIT_SECONDS = 0.005  # for the followers that made the commit, before the standbys get the entries too
OBJECTION_WAIT_HEARTBEATS = 3  # for the other followers' opinions


@dataclass(slots=True)
class Peer:
    proposed: int = 0  # the index of the last checksum that it was sent
    matched: int = 0
    awaited: int = 0


@dataclass(eq=False, repr=False)
class ResultLeader:
    """Proposes this node's results to the followers, and advances `Acceptor.agreed` as they match.

    If a follower has other results, the leader *imposes* its state: it salts its checksum (`ResultChain`) and takes a
    snapshot, which each follower must then load to match again.

    1. Only checksums from this term's no-op on are proposed and counted.
    2. A salted checksum is agreed only once this node has recorded a snapshot with that salt too.
    3. A witness is asked only for what all responsive voters that have the state have matched.
    """

    _raft: Raft
    _leading: LeaderRole
    _observer: CommandObserver
    _digests: StateDigests
    _acceptor: Acceptor
    _health: StateHealth
    _compaction: Compaction
    _send: Send

    def __post_init__(self) -> None:
        self._chain = self._observer.results
        self._peers = defaultdict[NodeId, Peer](Peer)
        self._has_new_votes = True
        self._snapshot_index = self._compaction.recorded_index  # as the followers know it
        self._snapshot_retry_at = 0.0
        self._objections: dict[NodeId, Objection] = {}
        self._decide_at = FOREVER  # about those
        self._has_yielded = False
        self._must_impose = False
        self._divergence_index = self._raft.log.applied  # of the last comparison of whole states that was acted on
        self._flush_at = FOREVER
        self._resend_at = FOREVER
        self.next_due = FOREVER

    @property
    def has_new_snapshot(self) -> bool:
        """Whether a snapshot that the followers may be waiting for has been recorded since `advance`."""
        return self._chain.salted_at > self._snapshot_index and self._compaction.recorded_index > self._snapshot_index

    def on_report(self, node: NodeId, report: Report) -> None:
        peer = self._peers[node]
        peer.matched = report.matched
        peer.awaited = max(peer.awaited, report.awaited)
        self._has_new_votes = True
        objection = report.objection
        if objection is None or node not in self._leading.progress:
            return
        if objection.checksum.entry >= self._chain.salted_at and not self._chain.must_salt:  # it is not settled yet
            self._objections[node] = objection
            wait = OBJECTION_WAIT_HEARTBEATS * self._raft.config.heartbeat_interval
            self._decide_at = min(self._decide_at, self._raft.now + wait)

    def announce_commit(self) -> None:
        """Let the followers apply the committed entries while this node does."""
        for node, progress in self._leading.progress.items():
            if progress.sent_commit_index < progress.match:
                self._send(node, Proposal(self._leading.take_commit_for(progress)))

    def impose(self) -> None:
        self._must_impose = True

    def advance(self) -> bool:
        """Do what is due. Return whether an entry was appended to the log."""
        now = self._raft.now
        latest = self._chain.latest
        if latest.entry > self._health.matched_results:
            self._health.matched_results = latest.entry
            self._has_new_votes |= not self._leading.progress or len(self._raft.configuration.voters) == 1
        must_resend = now >= self._resend_at
        if self._chain.salted_at > self._snapshot_index:
            must_resend |= self._save_salted_state()
        if self._has_new_votes or must_resend:
            self.count_votes()
        self._propose(must_resend)
        if self._objections:
            self._decide_on_objections()
        if self._health.divergence is not None:
            self._settle_divergence()
        has_appended = self._must_impose and self._append_salted_entry()
        self._schedule(now, must_resend)
        return has_appended

    # --- the usual case -----------------------------------------------------------------------------------------------

    def _own_vote(self) -> int:
        if self._chain.salted_at > self._snapshot_index:  # invariant 2
            return self._snapshot_index
        return self._chain.latest.entry

    def count_votes(self) -> None:
        """Advance `Acceptor.agreed` as far as a majority has matched."""
        self._has_new_votes = False
        votes = {node: peer.matched for node, peer in self._peers.items()}
        own_vote = votes[self._raft.id] = self._own_vote()
        index = min(own_vote, committed_index(self._raft.configuration, votes))
        checksum = self._chain.at(index)
        if checksum.entry > self._acceptor.agreed and checksum.entry >= self._leading.noop_index:
            self._acceptor.accept(checksum)
            self._acceptor.agreed = checksum.entry
            self._chain.to_log = checksum
            self._flush_at = self._resend_at = FOREVER

    def _propose(self, must_resend: bool) -> None:
        agreed = self._acceptor.agreed
        for node, progress in self._leading.progress.items():
            peer = self._peers[node]
            is_awaited = 0 < peer.awaited <= agreed
            if progress.match <= peer.proposed and not (must_resend or is_awaited):
                continue
            index = min(progress.match, self._index_for_witness()) if progress.witness else progress.match
            checksum = self._chain.at(index)
            if checksum.entry < self._leading.noop_index:
                continue
            is_due = checksum.entry > peer.proposed or (must_resend and checksum.entry > peer.matched)
            if is_due or is_awaited:
                self._send_proposal(progress, peer, checksum)

    def _send_proposal(self, progress: FollowerProgress, peer: Peer, checksum: Checksum) -> None:
        agreed = self._acceptor.agreed
        peer.proposed = checksum.entry
        if peer.awaited <= agreed:
            peer.awaited = 0
        samples = [] if progress.witness else self._observer.samples_between(peer.matched, checksum.entry)
        commit = self._leading.take_commit_for(progress)
        proposal = Proposal(commit, checksum, agreed, self._chain.salted_at, self._snapshot_index, samples)
        self._send(progress.node, proposal)

    def _responsive_voters(self) -> list[NodeId]:
        """Return the other voters that have the state and respond."""
        return [node for node in self._raft.responsive_peers if self._leading.may_lead(node)]

    def _index_for_witness(self) -> int:
        """Return what only lacks the votes of witnesses to be agreed, or 0 (invariant 3)."""
        index = min([self._own_vote(), *(self._peers[node].matched for node in self._responsive_voters())])
        return index if index > self._acceptor.agreed else 0

    def _schedule(self, now: float, has_resent: bool) -> None:
        if self._acceptor.agreed >= self._chain.latest.entry and not self._must_impose:
            self._flush_at = self._resend_at = FOREVER
        elif self._resend_at == FOREVER or has_resent:
            self._resend_at = now + self._raft.config.heartbeat_interval
            self._flush_at = now + STANDBY_WAIT_SECONDS
        elif now >= self._flush_at:
            self._flush_at = FOREVER
            self._leading.standbys.flush()
        self.next_due = min(self._flush_at, self._resend_at, self._decide_at)

    # --- when results differ ------------------------------------------------------------------------------------------

    def _decide_on_objections(self) -> None:
        """Impose this node's state, unless a majority has agreed on other results."""
        objections = self._objections
        indexes = {objection.checksum.entry for objection in objections.values()}
        may_be_outvoted = min(indexes) > self._acceptor.agreed and not self._has_yielded
        has_all_opinions = len(indexes) == 1 and objections.keys() >= {*self._responsive_voters()}
        if may_be_outvoted and not has_all_opinions and self._raft.now < self._decide_at:
            return
        self._objections = {}
        self._decide_at = FOREVER
        if may_be_outvoted and self._yield_to_majority(objections):
            return

        self._must_impose = True
        # Other packages can hash an equal result differently, which says nothing about the command.
        comparable = [each for each in objections.values() if each.digest_tag == self._digests.tag]
        if comparable:
            most_precise = min(comparable, key=lambda each: (not each.is_from_sample, len(each.commands)))
            for command in most_precise.commands:
                self._observer.mark_nondeterministic(command, is_certain=most_precise.is_from_sample)

    def _yield_to_majority(self, objections: dict[NodeId, Objection]) -> bool:
        """Hand over if a majority has the same results, since the fault may then be in this node's memory."""
        for node, objection in objections.items():
            alike = {other: each.checksum == objection.checksum for other, each in objections.items()}
            is_majority = vote_result(self._raft.configuration, alike) is VoteResult.WON
            may_transfer = self._leading.may_lead(node) and self._leading.transfer is None
            if is_majority and may_transfer and not self._chain.has(objection.checksum):
                self._has_yielded = True
                self._raft.transfer_leadership(node)
                return True
        return False

    def _settle_divergence(self) -> None:
        """Impose this node's state if a comparison of whole states has found no majority."""
        divergence = self._health.divergence
        if divergence is not None and divergence.index > self._divergence_index and not divergence.by_majority:
            self._divergence_index = divergence.index
            self._must_impose = True

    def _append_salted_entry(self) -> bool:
        """A checksum that was proposed must not change, so the salt needs an entry of its own."""
        if self._leading.transfer is not None or self._leading.uncommitted_window.full:
            return False
        self._must_impose = False
        self._chain.must_salt = True
        self._raft.propose_noop()
        return True

    def _save_salted_state(self) -> bool:
        """Work toward a snapshot that has the last salt. Return whether a newer snapshot has been recorded."""
        compaction = self._compaction
        has_new_snapshot = self.has_new_snapshot
        self._snapshot_index = compaction.recorded_index
        is_needed = self._chain.salted_at > max(self._snapshot_index, compaction.unverified_snapshot_index)
        must_back_off = bool(compaction.last_snapshot_error) and self._raft.now < self._snapshot_retry_at
        if is_needed:
            compaction.cancel_background_save()
        if is_needed and not compaction.is_saving_snapshot and not must_back_off:
            self._snapshot_retry_at = self._raft.now + self._raft.config.election_timeout
            compaction.request_snapshot()
        return has_new_snapshot
