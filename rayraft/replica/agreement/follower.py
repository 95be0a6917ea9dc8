"""A follower's part in the agreement on results, for one term."""

from dataclasses import dataclass

from rayraft.machine.checks.observer import CommandObserver, differing_commands
from rayraft.machine.hashing.state_digests import StateDigests
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NO_NODE
from rayraft.replica.agreement.acceptor import Acceptor
from rayraft.replica.agreement.messages import Answer, Objection, Proposal, Question, Report, Send
from rayraft.replica.faults.health import StateHealth
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.exchange import SnapshotExchange

MAX_WAITING_PROPOSALS = 8


@dataclass(eq=False, repr=False)
class ResultFollower:
    """Compares the leader's proposals with this node's results, and fetches the leader's snapshot if they differ.

    A follower that differs goes on applying entries until that snapshot has arrived. Its state is a valid one for as
    long as no caller has heard otherwise, and the group may need it if the leader fails first.

    1. It accepts only proposals of the current term, so none after it has answered a later leader's question.
    2. After an objection, it accepts nothing more until its state has been replaced.
    """

    _raft: Raft
    _observer: CommandObserver
    _digests: StateDigests
    _acceptor: Acceptor
    _health: StateHealth
    _compaction: Compaction
    _exchange: SnapshotExchange
    _send: Send

    def __post_init__(self) -> None:
        self._chain = self._observer.results
        self._question: Question | None = None
        self._proposals: list[Proposal] = []  # for entries that are not applied yet
        self._objection: Objection | None = None
        self._reported_matched = 0
        self._reported_awaited = 0
        self.next_due = FOREVER  # when to remind the leader of this node

    def on_question(self, question: Question) -> None:
        self._raft.log.commit_to(question.commit)
        self._question = question

    def on_proposal(self, proposal: Proposal) -> None:
        self._raft.log.commit_to(proposal.commit)
        if not proposal.checksum.entry:
            return
        if len(self._proposals) >= MAX_WAITING_PROPOSALS:  # the oldest ones stay, so that a slow node gets to some
            self._proposals.pop()
        self._proposals.append(proposal)

    def on_restored(self) -> None:
        self._objection = None

    def advance(self, awaited: int) -> None:
        """Respond to what can be judged by now. ``awaited`` is the index that the oldest held reply needs, or 0."""
        raft = self._raft
        if raft.leader == NO_NODE or raft.is_blocked_by_sync:  # an answer is a promise, so the term must be durable
            self.next_due = FOREVER
            return
        if self._question is not None:
            self._answer(self._question)
        if self._health.halted is not None:
            self._proposals.clear()
            self.next_due = FOREVER
            return

        must_report = False
        while self._proposals and self._proposals[0].checksum.entry <= raft.log.applied:
            must_report |= self._judge(self._proposals.pop(0))
        matched = self._health.matched_results
        latest = self._chain.latest.entry
        if raft.now >= self.next_due:  # a message was lost, or the leader does not know that this node has restarted
            self.next_due = FOREVER
            self._reported_awaited = 0
            awaited = awaited or (latest if matched < latest else 0)
        if must_report or matched != self._reported_matched or awaited > self._reported_awaited:
            self._reported_matched = matched
            self._reported_awaited = awaited
            self._send(raft.leader, Report(matched, awaited, self._objection))
        if matched >= latest and not awaited:
            self.next_due = FOREVER
        elif self.next_due == FOREVER:
            self.next_due = raft.now + raft.config.heartbeat_interval

    def _answer(self, question: Question) -> None:
        """Answer once this node can tell whether it has the results, or knows that it has no usable state."""
        raft = self._raft
        halt = self._health.halted
        if halt is None and raft.log.applied < question.checksum.entry:
            return
        if halt is not None and halt.rebuild_snapshot is not None:
            return
        self._question = None
        has_results = halt is None and raft.stores_data and self._chain.has(question.checksum)
        self._send(raft.leader, Answer(self._acceptor.accepted, question.checksum, has_results))

    def _judge(self, proposal: Proposal) -> bool:
        """Accept the proposal, object to it, or ask for a snapshot. Return whether the leader needs a report."""
        checksum = proposal.checksum
        matched = self._health.matched_results
        if self._raft.is_witness:  # it computes nothing, but can tell the next leader what callers have heard
            self._acceptor.match(checksum)
            return True
        if not self._raft.stores_data or checksum.entry < self._chain.history[0].entry:
            return False

        has_results = self._chain.has(checksum)
        if not has_results and proposal.salted_at > matched:
            self._fetch_snapshot(proposal)
            return False
        if self._health.wanted_snapshot:
            return False
        if self._objection is not None and self._objection.is_from_sample:
            return True
        culprits = differing_commands(self._observer.samples, proposal.samples) if proposal.samples else []
        if culprits or not has_results:
            self._object(proposal, culprits)
        elif self._objection is None:
            self._acceptor.match(checksum)
            self._acceptor.agreed = max(self._acceptor.agreed, min(checksum.entry, proposal.agreed))
        return True

    def _object(self, proposal: Proposal, culprits: list[str]) -> None:
        index = proposal.checksum.entry
        if culprits:  # the checksum may be equal, so it must show from here on that the state is not
            self._chain.must_salt = True
            commands = culprits
        elif self._objection is not None:  # later commands may differ only as a consequence
            commands = self._objection.commands
        else:
            commands = self._chain.commands_between(self._health.matched_results, index)
        self._objection = Objection(self._chain.at(index), commands, bool(culprits), self._digests.tag)

    def _fetch_snapshot(self, proposal: Proposal) -> None:
        health = self._health
        if not health.wanted_snapshot:
            # A snapshot is named by its index, so the leader's must not meet one of this node's own.
            self._compaction.abandon_snapshot()
            health.wanted_snapshot = max(proposal.salted_at, self._compaction.recorded_index + 1)
        is_being_saved = proposal.snapshot < health.wanted_snapshot <= proposal.salted_at
        if not is_being_saved:
            self._exchange.request_snapshot(health.wanted_snapshot)
