"""Keep foreign, rolled-back and cloned disks out of the group.

Raft assumes that a node never forgets a vote or an entry. An old copy of its disk has forgotten both, and looks intact
from the inside. So the nodes gossip the lineage of every disk (`rayraft.storage.guards.lineage`), and a restarted node
stays on probation until its peers have compared its disk with what they remember. Every batch of Raft messages begins
with a stamp that names the group and the sending process.

    probation --+-- a peer remembers more ------------------------> stale: LostDisk, and the node is rebuilt
                +-- all voters answer, or the grace period ends --> active
    active -----+-- a copy of the disk has taken part too --------> stale
                +-- and the copies may have backed two leaders ---> split: every node stops until `recover`

Terms:

- An *incarnation* is one process that has run on a disk, known by a random ID.
- A disk's *position* is how far its durable term, vote and log have come.
- A disk's *lineage* is its incarnations and its position. It is *forked* once two copies of the disk have taken part.
- A *report* is a stamp that also carries every lineage that the sender knows. The sender's *revision* increases with
  each change that its peers must merge before they accept more of its messages.
- A peer's stamp is *admitted* once it has passed all checks. Later batches with the same stamp skip them.
- A log's *tail* is the term and index of its last entry. As in an election, the log with the higher tail is *longer*.
- A *cold start* resumes a stopped group. The peers that it found are *awaited*: probation waits for them even after the
  grace period, until the start times out.
"""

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
from rayraft.raft.types import NO_NODE, AnyMessage, AppendResponse, Extension, NodeId, RequestVote, VoteResponse
from rayraft.storage.guards.lineage import DiskLineage, Position
from rayraft.storage.guards.lineage_store import LineageStore

STAMP_EXTENSION = "stamp"
GRACE_ELECTION_TIMEOUTS = 3  # how long after the first answer a node on probation waits for the other voters
UNKNOWN_PEER_ELECTION_TIMEOUTS = 15  # how long a sole voter waits for nodes that its log does not mention
GOSSIP_ELECTION_TIMEOUTS = 2  # the interval at which a node announces and saves new positions
MAX_LINEAGES = 32  # those of the oldest former members are forgotten
_RECOVERY_ADVICE = "shut the group down if it is running, and run `rayraft recover` on"
_NO_ENTRY = (0, 0)  # a term and an index that precede those of every entry
_NO_INCARNATION = 0
_NOTHING_MERGED = (_NO_INCARNATION, 0)  # an incarnation and a revision
_NOT_ANNOUNCED = Position(term=-1)  # differs from every real position
_AT_ONCE = -math.inf  # as a deadline
_NOT_SCHEDULED = math.inf


