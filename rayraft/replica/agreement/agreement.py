"""Holding back replies until a majority has computed the results that they reveal.

After applying an entry, the leader *proposes* its checksum of all results so far (`rayraft.machine.checks.results`).
Each follower applies the entry, compares, and reports. That costs one round trip and no sync. A checksum is *agreed*
once a majority has matched it, either by computing the same results or by loading the leader's snapshot.

`leader` and `follower` are the two sides. `takeover` carries what was agreed over to the next leader, and `acceptor` is
what a node remembers for that.
"""

from collections import deque
from functools import partial

from rayraft.machine.wire.chunks import is_chunk_request
from rayraft.machine.wire.requests import Consistency, Status, consistency_of, not_leader_reply, reply
from rayraft.raft.leader import LeaderRole
from rayraft.raft.reads import FOREVER
from rayraft.raft.types import Extension, NodeId
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.agreement.acceptor import Acceptor
from rayraft.replica.agreement.follower import ResultFollower
from rayraft.replica.agreement.leader import ResultLeader
from rayraft.replica.agreement.messages import (
    EXTENSION_KIND,
    Answer,
    Proposal,
    Question,
    Report,
    ResultMessage,
    decode_message,
    encode_message,
)
from rayraft.replica.agreement.takeover import Finding, Takeover
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.exchange import SnapshotExchange

SLOW_APPLY_SECONDS = 0.0005  # beyond this, it pays to send a message so that followers apply at the same time
_STATUSES_WITHOUT_STATE = frozenset({Status.NOT_LEADER, Status.BUSY, Status.FAILED, Status.TOO_STALE})


