"""Keep foreign, rolled-back and cloned disks out of the group.

Raft assumes that a node never forgets a vote or an entry. An old copy of its disk has forgotten both, and looks intact
from the inside. So the nodes gossip the lineage of every disk (`rayraft.storage.guards.lineage`), and a restarted node
stays on probation until its peers have compared its disk with what they remember. Every batch of Raft messages begins
with a stamp that names the group and the sending process.

    probation --+-- a peer remembers more ------------------------> stale: LostDisk, and the node is rebuilt
                +-- all voters answer, or the grace period ends --> active
    active -----+-- a copy of the disk has taken part too --------> stale
                +-- and the copies may have backed two leaders ---> split: every node stops until `recover`
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

from rayraft.errors import LostDisk
from rayraft.raft.log import HistoryForked, LogRegressed
from rayraft.raft.quorum import VoteResult, vote_result
from rayraft.raft.raft import Raft
from rayraft.raft.types import NO_NODE, AnyMessage, AppendResponse, NodeId, RequestVote, StateDigest, VoteResponse
from rayraft.storage.guards.lineage import DiskLineage, Position
from rayraft.storage.guards.lineage_store import LineageStore

# A stamp travels as the digest of an entry that cannot exist, which nodes of older versions ignore.
STAMP_INDEX = -1
GRACE_ELECTION_TIMEOUTS = 3  # how long after the first answer a node on probation waits for the other voters
UNKNOWN_PEER_ELECTION_TIMEOUTS = 15  # how long a sole voter waits for nodes that its log does not mention
GOSSIP_ELECTION_TIMEOUTS = 2  # the interval at which a node announces and saves new positions
MAX_LINEAGES = 32  # those of the oldest former members are forgotten
_RECOVERY_ADVICE = "shut the group down if it is running, and run `rayraft recover` on"


class Report(msgspec.Struct, frozen=True, array_like=True):
    """Everything that the sender knows about the group's disks."""

    lineages: dict[NodeId, DiskLineage]
    is_active: bool  # False on probation, when the sender's lineage does not include its process yet
    term: int  # its lineage may be a gossip interval behind
    log_tail: tuple[int, int]  # the term and index of its last entry
    wants_answer: bool
    split: str
    # The recipient's incarnation that the sender last heard from, or 0. None comes from a version without this field.
    in_reply_to: int | None = None


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The sender of a batch. ``revision`` counts the changes to its knowledge, other than new positions."""

    cluster_id: str
    incarnation: int
    revision: int
    report: Report | None = None


class HostMemory(NamedTuple):
    """What this machine remembers about the disk (`rayraft.storage.guards.host_watermark`)."""

    incarnation: int = 0  # the last one that ran here, or 0
    is_ahead_of_log: bool = False


class ColdStart(NamedTuple):
    """The `start` that resumed the group. A node awaits the peers that it found, in its first probation only."""

    launch: str = ""
    found_nodes: tuple[NodeId, ...] = ()
    timeout_s: float = 0.0


NO_COLD_START = ColdStart()
_encode_stamp = msgspec.msgpack.Encoder().encode
_decode_stamp = msgspec.msgpack.Decoder(Stamp).decode


class DiskGuard:
    """Stands between a replica and its transport. It has no thread or clock of its own.

    Invariants (`check` verifies 1 to 3 and 8; the simulator verifies the rest):

    1. No Raft message passes in either direction on probation or after a split.
    2. A stamped message reaches Raft only from this group, from the latest known incarnation of a disk that has not
       forked, and after that process's report has been merged.
    3. A node announces only what is durable: its incarnation and its position.
    4. Probation leaves no trace on any peer, so a node can still start once it has the right disk back.
    5. A disk that was found to be stale is never used again, and a split is permanent.
    6. Only a peer whose own disk is current can refute another disk.
    7. Only a report written after this process started ends its probation. An older one may predate the lost writes.
    8. Probation does not end while a peer of the cold start is awaited.
    """

    def __init__(
        self,
        raft: Raft,
        receive: Callable[[AnyMessage], None],
        send: Callable[[list[AnyMessage]], None],
        store: LineageStore,
        *,
        cluster_id: str,
        directory: str,
        rng: random.Random,
        is_new_disk: bool,
        host: HostMemory,
        on_active: Callable[[int], None],
        highest_node_id: NodeId = NO_NODE,
        cold_start: ColdStart = NO_COLD_START,
    ) -> None:
        """Raise LostDisk if the disk is known to be stale.

        ``receive`` is the replica's. ``send`` is the transport's, which must pass each batch through `stamp`.
        ``on_active`` gets the ID of this incarnation when probation ends. ``highest_node_id`` is what Ray knows.
        """
        self._raft, self._receive, self._send, self._store = raft, receive, send, store
        self._cluster_id, self._directory, self._on_active = cluster_id, directory, on_active
        self._record = store.load(cluster_id)
        self._lineages = dict(self._record.lineages)
        self._incarnation, self._revision = rng.getrandbits(62) + 1, 0
        self.is_active = False
        self.error: LostDisk | None = None  # why this node must not serve clients
        self.next_tick = raft.now  # `tick` is due in the first turn after this
        self.next_deadline = raft.now  # when it needs such a turn
        self._next_gossip, self._grace_ends = -math.inf, math.inf
        self._announced = Position()
        self._stamps: dict[NodeId, StateDigest] = {}  # for the peers that were sent the current revision
        self._admitted: dict[NodeId, bytes] = {}  # the stamp with which each peer's batches skip all checks
        self._merged: dict[NodeId, tuple[int, int]] = {}  # the incarnation and revision of each peer's last report
        self._acknowledgments: dict[NodeId, tuple[int, int]] = {}  # terms and indexes, not yet in the lineages
        self._last_leader = NO_NODE, 0  # and its term; Raft forgets a leader that has crashed
        self._reports_due: dict[NodeId, bool] = {}  # for each recipient, whether to ask for an answer
        self._answered: set[NodeId] = set()
        self._last_heard: dict[NodeId, int] = {}  # the incarnation that sent each peer's latest stamp
        self._distrusted: set[NodeId] = set()  # peers whose disks are older than this node remembers
        self._best_log_tail = (0, 0)  # among the peers that answered during probation, until there is a leader

        own, position = self._lineages.get(raft.id, DiskLineage()), self._durable_position()
        if self._record.stale:
            raise self._stale_error(self._record.stale)
        if position < own.position:
            self._refuse_own_disk(f"its log is older than the rest of the directory ({own.describe()})")
        if host.is_ahead_of_log or (host.incarnation and not own.includes(host.incarnation)):
            self._refuse_own_disk("an earlier process on this machine made writes that it no longer has")
        self._lineages[raft.id] = own.advanced(position)
        self._host_vouches = host.incarnation == own.current != 0
        self._grace = 0.0 if self._host_vouches else GRACE_ELECTION_TIMEOUTS * raft.config.election_timeout
        self._update_error()
        configuration = raft.configuration
        is_sole_voter = configuration.all_voters() == {raft.id}
        unknown_peers = range(max(configuration.highest_id, raft.id) + 1, highest_node_id + 1)[-MAX_LINEAGES:]
        self._unknown_peers = unknown_peers if is_sole_voter else ()
        self._launch, self._cold_start_ends = cold_start.launch, raft.now + cold_start.timeout_s
        found = () if is_new_disk or self._record.launch == cold_start.launch else cold_start.found_nodes
        # Immutable, because other threads read it.
        self.awaited_peers = frozenset(node for node in found if node != raft.id and not self._is_former_member(node))
        needs_no_answer = is_sole_voter and (self._host_vouches or not unknown_peers)
        if is_new_disk or (needs_no_answer and not self.awaited_peers):
            self._activate()
        elif is_sole_voter:  # the disk may predate the other nodes, and needs no vote to serve its old state
            raft.elections.is_suspended = True
            timeouts = 0 if needs_no_answer else UNKNOWN_PEER_ELECTION_TIMEOUTS
            self._grace_ends = raft.now + timeouts * raft.config.election_timeout

    # --- the hot path -------------------------------------------------------------------------------------------------

    def stamp(self, node: NodeId, messages: list[AnyMessage]) -> list[AnyMessage]:
        """Return the batch to send to ``node`` in place of ``messages``. It is empty if nothing may be sent."""
        stamp = self._stamps.get(node)
        if stamp is not None:
            return [stamp, *messages]
        if type(messages[0]) is StateDigest and messages[0].index == STAMP_INDEX:
            return messages
        if not self._takes_part:
            return []
        self._stamps[node] = self._stamp_message(node, None)
        return [self._report_message(node, wants_answer=False), *messages]

    def receive(self, batch: Sequence[AnyMessage]) -> None:
        """Pass a batch from one peer on to the replica, if its sender checks out. Raise LostDisk or DiskFailed."""
        if not batch:
            return
        first, messages = batch[0], batch[1:]
        if type(first) is not StateDigest or first.digest != self._admitted.get(first.src):
            messages = self._screen(batch)
        raft = self._raft
        try:
            for message in messages:
                if (
                    type(message) is AppendResponse
                    and (leading := raft.leading) is not None
                    and message.success
                    and message.term == raft.term
                    and message.index >= leading.noop_index
                    and (position := (message.term, message.index)) > self._acknowledgments.get(message.src, (0, 0))
                ):
                    self._acknowledgments[message.src] = position
                self._receive(message)
        except LogRegressed:
            self._refuse_own_disk(f"it lacks entries that it had acknowledged to node {first.src}")
        except HistoryForked as error:
            self._split(f"node {first.src} leads with a log that node {raft.id} contradicts ({error})")

    # --- incoming batches ---------------------------------------------------------------------------------------------

    def _screen(self, batch: Sequence[AnyMessage]) -> Sequence[AnyMessage]:
        """Merge the sender's report, if any, and return the messages that may reach Raft."""
        first, node = batch[0], batch[0].src
        self._fold_acknowledgments()
        if not isinstance(first, StateDigest) or first.index != STAMP_INDEX:  # from a version without stamps
            self._admitted.pop(node, None)
            self._note_answer(node)
            return batch if self._takes_part and not self._lineage_of(node).forked else ()
        stamp = _decode_stamp(first.digest)
        if stamp.cluster_id != self._cluster_id or first.dst != self._raft.id or node == self._raft.id:
            return ()
        self._last_heard[node] = stamp.incarnation
        if stamp.report is not None:
            self._on_report(node, stamp, stamp.report)
        if not self._takes_part or len(batch) == 1:
            return ()
        if not self._is_current(node, stamp):
            self._report_to(node, wants_answer=True)
            return ()
        self._set_distrusted(node, False)
        if self._best_log_tail > (0, 0):
            return [message for message in batch[1:] if not self._elects_shorter_log(message)]
        if stamp.report is None:
            self._admitted[node] = first.digest
        return batch[1:]

    def _is_current(self, node: NodeId, stamp: Stamp) -> bool:
        if self._is_former_member(node):
            return True  # Raft tells it so
        lineage, (incarnation, revision) = self._lineage_of(node), self._merged.get(node, (0, 0))
        return not lineage.forked and stamp.incarnation == lineage.current == incarnation and stamp.revision <= revision

    def _elects_shorter_log(self, message: AnyMessage) -> bool:
        """Return whether ``message`` helps to elect a node whose log is behind one that was seen during probation.

        Positions are gossiped every few seconds, so nobody may remember this disk's last acknowledgments. The longest
        log has those entries.
        """
        log = self._raft.log
        if isinstance(message, RequestVote):
            return (0, 0) < (message.last_term, message.last_index) < self._best_log_tail
        return isinstance(message, VoteResponse) and (log.last_term(), log.last) < self._best_log_tail

    def _on_report(self, node: NodeId, stamp: Stamp, report: Report) -> None:
        if report.wants_answer:
            self._report_to(node, wants_answer=False)
        if self._is_former_member(node):
            return
        claimed, known = report.lineages[node], self._lineage_of(node)
        if report.is_active and claimed.conflicts_with(known):
            self._merge(node, claimed, report.term)
        if not report.is_active and known.includes(stamp.incarnation):
            return  # delayed: that process has left probation
        is_credible = not known.forked and (claimed.extends(known) or stamp.incarnation == known.current)
        self._set_distrusted(node, not is_credible)
        if not is_credible:
            self.stop_awaiting([node])
            return
        if report.split:
            self._split(report.split)
        if self._record.split:
            return
        self._compare_own_disk(node, report)
        if self.is_active and not report.is_active and self._is_superseded(report):
            return  # its disk comes from a copy of the whole group, which ran elsewhere
        for other, lineage in report.lineages.items():
            if other != self._raft.id and (other != node or report.is_active):
                self._merge(other, lineage, report.term)
        if report.is_active:
            incarnation, revision = self._merged.get(node, (0, 0))
            if incarnation != stamp.incarnation:
                revision = 0
                self._raft.report_reachable(node)  # it has dropped any vote request
            self._merged[node] = stamp.incarnation, max(revision, stamp.revision)
        configuration = self._raft.configuration
        can_lead = node in configuration.all_voters() and node not in configuration.witnesses
        if can_lead and not self.is_active and not self._host_vouches:
            self._best_log_tail = max(self._best_log_tail, report.log_tail)
        if report.in_reply_to in (self._incarnation, None):
            self._note_answer(node)
            if report.is_active:  # it has heard from the others, and its report includes what they remember
                self.stop_awaiting(self.awaited_peers)
        elif not self.is_active and node not in self._answered:
            self._report_to(node, wants_answer=True)

    def _compare_own_disk(self, node: NodeId, report: Report) -> None:
        own, remembered = self._own_lineage_now(), report.lineages.get(self._raft.id, DiskLineage())
        if self.is_active and remembered.current == self._incarnation and not remembered.forked:
            return  # the peer may know a newer position than the last one announced
        if own.extends(remembered) and not remembered.forked:
            return
        if not self.is_active:
            self._refuse_own_disk(
                f"it is at {own.describe()}, but node {node} has seen it at {remembered.describe()}"
                + (", and two copies of it have been in use" if remembered.forked else "")
            )
        # Otherwise the peers have excluded this disk. They judge the fork, because any majority of them includes a
        # voter of each election that this disk took part in.
        if not remembered.forked:
            self._check_fork(self._raft.id, own, remembered, report.term)
        if not self._record.split and (report.is_active or not self._is_superseded(report)):
            self._refuse_own_disk(f"node {node} has seen another copy of it in use, at {remembered.describe()}")

    def _is_superseded(self, report: Report) -> bool:
        """Return whether ``report`` claims that a later process has continued from this one."""
        remembered = report.lineages.get(self._raft.id, DiskLineage())
        return remembered.current != self._incarnation and remembered.extends(self._own_lineage_now())

    def _check_fork(self, node: NodeId, known: DiskLineage, heard: DiskLineage, sender_term: int) -> None:
        """Stop the group if two copies of a disk have taken part, unless there has been no election since.

        A lineage may be seconds old, so the terms of its holders count too. One that is marked as forked has passed
        this check.
        """
        is_conflict = heard.conflicts_with(known)
        is_news = not known.forked and (is_conflict or heard.forked)
        if self._is_former_member(node) or not (is_news or (is_conflict and not heard.forked)):
            return
        terms = [] if known.forked else [self._raft.term, known.position.term]
        terms += [] if heard.forked else [sender_term]
        if max(terms) > heard.position.term or (is_conflict and heard.fork_spans_election(known)):
            self._split(f"two copies of node {node}'s disk have taken part ({known.describe()}; {heard.describe()})")

    def _merge(self, node: NodeId, heard: DiskLineage, sender_term: int) -> None:
        known = self._lineage_of(node)
        self._check_fork(node, known, heard, sender_term)
        if heard.conflicts_with(known):
            merged = replace(known, forked=True)
        elif known.forked:
            return
        else:
            merged = replace(heard if heard.extends(known) else known, forked=heard.forked)
        self._lineages[node] = merged
        if len(self._lineages) > MAX_LINEAGES:
            del self._lineages[min(self._lineages, key=lambda other: (not self._is_former_member(other), other))]
        if node in self._lineages and (merged.current, merged.forked) != (known.current, known.forked):
            self._admitted.pop(node, None)
            self._revise()
            if merged.forked:  # a fork that is heard of again, after an election, would stop the group
                self._save(sync=True)

    def _fold_acknowledgments(self) -> None:
        """Add what Raft's messages prove: followers have what they acknowledged, and a leader what it committed."""
        raft = self._raft
        if raft.leader not in (NO_NODE, raft.id):
            self._last_leader = raft.leader, raft.term
        leader, term = self._last_leader
        if leader != NO_NODE and raft.log.term(raft.log.commit) == term:
            self._acknowledgments[leader] = max(self._acknowledgments.get(leader, (0, 0)), (term, raft.log.commit))
        for node, acknowledgment in self._acknowledgments.items():
            # A former member's messages pass unchecked, so they may come from a later process than the known one.
            if not (lineage := self._lineage_of(node)).forked and not self._is_former_member(node):
                self._lineages[node] = lineage.advanced(Position(*acknowledgment))
        self._acknowledgments.clear()

    def _note_answer(self, node: NodeId) -> None:
        if not self.is_active and node not in self._answered:
            self._answered.add(node)
            self.stop_awaiting([node])
            self._grace_ends = min(self._grace_ends, self._raft.now + self._grace)
            self.next_tick = -math.inf

    def stop_awaiting(self, nodes: Iterable[NodeId]) -> None:
        """Let probation end without further answers from ``nodes``."""
        if self.awaited_peers:
            self.awaited_peers = self.awaited_peers.difference(nodes)
            self._grace_ends = max(self._grace_ends, self._raft.now)  # the longest log is backed from then on

    # --- timers -------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """End probation, gossip and save, as due. Call this after each turn of the replica from `next_tick` on."""
        raft = self._raft
        peers = [node for node in raft.configuration.members() if node != raft.id]
        # A new member's log may not list anyone yet, so it also asks the nodes that contact it.
        silent = [
            node for node in (*peers, *self._last_heard, *sorted(self.awaited_peers)) if node not in self._answered
        ]
        self._fold_acknowledgments()
        awaited = {*raft.configuration.all_voters(), *self._unknown_peers} - {raft.id}
        is_vetted = now >= self._grace_ends or (self._answered and awaited <= self._answered)
        if now >= self._cold_start_ends or self._record.split:
            self.stop_awaiting(self.awaited_peers)
        if is_vetted and not self.awaited_peers and not self.is_active and not self._record.split:
            self._activate()
        if self.is_active:
            self._lineages[raft.id] = self._own_lineage_now()
            if raft.leader != NO_NODE or now >= self._grace_ends + self._grace:
                self._best_log_tail = (0, 0)
        if not self.is_active and not self._record.split:
            self._reports_due |= dict.fromkeys([*silent, *self._unknown_peers], True)
            self.next_tick = now + raft.config.heartbeat_interval
        else:
            if now >= self._next_gossip:
                self._gossip(peers, now)
            self.next_tick = self._next_gossip
        # An idle group has no new positions, and its heartbeats bring a turn anyway.
        self.next_deadline = math.inf if self._takes_part and raft.quiesced else self.next_tick
        due, self._reports_due = self._reports_due, {}
        for node, wants_answer in due.items():
            self._stamps.pop(node, None)
            self._send([self._report_message(node, wants_answer=wants_answer)])
            if self._takes_part:
                self._stamps[node] = self._stamp_message(node, None)
        self._update_error()

    def _gossip(self, peers: list[NodeId], now: float) -> None:
        position = self._lineages[self._raft.id].position
        if position != self._announced or self._record.split:
            self._announced = position
            self._reports_due = dict.fromkeys(peers, False) | self._reports_due
        if self._lineages != self._record.lineages:
            self._save(sync=False)
        self._next_gossip = now + GOSSIP_ELECTION_TIMEOUTS * self._raft.config.election_timeout

    def close(self) -> None:
        """Durably save the latest positions of the peers. Raise DiskFailed."""
        if self.is_active:
            self._fold_acknowledgments()
            self._save(sync=True)

    # --- transitions --------------------------------------------------------------------------------------------------

    def _activate(self) -> None:
        raft = self._raft
        self._lineages[raft.id] = self._lineages[raft.id].started(self._incarnation)
        self._record = replace(self._record, launch=self._launch)
        self._save(sync=True)
        self.is_active = True
        self._on_active(self._incarnation)
        self._revise()
        for node in self._answered:
            raft.report_reachable(node)  # any vote request was dropped
        if raft.elections.is_suspended or (raft.log.last_term(), raft.log.last) > self._best_log_tail > (0, 0):
            raft.elections.is_suspended = False
            raft.elections.campaign_on_next_tick()  # the others wait for this node

    def _revise(self) -> None:
        """Make every peer merge this node's knowledge before it accepts further messages."""
        self._revision += 1
        self._stamps.clear()
        self._announced, self._next_gossip, self.next_tick = Position(-1), -math.inf, -math.inf

    def _refuse_own_disk(self, reason: str) -> NoReturn:
        self._record = replace(self._record, stale=reason)
        self._save(sync=True)
        raise self._stale_error(reason)

    def _split(self, reason: str) -> None:
        if not self._record.split:
            self._record = replace(self._record, split=reason)
            self._save(sync=True)
            self._admitted.clear()
            self._raft.become_follower(self._raft.term, NO_NODE)
            self._revise()
            self._update_error()

    def _set_distrusted(self, node: NodeId, distrusted: bool) -> None:
        if distrusted:
            self._admitted.pop(node, None)  # so that a batch from the rightful process reverses this
        if distrusted != (node in self._distrusted):
            self._distrusted ^= {node}
            self._update_error()

    def _update_error(self) -> None:
        node, others = self._raft.id, sorted(self._distrusted & self._raft.configuration.all_voters())
        if self._record.split:
            self.error = self._split_error()
        elif others and vote_result(self._raft.configuration, dict.fromkeys(others, False)) is VoteResult.LOST:
            self.error = LostDisk(
                f"node {node} has seen newer disks for nodes {others}, so either their disks were rolled back, or "
                f"{self._directory} comes from a copy of the group. Attach the current disks. If they are lost, "
                f"{_RECOVERY_ADVICE} all directories, including {self._directory}"
            )
        else:
            self.error = None

    def _save(self, *, sync: bool) -> None:
        self._record = replace(self._record, sequence=self._record.sequence + 1, lineages=dict(self._lineages))
        self._store.save(self._record, sync=sync)

    # --- helpers ------------------------------------------------------------------------------------------------------

    @property
    def _takes_part(self) -> bool:
        return self.is_active and not self._record.split

    def _lineage_of(self, node: NodeId) -> DiskLineage:
        return self._lineages.get(node) or DiskLineage()

    def _is_former_member(self, node: NodeId) -> bool:
        return self._raft.log.configurations.has_removed(node, self._raft.log.commit)

    def _own_lineage_now(self) -> DiskLineage:
        return self._lineages[self._raft.id].advanced(self._durable_position())

    def _durable_position(self) -> Position:
        """Return this disk's position. Between turns, the term and the vote are durable."""
        last_term, last_index = self._durable_tail()
        return Position.of_log(self._raft.term, self._raft.vote, last_index, last_term)

    def _durable_tail(self) -> tuple[int, int]:
        """Return the term and index of the last entry, leaving out those that wait for a background sync."""
        log = self._raft.log
        index = log.durable_index if self._raft.syncing else log.last
        return log.term(index) or 0, index

    def _report_to(self, node: NodeId, *, wants_answer: bool) -> None:
        self._reports_due[node] = self._reports_due.get(node, False) or wants_answer
        self.next_tick = -math.inf

    def _report_message(self, node: NodeId, *, wants_answer: bool) -> StateDigest:
        raft = self._raft
        tail = self._durable_tail()
        split, heard = self._record.split, self._last_heard.get(node, 0)
        report = Report(self._lineages, self.is_active, raft.term, tail, wants_answer, split, heard)
        return self._stamp_message(node, report)

    def _stamp_message(self, node: NodeId, report: Report | None) -> StateDigest:
        stamp = Stamp(self._cluster_id, self._incarnation, self._revision, report)
        return StateDigest(0, self._raft.id, node, STAMP_INDEX, _encode_stamp(stamp))

    def _stale_error(self, reason: str) -> LostDisk:
        return LostDisk(
            f"{self._directory} is an old copy of node {self._raft.id}'s disk: {reason}. A node that has forgotten "
            "votes or entries must not take part. Attach the current disk, or replace the node. If a majority of the "
            f"disks is affected, {_RECOVERY_ADVICE} the others"
        )

    def _split_error(self) -> LostDisk:
        return LostDisk(
            f"the group has stopped because it may have two histories: {self._record.split}. To continue, "
            f"{_RECOVERY_ADVICE} the directory with the history to keep, then move the others away"
        )

    def check(self) -> None:
        """Raise AssertionError unless the invariants hold. Call this between turns."""
        own = self._lineages[self._raft.id]
        assert self._takes_part or not (self._stamps or self._admitted), "1: no message passes"
        for node, stamp in self._admitted.items():
            assert self._is_current(node, _decode_stamp(stamp)), "2: only the latest incarnation is admitted"
        assert own.position <= self._durable_position(), "3: the position is durable"
        assert self.is_active == (own.current == self._incarnation), "3: the incarnation is recorded when it is active"
        assert not (self.is_active and self.awaited_peers), "8: no peer is awaited after probation"
        for lineage in self._lineages.values():
            lineage.check()