class Report(msgspec.Struct, frozen=True, array_like=True):
    """Everything that the sender knows about the group's disks."""

    lineages: dict[NodeId, DiskLineage]
    is_active: bool  # False on probation, when the sender's lineage does not include its process yet
    term: int  # its lineage may be a gossip interval behind
    log_tail: tuple[int, int]  # the term and index of its last entry
    wants_answer: bool
    split: str
    in_reply_to: int  # the recipient's incarnation that the sender last heard from, or 0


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
    2. A message reaches Raft only from this group, from the latest known incarnation of a disk that has not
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
        self._raft = raft
        self._receive = receive
        self._send = send
        self._store = store
        self._cluster_id = cluster_id
        self._directory = directory
        self._on_active = on_active
        self._launch = cold_start.launch

        # What this node knows about the disks.
        self._record = store.load(cluster_id)  # as last saved
        self._lineages = dict(self._record.lineages)
        self._incarnation = rng.getrandbits(62) + 1  # the ID of this process; never `_NO_INCARNATION`
        self._revision = 0  # see `Stamp`
        self._acknowledgments: dict[NodeId, tuple[int, int]] = {}  # terms and indexes, not yet in the lineages
        self._last_leader = (NO_NODE, 0)  # and its term; Raft forgets a leader that has crashed
        self._distrusted: set[NodeId] = set()  # peers whose disks are older than this node remembers
        self.error: LostDisk | None = None  # why this node must not serve clients

        # What it has exchanged with each peer.
        self._stamps: dict[NodeId, Extension] = {}  # for the peers that were sent the current revision
        self._admitted: dict[NodeId, bytes] = {}  # the stamp with which each peer's batches skip all checks
        self._merged: dict[NodeId, tuple[int, int]] = {}  # the incarnation and revision of each peer's last report
        self._last_heard: dict[NodeId, int] = {}  # the incarnation that sent each peer's latest stamp
        # Every key is due a report in the next `tick`. Its value says whether that report asks for an answer.
        self._reports_due: dict[NodeId, bool] = {}
        self._announced = Position()  # this disk's position in the last gossip
        self._next_gossip = _AT_ONCE
        self.next_tick = raft.now  # `tick` is due in the first turn after this
        self.next_deadline = raft.now  # when it needs such a turn

        # Probation.
        self.is_active = False
        self._answered: set[NodeId] = set()
        # The highest tail that a peer reported during probation. This node helps to elect no shorter log while it is
        # set (`_elects_shorter_log`). It is `_NO_ENTRY` if none was noted, and again once `tick` lifts the restriction.
        self._best_peer_tail = _NO_ENTRY
        self._grace_ends = _NOT_SCHEDULED  # when probation stops waiting for the remaining voters
        self._cold_start_ends = raft.now + cold_start.timeout_s

        own = self._verify_own_disk(host)
        # The disk's last process ran on this machine, which has just confirmed that none of its writes is missing.
        self._host_vouches = host.incarnation != _NO_INCARNATION and host.incarnation == own.current
        self._grace_seconds = 0.0 if self._host_vouches else GRACE_ELECTION_TIMEOUTS * raft.config.election_timeout
        self._update_error()
        self._begin_probation(is_new_disk, highest_node_id, cold_start)

    def _verify_own_disk(self, host: HostMemory) -> DiskLineage:
        """Raise LostDisk if this machine alone can tell that the disk is stale. Return the disk's stored lineage."""
        own = self._lineage_of(self._raft.id)
        position = self._durable_position()
        if self._record.stale:
            raise self._stale_error(self._record.stale)
        if position < own.position:
            self._refuse_own_disk(f"its log is older than the rest of the directory ({own.describe()})")
        lacks_last_process = host.incarnation != _NO_INCARNATION and not own.includes(host.incarnation)
        if host.is_ahead_of_log or lacks_last_process:
            self._refuse_own_disk("an earlier process on this machine made writes that it no longer has")
        self._lineages[self._raft.id] = own.advanced(position)  # lineages are saved less often than the log
        return own

    def _begin_probation(self, is_new_disk: bool, highest_node_id: NodeId, cold_start: ColdStart) -> None:
        """Decide whose answers this node waits for, and end probation at once if it needs none."""
        raft = self._raft
        is_sole_voter = raft.configuration.all_voters() == {raft.id}
        self._unknown_peers: Sequence[NodeId] = ()  # nodes that Ray knows of, but this log does not
        if is_sole_voter:
            first_unknown = max(raft.configuration.highest_id, raft.id) + 1
            self._unknown_peers = range(first_unknown, highest_node_id + 1)[-MAX_LINEAGES:]

        self.awaited_peers: frozenset[NodeId] = frozenset()  # immutable, because other threads read it
        # The record names the last cold start in which this disk passed probation.
        is_first_probation = self._record.launch != cold_start.launch
        if is_first_probation and not is_new_disk:
            self.awaited_peers = frozenset(
                node for node in cold_start.found_nodes if node != raft.id and not self._is_former_member(node)
            )

        needs_no_answer = is_sole_voter and (self._host_vouches or not self._unknown_peers)
        if is_new_disk or (needs_no_answer and not self.awaited_peers):
            self._activate()
        elif is_sole_voter:  # the disk may predate the other nodes, and needs no vote to serve its old state
            raft.elections.is_suspended = True
            # If it needs no answer, only the awaited peers keep it on probation.
            timeouts = 0 if needs_no_answer else UNKNOWN_PEER_ELECTION_TIMEOUTS
            self._grace_ends = raft.now + timeouts * raft.config.election_timeout

    # --- the hot path -------------------------------------------------------------------------------------------------

    def stamp(self, node: NodeId, messages: list[AnyMessage]) -> list[AnyMessage]:
        """Return the batch to send to ``node`` in place of ``messages``. It is empty if nothing may be sent."""
        # A stamp is cached only while this node takes part and the peer has been sent the current revision.
        stamp = self._stamps.get(node)
        if stamp is not None:
            return [stamp, *messages]
        first = messages[0]
        if type(first) is Extension and first.kind == STAMP_EXTENSION:  # one of this guard's own reports
            return messages
        if not self._takes_part:
            return []
        # The peer lacks the current revision, so this batch begins with a full report. Later ones need only a stamp.
        self._stamps[node] = self._stamp_message(node, report=None)
        return [self._report_message(node, wants_answer=False), *messages]

    def receive(self, batch: Sequence[AnyMessage]) -> None:
        """Pass a batch from one peer on to the replica, if its sender checks out. Raise LostDisk or DiskFailed."""
        if not batch:
            return
        first = batch[0]
        has_admitted_stamp = type(first) is Extension and first.payload == self._admitted.get(first.src)
        messages = batch[1:]
        if not has_admitted_stamp:
            messages = self._screen(batch)
        raft = self._raft
        try:
            for message in messages:
                if type(message) is AppendResponse and message.success and message.term == raft.term:
                    # An acknowledged entry of this leader's own term proves how far the follower's disk has come.
                    leading = raft.leading
                    if leading is not None and message.index >= leading.noop_index:
                        acknowledged = (message.term, message.index)
                        if acknowledged > self._acknowledgments.get(message.src, _NO_ENTRY):
                            self._acknowledgments[message.src] = acknowledged
                self._receive(message)
        except LogRegressed:
            self._refuse_own_disk(f"it lacks entries that it had acknowledged to node {first.src}")
        except HistoryForked as error:
            self._split(f"node {first.src} leads with a log that node {raft.id} contradicts ({error})")

    # --- incoming batches ---------------------------------------------------------------------------------------------

    def _screen(self, batch: Sequence[AnyMessage]) -> Sequence[AnyMessage]:
        """Merge the sender's report, if any, and return the messages that may reach Raft."""
        first = batch[0]
        node = first.src
        self._fold_acknowledgments()
        if not isinstance(first, Extension) or first.kind != STAMP_EXTENSION:
            return ()

        stamp = _decode_stamp(first.payload)
        messages = batch[1:]
        is_misdirected = stamp.cluster_id != self._cluster_id or first.dst != self._raft.id or node == self._raft.id
        if is_misdirected:
            return ()
        self._last_heard[node] = stamp.incarnation
        if stamp.report is not None:
            self._on_report(node, stamp, stamp.report)
        if not self._takes_part or not messages:
            return ()
        if not self._is_current(node, stamp):  # drop the batch, and ask for the report that may be missing
            self._report_to(node, wants_answer=True)
            return ()
        self._set_distrusted(node, distrusted=False)
        if self._best_peer_tail > _NO_ENTRY:  # votes are still filtered, so the stamp cannot be admitted yet
            return [message for message in messages if not self._elects_shorter_log(message)]
        if stamp.report is None:  # later batches begin with the same bytes, and need no screening
            self._admitted[node] = first.payload
        return messages

    def _is_current(self, node: NodeId, stamp: Stamp) -> bool:
        """Return whether ``stamp`` is from the latest process of ``node``, and its report is merged (invariant 2)."""
        if self._is_former_member(node):
            return True  # let its messages through, so that Raft tells it of its removal
        lineage = self._lineage_of(node)
        if lineage.forked or stamp.incarnation != lineage.current:
            return False
        merged_incarnation, merged_revision = self._merged.get(node, _NOTHING_MERGED)
        return stamp.incarnation == merged_incarnation and stamp.revision <= merged_revision

    def _elects_shorter_log(self, message: AnyMessage) -> bool:
        """Return whether ``message`` helps to elect a node whose log is behind one that was seen during probation.

        Positions are gossiped every few seconds, so nobody may remember this disk's last acknowledgments. The longest
        log has those entries.
        """
        if isinstance(message, RequestVote):
            # A request with no tail passes. That is how a node asks whether it has been removed from the group.
            candidate_tail = (message.last_term, message.last_index)
            return _NO_ENTRY < candidate_tail < self._best_peer_tail
        if isinstance(message, VoteResponse):  # this node is the candidate
            own_tail = (self._raft.log.last_term(), self._raft.log.last)
            return own_tail < self._best_peer_tail
        return False

    def _on_report(self, node: NodeId, stamp: Stamp, report: Report) -> None:
        """Judge the sender's disk by its report. If it is current, judge this disk too, and learn what it knows."""
        if report.wants_answer:
            self._report_to(node, wants_answer=False)
        if self._is_former_member(node):
            return

        claimed = report.lineages[node]  # what the sender says about its own disk
        known = self._lineage_of(node)  # what this node remembers about that disk
        if report.is_active and claimed.conflicts_with(known):  # two copies of its disk have taken part
            self._merge(node, claimed, report.term)
        if not report.is_active and known.includes(stamp.incarnation):
            return  # delayed: that process has left probation
        # The latest known process is credible even if it claims less, because its report may have been delayed.
        is_credible = not known.forked and (claimed.extends(known) or stamp.incarnation == known.current)
        self._set_distrusted(node, distrusted=not is_credible)
        if not is_credible:  # invariant 6
            self.stop_awaiting([node])
            return

        if report.split:
            self._split(report.split)
        if self._record.split:
            return
        self._compare_own_disk(node, report)
        if self.is_active and not report.is_active and self._is_superseded(report):
            return  # its disk comes from a copy of the whole group, which ran elsewhere
        self._merge_report(node, stamp, report)
        self._note_log_tail(node, report)

        if report.in_reply_to == self._incarnation:  # invariant 7
            self._note_answer(node)
            if report.is_active:  # it has heard from the others, and its report includes what they remember
                self.stop_awaiting(self.awaited_peers)
        elif not self.is_active and node not in self._answered:
            self._report_to(node, wants_answer=True)

    def _merge_report(self, node: NodeId, stamp: Stamp, report: Report) -> None:
        """Merge what ``node`` knows about the other disks. Its own counts only after its probation (invariant 4)."""
        for other, lineage in report.lineages.items():
            is_on_probation = other == node and not report.is_active
            if other != self._raft.id and not is_on_probation:
                self._merge(other, lineage, report.term)
        if not report.is_active:
            return
        merged_incarnation, merged_revision = self._merged.get(node, _NOTHING_MERGED)
        if merged_incarnation != stamp.incarnation:  # a new process, which counts its revisions afresh
            merged_revision = 0
            self._raft.report_reachable(node)  # it has dropped any vote request
        self._merged[node] = (stamp.incarnation, max(merged_revision, stamp.revision))

    def _note_log_tail(self, node: NodeId, report: Report) -> None:
        """During probation, remember the longest log of a node that can lead (see `_elects_shorter_log`)."""
        configuration = self._raft.configuration
        can_lead = node in configuration.all_voters() and node not in configuration.witnesses
        if can_lead and not self.is_active and not self._host_vouches:
            self._best_peer_tail = max(self._best_peer_tail, report.log_tail)

    def _compare_own_disk(self, node: NodeId, report: Report) -> None:
        """Raise LostDisk if ``node`` remembers more of this disk than it has, or has seen a copy of it in use."""
        own = self._own_lineage_now()
        remembered = report.lineages.get(self._raft.id, DiskLineage())
        # If the peer knows this very process, it may know a newer position than the last one announced.
        knows_this_process = self.is_active and remembered.current == self._incarnation
        if (knows_this_process or own.extends(remembered)) and not remembered.forked:
            return
        if not self.is_active:
            reason = f"it is at {own.describe()}, but node {node} has seen it at {remembered.describe()}"
            if remembered.forked:
                reason += ", and two copies of it have been in use"
            self._refuse_own_disk(reason)

        # This process and a copy have both taken part. If the lineage is marked as forked, the peers have already
        # excluded this disk. They judge the fork, because any majority of them includes a voter of each election that
        # this disk took part in.
        if not remembered.forked:
            self._check_fork(self._raft.id, own, remembered, report.term)
        if self._record.split:
            return
        # A peer on probation that remembers a successor of this running process comes from a copy of the whole group,
        # which ran elsewhere. That does not make this disk stale.
        is_from_copy_of_group = not report.is_active and self._is_superseded(report)
        if not is_from_copy_of_group:
            self._refuse_own_disk(f"node {node} has seen another copy of it in use, at {remembered.describe()}")

    def _is_superseded(self, report: Report) -> bool:
        """Return whether ``report`` claims that a later process has continued from this one."""
        remembered = report.lineages.get(self._raft.id, DiskLineage())
        return remembered.current != self._incarnation and remembered.extends(self._own_lineage_now())

    def _check_fork(self, node: NodeId, known: DiskLineage, heard: DiskLineage, sender_term: int) -> None:
        """Stop the group if two copies of a disk have taken part, unless there has been no election since.

        ``known`` is this node's lineage of ``node``'s disk, and ``heard`` is the one from a peer in ``sender_term``.
        A lineage may be seconds old, so the terms of its holders count too. One that is marked as forked has passed
        this check.
        """
        if self._is_former_member(node):
            return
        is_conflict = heard.conflicts_with(known)
        is_new_fork = not known.forked and (is_conflict or heard.forked)
        is_unchecked_copy = is_conflict and not heard.forked  # it matters even if the fork is known
        if not (is_new_fork or is_unchecked_copy):
            return

        # Collect the terms of each side that has not passed this check. A term above that of ``heard`` means that there
        # may have been an election since.
        unchecked_terms: list[int] = []
        if not known.forked:
            unchecked_terms += [self._raft.term, known.position.term]
        if not heard.forked:
            unchecked_terms.append(sender_term)
        has_later_term = max(unchecked_terms) > heard.position.term
        if has_later_term or (is_conflict and heard.fork_spans_election(known)):
            self._split(f"two copies of node {node}'s disk have taken part ({known.describe()}; {heard.describe()})")

    def _merge(self, node: NodeId, heard: DiskLineage, sender_term: int) -> None:
        """Combine a lineage of ``node``'s disk that a peer has sent with the known one. A conflict marks a fork."""
        known = self._lineage_of(node)
        self._check_fork(node, known, heard, sender_term)
        if heard.conflicts_with(known):
            merged = replace(known, forked=True)
        elif known.forked:  # a forked lineage is final
            return
        else:
            newer = heard if heard.extends(known) else known
            merged = replace(newer, forked=heard.forked)
        self._lineages[node] = merged
        if len(self._lineages) > MAX_LINEAGES:
            self._forget_oldest_lineage()

        # A new position can wait for the next gossip, but a new process or a fork cannot.
        is_urgent = merged.current != known.current or merged.forked != known.forked
        if is_urgent and node in self._lineages:  # it may just have been forgotten as the oldest
            self._admitted.pop(node, None)
            self._revise()
            if merged.forked:  # a fork that is heard of again, after an election, would stop the group
                self._save(sync=True)

    def _forget_oldest_lineage(self) -> None:
        """Drop the lineage of the former member with the lowest ID or, if there is none, of any node."""
        former_members = [node for node in self._lineages if self._is_former_member(node)]
        oldest = min(former_members or self._lineages)
        del self._lineages[oldest]

    def _fold_acknowledgments(self) -> None:
        """Add what Raft's messages prove: followers have what they acknowledged, and a leader what it committed."""
        raft = self._raft
        if raft.leader not in (NO_NODE, raft.id):
            self._last_leader = (raft.leader, raft.term)
        leader, leader_term = self._last_leader
        if leader != NO_NODE and raft.log.term(raft.log.commit) == leader_term:
            committed = (leader_term, raft.log.commit)
            self._acknowledgments[leader] = max(self._acknowledgments.get(leader, _NO_ENTRY), committed)
        for node, (term, index) in self._acknowledgments.items():
            lineage = self._lineage_of(node)
            # A former member's messages pass unchecked, so they may come from a later process than the known one.
            if not lineage.forked and not self._is_former_member(node):
                self._lineages[node] = lineage.advanced(Position(term, index))
        self._acknowledgments.clear()

    def _note_answer(self, node: NodeId) -> None:
        """Count ``node``'s answer toward the end of probation. The first answer starts the grace period."""
        if not self.is_active and node not in self._answered:
            self._answered.add(node)
            self.stop_awaiting([node])
            self._grace_ends = min(self._grace_ends, self._raft.now + self._grace_seconds)
            self.next_tick = _AT_ONCE

    def stop_awaiting(self, nodes: Iterable[NodeId]) -> None:
        """Let probation end without further answers from ``nodes``."""
        if self.awaited_peers:
            self.awaited_peers = self.awaited_peers.difference(nodes)
            # `tick` keeps `_best_peer_tail` for a limited time after `_grace_ends`. The wait must not use that up.
            self._grace_ends = max(self._grace_ends, self._raft.now)

    # --- timers -------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """End probation, gossip and save, as due. Call this after each turn of the replica from `next_tick` on."""
        raft = self._raft
        peers = [node for node in raft.configuration.members() if node != raft.id]
        # A new member's log may not list anyone yet, so it also asks the nodes that contact it.
        nodes_to_ask = (*peers, *self._last_heard, *sorted(self.awaited_peers))
        self._fold_acknowledgments()
        self._end_probation_if_due(now)
        if self.is_active:
            self._lineages[raft.id] = self._own_lineage_now()
            # Stop holding out for the node with the longest log once there is a leader, or after a second grace period.
            if raft.leader != NO_NODE or now >= self._grace_ends + self._grace_seconds:
                self._best_peer_tail = _NO_ENTRY

        is_on_probation = not self.is_active and not self._record.split
        if is_on_probation:
            silent = [node for node in nodes_to_ask if node not in self._answered]
            for node in (*silent, *self._unknown_peers):
                self._report_to(node, wants_answer=True)
            self.next_tick = now + raft.config.heartbeat_interval
        else:
            if now >= self._next_gossip:
                self._gossip(peers, now)
            self.next_tick = self._next_gossip
        # An idle group has no new positions, and its heartbeats bring a turn anyway.
        is_idle = self._takes_part and raft.quiesced
        self.next_deadline = _NOT_SCHEDULED if is_idle else self.next_tick
        self._send_due_reports()
        self._update_error()

    def _end_probation_if_due(self, now: float) -> None:
        """Activate this node once all voters have answered or the grace period is over, and no peer is awaited."""
        expected = {*self._raft.configuration.all_voters(), *self._unknown_peers} - {self._raft.id}
        # ``expected`` may be empty, as on a new member whose log lists no voters. It still needs one answer.
        have_all_answered = bool(self._answered) and expected <= self._answered
        is_vetted = have_all_answered or now >= self._grace_ends
        if now >= self._cold_start_ends or self._record.split:
            self.stop_awaiting(self.awaited_peers)
        is_on_probation = not self.is_active and not self._record.split
        if is_on_probation and is_vetted and not self.awaited_peers:
            self._activate()

    def _send_due_reports(self) -> None:
        """Send each report that is due, in a batch of its own. Later batches to its recipient need only a stamp."""
        due = self._reports_due
        self._reports_due = {}
        for node, wants_answer in due.items():
            self._stamps.pop(node, None)  # so that `stamp` lets the report pass as it is
            self._send([self._report_message(node, wants_answer=wants_answer)])
            if self._takes_part:
                self._stamps[node] = self._stamp_message(node, report=None)

    def _gossip(self, peers: list[NodeId], now: float) -> None:
        """Announce this disk's new position or a split to ``peers``, and save what has been learned."""
        position = self._lineages[self._raft.id].position
        if position != self._announced or self._record.split:
            self._announced = position
            # Schedule a report to every peer, with False for "needs no answer". In a union the right side wins, so a
            # report that is already due keeps its request for an answer.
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
        """End probation: durably add this process to the disk's lineage, and begin to take part in Raft."""
        raft = self._raft
        self._lineages[raft.id] = self._lineages[raft.id].started(self._incarnation)
        self._record = replace(self._record, launch=self._launch)
        self._save(sync=True)
        self.is_active = True
        self._on_active(self._incarnation)
        self._revise()
        for node in self._answered:
            raft.report_reachable(node)  # any vote request was dropped
        # Campaign at once if this is a sole voter whose elections were suspended for probation, or if its log is longer
        # than all that its peers reported. `_NO_ENTRY` means that none was noted, so there is nothing to compare with.
        own_tail = (raft.log.last_term(), raft.log.last)
        has_longest_log = self._best_peer_tail > _NO_ENTRY and own_tail > self._best_peer_tail
        if raft.elections.is_suspended or has_longest_log:
            raft.elections.is_suspended = False
            raft.elections.campaign_on_next_tick()  # the others wait for this node

    def _revise(self) -> None:
        """Make every peer merge this node's knowledge before it accepts further messages."""
        self._revision += 1
        self._stamps.clear()
        self._announced = _NOT_ANNOUNCED
        self._next_gossip = _AT_ONCE
        self.next_tick = _AT_ONCE

    def _refuse_own_disk(self, reason: str) -> NoReturn:
        """Mark this disk as stale for good (invariant 5), and raise LostDisk."""
        self._record = replace(self._record, stale=reason)
        self._save(sync=True)
        raise self._stale_error(reason)

    def _split(self, reason: str) -> None:
        """Stop this node for good because the group may have two histories. Its reports then stop the others."""
        if not self._record.split:
            self._record = replace(self._record, split=reason)
            self._save(sync=True)
            self._admitted.clear()
            self._raft.become_follower(self._raft.term, NO_NODE)
            self._revise()
            self._update_error()

    def _set_distrusted(self, node: NodeId, distrusted: bool) -> None:
        """Record whether ``node``'s disk is older than this node remembers it."""
        was_distrusted = node in self._distrusted
        if distrusted:
            self._admitted.pop(node, None)  # so that a batch from the rightful process reverses this
            self._distrusted.add(node)
        else:
            self._distrusted.discard(node)
        if distrusted != was_distrusted:
            self._update_error()

    def _update_error(self) -> None:
        """Set ``error`` after a split, or if the voters that this node trusts are too few for a quorum."""
        if self._record.split:
            self.error = self._split_error()
            return
        configuration = self._raft.configuration
        distrusted = sorted(self._distrusted & configuration.all_voters())
        # An election that all distrusted voters reject is lost only if the others cannot form a quorum.
        votes_against = dict.fromkeys(distrusted, False)
        if distrusted and vote_result(configuration, votes_against) is VoteResult.LOST:
            self.error = LostDisk(
                f"node {self._raft.id} has seen newer disks for nodes {distrusted}, so either their disks were rolled "
                f"back, or {self._directory} comes from a copy of the group. Attach the current disks. If they are "
                f"lost, {_RECOVERY_ADVICE} all directories, including {self._directory}"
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
        """Schedule a report to ``node`` for the end of this turn."""
        self._reports_due[node] = self._reports_due.get(node, False) or wants_answer
        self.next_tick = _AT_ONCE

    def _report_message(self, node: NodeId, *, wants_answer: bool) -> Extension:
        """Return a stamp for ``node`` that carries everything this node knows about the disks."""
        report = Report(
            lineages=self._lineages,
            is_active=self.is_active,
            term=self._raft.term,
            log_tail=self._durable_tail(),
            wants_answer=wants_answer,
            split=self._record.split,
            in_reply_to=self._last_heard.get(node, _NO_INCARNATION),
        )
        return self._stamp_message(node, report)

    def _stamp_message(self, node: NodeId, report: Report | None) -> Extension:
        stamp = Stamp(self._cluster_id, self._incarnation, self._revision, report)
        return Extension(0, self._raft.id, node, STAMP_EXTENSION, _encode_stamp(stamp))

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
