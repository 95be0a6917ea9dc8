"""A new leader makes sure that its state has every result that a caller may have heard."""

import enum
from collections.abc import Callable
from dataclasses import dataclass

from rayraft.machine.checks.results import Checksum, ResultChain
from rayraft.raft.leader import LeaderRole
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NodeId
from rayraft.replica.agreement.acceptor import Acceptor
from rayraft.replica.agreement.messages import Answer, Question, Send
from rayraft.replica.faults.health import HaltReason, StateHealth
from rayraft.replica.faults.replay_check import ReplayCheck


class Finding(enum.Enum):
    UNDECIDED = enum.auto()
    SAME_RESULTS = enum.auto()
    TOLERATED = enum.auto()  # the results differ, but no node has better ones, and the difference is allowed


@dataclass(eq=False, repr=False)
class Takeover:
    """Finds the latest checksum that a majority of the nodes know of, as the first phase of Paxos does.

    Every result that a caller has heard was accepted by a majority, so that checksum covers it. If this node lacks
    those results, it hands over to a node that has them. If no node does, all have replayed the log differently, and
    the `ReplayCheck` decides whether this one may serve.
    """

    _raft: Raft
    _leading: LeaderRole
    _chain: ResultChain
    _acceptor: Acceptor
    _health: StateHealth
    _replay_check: ReplayCheck
    _halt: Callable[[HaltReason, int], None]
    _send: Send

    def __post_init__(self) -> None:
        self._asked: Checksum | None = None
        self.answers: dict[NodeId, Answer] = {}
        self.next_due = FOREVER

    def advance(self) -> Finding:
        """Ask, decide, hand over or halt. Call this only on a healthy leader that has applied its no-op."""
        is_responsive = self._leading.responsiveness_by_node()
        answers = {node: answer for node, answer in self.answers.items() if is_responsive.get(node)}
        latest = max([self._acceptor.accepted, *(answer.accepted for answer in answers.values())])
        has_answered = dict.fromkeys([self._raft.id, *answers], True)
        if vote_result(self._raft.configuration, has_answered) is not VoteResult.WON:
            self._ask(latest)
            return Finding.UNDECIDED
        if self._chain.has(latest):
            return Finding.SAME_RESULTS

        self._ask(latest)
        candidates = [node for node in self._leading.progress if is_responsive[node] and self._leading.may_lead(node)]
        current = {node: answers[node] for node in candidates if node in answers and answers[node].asked == latest}
        holders = [node for node, answer in current.items() if answer.has_results]
        if holders and self._leading.transfer is None:
            self._raft.transfer_leadership(holders[0])
        if holders or len(current) < len(candidates):
            return Finding.UNDECIDED
        refusal = self._replay_check.results_refusal(self._health.matched_results, latest.entry)
        if refusal is None:
            return Finding.TOLERATED
        self._health.replay_refusal = refusal
        self._halt(HaltReason.REFUSED, self._raft.log.applied + 1)
        return Finding.UNDECIDED

    def _ask(self, checksum: Checksum) -> None:
        raft = self._raft
        if checksum == self._asked and raft.now < self.next_due:
            return
        self._asked = checksum
        self.next_due = raft.now + raft.config.heartbeat_interval
        for node, progress in self._leading.progress.items():
            self._send(node, Question(self._leading.take_commit_for(progress), checksum))
