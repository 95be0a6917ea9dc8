"""A new leader makes sure that its state has every result that a caller may have heard."""

from __future__ import annotations

import enum
from collections.abc import Callable

from rayraft.machine.checks.results import Checksum
from rayraft.machine.protocol import StateMachine
from rayraft.raft.leader import LeaderRole
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.raft import Raft
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import NodeId
from rayraft.replica.agreement.acceptor import Acceptor
from rayraft.replica.agreement.messages import Answer, Question, Send
from rayraft.replica.config import ReplayCheckLevel
from rayraft.replica.faults.health import HaltReason, StateHealth
from rayraft.replica.faults.replay_check import override_advice


class Finding(enum.Enum):
    UNDECIDED = enum.auto()
    SAME_RESULTS = enum.auto()
    TOLERATED = enum.auto()  # the results differ, but no node has better ones, and the difference is allowed


class Takeover:
    """Finds the latest checksum that a majority of the nodes know of, as the first phase of Paxos does.

    Every result that a caller has heard was accepted by a majority, so that checksum covers it. If this node lacks
    those results, it hands over to a node that has them. If no node does, all have replayed the log differently, and
    this one refuses to serve.
    """

    def __init__(
        self,
        raft: Raft,
        leading: LeaderRole,
        machine: StateMachine,
        acceptor: Acceptor,
        health: StateHealth,
        level: ReplayCheckLevel,
        halt: Callable[[HaltReason, int], None],
        send: Send,
    ) -> None:
        self._raft = raft
        self._leading = leading
        self._machine = machine
        self._chain = machine.observer.results
        self._acceptor = acceptor
        self._health = health
        self._level = level
        self._halt = halt
        self._send = send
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
        if self._is_difference_allowed(latest):
            return Finding.TOLERATED
        self._health.replay_refusal = self._refusal(latest)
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

    def _is_difference_allowed(self, checksum: Checksum) -> bool:
        """Results may list the same items in another order, and an operator may have changed the history."""
        index = checksum.entry
        was_repaired = self._raft.log.repairs.last_repair_up_to(index) > self._chain.history[0].entry
        return self._chain.at(index).unordered == checksum.unordered or was_repaired or self._level != "strict"

    def _refusal(self, checksum: Checksum) -> str:
        cls = self._machine.description.cls.__name__
        commands = self._chain.commands_between(self._health.matched_results, checksum.entry)
        names = " or ".join(f"{cls}.{command}" for command in commands) or "a command"
        return (
            f"the replay of the log differs: {names} returns other results than callers were given, and no running "
            "node has the state that gave them. The data is intact. Start the other nodes, or restore the packages, "
            "files and variables that the command used and start the group again. To accept the different state, "
            "which can lose or repeat acknowledged changes, start or restore it once with "
            f"{override_advice('outcomes')}"
        )