class ResultAgreement:
    """Stands between a node and its callers, for commands, polls and all queries but stale reads.

    1. A reply leaves only once the results of all commands that this node had applied when it made the reply are
       agreed. Held replies leave in order.
    2. A held reply is rejected if its node halts, loses leadership or gets another state, or if a follower has waited
       for an election timeout.
    """

    def __init__(
        self, shared: Shared, replay_check: ReplayCheck, compaction: Compaction, exchange: SnapshotExchange, salt: int
    ) -> None:
        """Start from the snapshot that the machine has loaded."""
        self._config = shared.config
        self._raft = shared.raft
        self._observer = shared.machine.observer
        self._digests = shared.machine.digests
        self._health = shared.health
        self._replay_check = replay_check
        self._marker = shared.crash_marker
        self._compaction = compaction
        self._exchange = exchange
        self._halt = shared.halt
        self._send_messages = shared.send
        self._salt = salt  # a random number
        self._chain = self._observer.results
        self._chain.salt = self._salt
        self._observer.sampling_tag = self._sampling_tag
        self._observer.is_leading = lambda term: self._raft.is_leader and term == self._raft.term
        self._acceptor = Acceptor(self._raft.log, self._chain, self._health, self._marker)
        self._restart_count = self._chain.restart_count
        self.held: deque[tuple[int, float, ReplyCallback, bytes]] = deque()  # with the index it needs, and since when
        self.is_applying_slow = False
        self._seen_checksum = self._chain.latest  # by `advance`
        self._term = self._raft.term
        self._leading: LeaderRole | None = None
        self._follower: ResultFollower | None = self._new_follower()
        self._takeover: Takeover | None = None
        self._leader: ResultLeader | None = None

    def _sampling_tag(self, term: int) -> str | None:
        """Return the digest tag for samples of an entry from ``term``, or None if nobody would compare them."""
        configuration = self._raft.configuration
        has_peers = len(configuration.members()) - len(configuration.witnesses) > 1
        if term == self._raft.term and has_peers and self._config.digest_entries:
            return self._digests.tag
        return None

    # --- replies ------------------------------------------------------------------------------------------------------

    def gate(self, answer: ReplyCallback) -> ReplyCallback:
        """Return a callback that passes a reply on to ``answer`` as soon as invariant 1 allows."""
        return partial(self._pass_or_hold, answer)

    def gate_query(self, queries: bytes, answer: ReplyCallback) -> ReplyCallback:
        """Like `gate`, except for a stale read, which must work without a majority, and for the rest of a reply."""
        if consistency_of(queries) == Consistency.STALE or is_chunk_request(queries):
            return answer
        return self.gate(answer)

    def _pass_or_hold(self, answer: ReplyCallback, data: bytes) -> None:
        index = self._chain.latest.entry
        is_agreed = index <= self._acceptor.agreed and self._restart_count == self._chain.restart_count
        if is_agreed or not index or (type(data) is bytes and data[0] in _STATUSES_WITHOUT_STATE):
            answer(data)
        else:
            self.held.append((index, self._raft.now, answer, data))

    def _release(self) -> None:
        held = self.held
        while held and held[0][0] <= self._acceptor.agreed:
            _, _, answer, data = held.popleft()
            answer(data)

    def reject_all(self, data: bytes) -> None:
        held = self.held
        self.held = deque()
        for _, _, answer, _ in held:
            answer(data)

    # --- the node's role ----------------------------------------------------------------------------------------------

    @property
    def next_due(self) -> float:
        """When to call `advance` again if no message arrives."""
        role = self._leader or self._takeover or self._follower
        if role is None or self._health.halted is not None:
            return FOREVER
        is_outdated = self._seen_checksum is not self._chain.latest
        if is_outdated or (self._leader is not None and self._leader.has_new_snapshot):
            return self._raft.now
        return role.next_due

    def _send(self, node: NodeId, message: ResultMessage) -> None:
        raft = self._raft
        self._send_messages([Extension(raft.term, raft.id, node, EXTENSION_KIND, encode_message(message))])

    def _new_follower(self) -> ResultFollower:
        return ResultFollower(
            self._raft,
            self._observer,
            self._digests,
            self._acceptor,
            self._health,
            self._compaction,
            self._exchange,
            self._send,
        )

    def _change_role(self) -> None:
        raft = self._raft
        health = self._health
        if self._leader is not None:  # the next leader need not take up what this one has proposed in vain
            health.matched_results = max(self._acceptor.agreed, self._chain.history[0].entry)
        if self._leading is not None:
            self.reject_all(not_leader_reply(raft.leader, raft.term))
        self._term = raft.term
        self._leading = raft.leading
        self._follower = self._takeover = self._leader = None
        health.wanted_snapshot = 0
        health.is_taking_over = raft.is_leader
        if raft.leading is None:
            self._follower = self._new_follower()
            return
        self._takeover = Takeover(
            raft, raft.leading, self._chain, self._acceptor, health, self._replay_check, self._halt, self._send
        )

    def _on_restored(self) -> None:
        self._restart_count = self._chain.restart_count
        self.reject_all(reply(Status.BUSY))
        self._acceptor.on_restored()
        if self._follower is not None:
            self._follower.on_restored()

    def on_message(self, extension: Extension) -> None:
        raft = self._raft
        if extension.term != raft.term:
            return
        if raft.term != self._term or raft.leading is not self._leading:
            self._change_role()
        self._chain.is_in_use = True  # a witness has no results of its own, but must respond
        message = decode_message(extension.payload)
        if type(message) is Report and self._leader is not None:
            self._leader.on_report(extension.src, message)
            if self.held and self._is_intact():  # callers need not wait for the rest of the turn
                self._leader.count_votes()
                self._release()
        elif type(message) is Answer and self._takeover is not None:
            self._takeover.answers[extension.src] = message
        elif type(message) is Proposal and self._follower is not None:
            self._follower.on_proposal(message)
        elif type(message) is Question and self._follower is not None:
            self._follower.on_question(message)

    def _is_intact(self) -> bool:
        """Return whether the node still has the state from which it made the held replies, and may serve it."""
        return self._health.halted is None and self._restart_count == self._chain.restart_count

    def before_slow_apply(self) -> None:
        if self._leader is not None and self._raft.leading is self._leading:
            self._leader.announce_commit()

    def advance(self) -> bool:
        """Send what is due, and release the replies that may leave. Return whether the node may have new work."""
        raft = self._raft
        if self._restart_count != self._chain.restart_count:
            self._on_restored()
        if raft.term != self._term or raft.leading is not self._leading:
            self._change_role()
        is_healthy = self._health.halted is None
        if is_healthy:
            self._seen_checksum = self._chain.latest
            self._acceptor.learn_from_log()

        has_work = False
        if self._follower is not None:
            self._advance_follower(self._follower)
        elif is_healthy:
            if self._takeover is not None:
                has_work = self._advance_takeover(self._takeover)
            if self._leader is not None:
                has_work |= self._leader.advance()
        if self.held and self.held[0][0] <= self._acceptor.agreed:
            self._release()
            return True
        return has_work

    def _advance_follower(self, follower: ResultFollower) -> None:
        awaited = 0
        if self.held:
            awaited, held_since, _, _ = self.held[0]
            if self._health.wanted_snapshot or self._raft.now - held_since > self._raft.config.election_timeout:
                self.reject_all(reply(Status.BUSY))
        follower.advance(awaited)

    def _advance_takeover(self, takeover: Takeover) -> bool:
        """Return whether the takeover has ended."""
        raft = self._raft
        leading = raft.leading
        if leading is None or not raft.serves:
            return False
        has_inherited_results = self._chain.at(leading.noop_index).entry > 0 or self._chain.history[0].entry > 0
        finding = takeover.advance() if has_inherited_results else Finding.SAME_RESULTS
        self._health.is_taking_over = finding is Finding.UNDECIDED
        if finding is Finding.UNDECIDED:
            return False
        self._takeover = None
        self._leader = ResultLeader(
            raft, leading, self._observer, self._digests, self._acceptor, self._health, self._compaction, self._send
        )
        if finding is Finding.TOLERATED:  # so that the next start does not meet the same difference
            self._leader.impose()
        return True
