"""The Raft core: one node's role, term, vote and log, driven entirely by its caller.

The caller supplies time, randomness and stored entries, and collects messages, entries and commands from `ready`. "§"
refers to the extended Raft paper, and "thesis" to Ongaro's dissertation.

Terms beyond the paper:

- A witness is a voter that stores entries without their data and never leads.
- An idle group quiesces: its members agree on a longer pause ("silence") between heartbeats.
- A repair is a later entry that changes how an earlier one, its target, is applied. A hold keeps nodes from applying
  the target until the repair is decided (`repairs`).
- A digest point is an entry after which every replica hashes its state for comparison.
- A deferred (background) sync lets the node keep processing messages while its disk syncs the last write.
- A stamp is a node's clock reading in a heartbeat or its response. The peer returns it as the echo, which proves that
  the peer's message was sent after that reading (`lease`).
"""

import math
import random
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from rayraft.raft.elections import Elections
from rayraft.raft.leader import LeaderRole
from rayraft.raft.lease import NEVER, StalenessBound
from rayraft.raft.log import HistoryForked, LogReader, RaftLog
from rayraft.raft.membership import (
    MembershipChange,
    apply_simple_change,
    check_ids_not_reused,
    enter_joint,
    needs_joint,
    with_preferred_leaders,
)
from rayraft.raft.progress import FollowerProgress, ProgressState
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.reads import FOREVER, WAKE_LEADER_REQUEST_ID, FollowerReadToken, ForwardedReads, ReadState
from rayraft.raft.ready import LogClock, NotLeader, RaftConfig, Ready, Role
from rayraft.raft.repairs import Hold, Repair, encode_repair
from rayraft.raft.types import (
    NO_INDEX,
    NO_LOG_TIME,
    NO_NODE,
    NO_SILENCE,
    AnyMessage,
    AppendEntries,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    InstallSnapshotResponse,
    NodeId,
    ReadIndexRequest,
    ReadIndexResponse,
    Removed,
    RequestVote,
    SnapshotMeta,
    TimeoutNow,
    VoteResponse,
)

_COMMAND_ENTRY_KIND = EntryKind.COMMAND  # an enum member lookup is slower than a global's
_LEADER_MESSAGE_TYPES = (AppendEntries, Heartbeat, InstallSnapshot)
_RESPONSE_MESSAGE_TYPES = (VoteResponse, AppendResponse, HeartbeatResponse, InstallSnapshotResponse)
_ACCEPTED = True  # for `AppendResponse.success`, which is passed by position for speed
_TIMESTAMP_BASE_LIMIT = 1 << 30  # small enough that a float holds a timestamp exactly
_READ_REQUEST_ID_BITS = 48


class Raft:
    """The Raft state machine of one node.

    Invariants (`check` verifies the local ones; the simulator verifies the rest across nodes):

    1. ``term`` never decreases, and ``vote`` changes only together with ``term`` or when it is unset (§5.2).
    2. The configuration in effect is the newest one in the log (§6).
    3. ``leading`` is set exactly while the role is LEADER.
    4. A message that depends on a term, vote or entry is sent only in ``Ready.messages_after``, once that is persisted.
    5. Only the ``become_*`` methods and `grant_vote` change ``role``, ``term`` and ``vote``.
    6. While ``syncing``, nothing is handed out for writing, and no entry above ``log.durable_index`` is acknowledged or
       applied. Held acknowledgments are of the current term.
    """

    def __init__(self, config: RaftConfig, store: LogReader, rng: random.Random, now: float) -> None:
        """Start as a follower, with the term, the vote and the log that ``store`` holds."""
        self.config = config
        self.id: NodeId = config.node_id
        self.store = store
        self.log = RaftLog(store, cache_bytes=config.cache_bytes)
        hard_state = store.hard_state()
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.role = Role.FOLLOWER
        self.leader: NodeId = NO_NODE
        self.leading: LeaderRole | None = None
        self._notified_of_removal = False

        # Time and reads. Random starting points keep a response to an earlier process from being mistaken for one to
        # this process.
        self.now = now
        self._started_at = round_down_to_timestamp(now)
        self._timestamp_base = rng.randrange(1, _TIMESTAMP_BASE_LIMIT) - math.floor(now)
        self._forwarded_reads = ForwardedReads(first_id=rng.getrandbits(_READ_REQUEST_ID_BITS))
        self._freshness = StalenessBound()

        # Work for the next `ready`, and what earlier ones have handed out.
        self._outgoing_messages: list[AnyMessage] = []
        self._messages_after_persist: list[AnyMessage] = []
        self._confirmed_reads: list[ReadState] = []
        self._rejected_reads: list[Any] = []
        self._snapshot_to_install: SnapshotMeta | None = None
        self._written_hard_state = hard_state
        self._last_index_sent_to_apply = self.log.applied  # the last committed index handed to the caller

        # Background syncs.
        self.syncing = False  # true from `defer_sync` until `on_synced`
        self.has_deferred_syncs = False  # whether followers can get ahead of this node's disk
        self._held_acknowledgments: list[AppendResponse] = []

        # Set by the caller.
        self.apply_limit = UNBOUNDED_INDEX  # holds back the entries above this index
        self.rules = 0  # the newest version of the state machine's rules that this node supports
        self.log_time: LogClock | None = None

        self.elections = Elections(self, rng)

    # --- state, time and proposals ------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self.leading is not None

    @property
    def configuration(self) -> Configuration:
        """Return the configuration in effect, which is the newest one in the log (§6)."""
        return self.log.configurations.newest

    @property
    def is_witness(self) -> bool:
        """Return whether this node is a witness, or was one until a removal that is not applied yet."""
        known = self.log.configurations
        return self.id in known.newest.witnesses or self.id in known.in_effect_at(self.log.applied).witnesses

    @property
    def stores_data(self) -> bool:
        """Return whether this node knows that it has the state.

        A new node does not until its log lists it: it may be a witness, whose earlier entries come without data.
        """
        known = self.log.configurations
        is_listed = known.newest.has_member(self.id) or known.in_effect_at(self.log.applied).has_member(self.id)
        return is_listed and not self.is_witness

    @property
    def removed(self) -> bool:
        """Return whether this node has been removed from the group, which is permanent."""
        applied = self.log.applied
        if self._snapshot_to_install is not None:  # it is installed before anything else is applied
            applied = self._snapshot_to_install.index
        return self._notified_of_removal or self.log.configurations.has_removed(self.id, applied)

    @property
    def serves(self) -> bool:
        """Return whether this node is the leader and has applied its no-op, and so all earlier terms (§8)."""
        return self.leading is not None and self.log.applied >= self.leading.noop_index

    @property
    def transferring(self) -> bool:
        """Return whether a leadership transfer is in progress, so `propose` would raise TransferInProgress."""
        return self.leading is not None and self.leading.transfer is not None

    @property
    def progress(self) -> dict[NodeId, FollowerProgress]:
        """Return the leader's progress record for each other node. It is empty unless this node is the leader."""
        if self.leading is None:
            return {}
        return self.leading.progress

    @property
    def responsive_peers(self) -> tuple[NodeId, ...]:
        """Return the peers that responded within the last election timeout. It is empty except on the leader."""
        if self.leading is None:
            return ()
        active = self.leading.responsiveness_by_node()
        return tuple(node for node in sorted(active) if active[node] and node != self.id)

    @property
    def fresh_as_of(self) -> float:
        """Return the local time up to which every acknowledged write is applied here, or -inf if unknown."""
        if self.leading is not None and self.leading.noop_committed and self.log.applied >= self.log.commit:
            return self.leading.lease_start()
        return self._freshness.fresh_as_of(self.log.applied)

    @property
    def next_deadline(self) -> float:
        """Return when `tick` is next due, unless a message arrives first."""
        if self.leading is not None:
            return self.leading.next_deadline
        return min(self.elections.election_deadline, self._forwarded_reads.resend_at)

    def tick(self, now: float) -> None:
        """Advance the clock, which drives a leader's heartbeats and quorum check, or else the election timer."""
        if now > self.now:
            if self.elections.just_quiesced:
                # `step` ran before this clock reading, so it counted the leader's silence from the previous one.
                self.elections.restart_quiescent_period(now - self.now)
            self.now = now
        if self.leading is not None:
            self.leading.tick()
        elif self.now >= self.elections.election_deadline:
            self.elections.campaign()

    def report_busy(self, seconds: float, now: float) -> None:
        """Record that this node has read no messages for ``seconds``, so the silence says nothing about its peers."""
        self.now = max(self.now, now)  # the waiting messages are stepped before the next tick
        self.elections.election_deadline += seconds
        if self.leading is not None:
            self.leading.quorum_checked_at = self.now

    def report_leader_sending(self, now: float) -> None:
        """Record that a message from the leader is still arriving, which postpones elections as a heartbeat does."""
        if self.role is Role.FOLLOWER and self.leader != NO_NODE:
            self.now = max(self.now, now)
            self._on_leader_contact(self.leader)

    @property
    def quiesced(self) -> bool:
        """Return whether the group is idle and its leader sends heartbeats at the longer interval."""
        if self.leading is not None:
            return self.leading.quiesced
        return self.elections.quiesced

    def wake(self) -> None:
        """Make an idle leader send a heartbeat soon, to prove that it is alive or to refresh a follower's state."""
        if self.leading is not None:
            self.leading.wake()
        elif self.elections.quiesced:
            self.elections.wake()
            self.send(ReadIndexRequest(self.term, self.id, self.leader, WAKE_LEADER_REQUEST_ID))

    def campaign(self) -> None:
        """Start an election now, as if the election timer had expired (§5.2)."""
        self.elections.campaign()

    def propose(self, payloads: Sequence[bytes]) -> int:
        """Append one COMMAND entry per payload and return the first index.

        Raise NotLeader, TransferInProgress, TooMuchUncommitted if the quorum lags by
        `RaftConfig.max_uncommitted_bytes`, or ValueError if ``payloads`` is empty.
        """
        return self._require_leader_role().propose(payloads)

    def propose_digest(self, data: bytes = b"") -> int:
        """Append an entry that compares the replicas' state digests, and return its index.

        Raise the same exceptions as `propose`.
        """
        return self._require_leader_role().propose([data], EntryKind.DIGEST)

    def propose_repair(self, repair: Repair) -> int:
        """Append an operator's repair of an earlier entry and return its index. Raise as `propose` does."""
        return self._require_leader_role().propose([encode_repair(repair)], EntryKind.REPAIR)

    def propose_hold(self, hold: Hold) -> int:
        """Append a hold on an earlier entry and return its index. Raise as `propose` does."""
        return self._require_leader_role().propose([encode_repair(hold)], EntryKind.NOOP)

    def propose_noop(self) -> int:
        """Append an entry without a command, which releases any hold, and return its index. Raise as `propose` does."""
        return self._require_leader_role().propose([b""], EntryKind.NOOP)

    def _require_leader_role(self) -> LeaderRole:
        """Return the leader's state, or raise NotLeader."""
        if self.leading is None:
            raise NotLeader(self.leader)
        return self.leading

    # --- membership and leadership ------------------------------------------------------------------------------------

    def propose_membership_changes(self, changes: Sequence[MembershipChange], *, careful: bool = True) -> int:
        """Append the configuration that results from ``changes`` and return its index (§6, thesis §4).

        If several voters change, the group passes through joint consensus and leaves it automatically. With
        ``careful``, reject new voters that have not caught up, and configurations with no responsive quorum. Raise
        NotLeader, ChangeRefused or TransferInProgress.
        """
        leader = self._require_leader_role()
        current = self.configuration
        check_ids_not_reused(current, changes)
        if needs_joint(current, changes):
            proposed = enter_joint(current, changes, auto_leave=True)
        else:
            proposed = apply_simple_change(current, changes)
        return leader.propose_configuration(proposed, careful=careful)

    def propose_preferred_leaders(self, nodes: Sequence[NodeId]) -> int:
        """Append the list of preferred leaders, most preferred first, and return the entry's index.

        Leadership moves to a preferred node whenever it is healthy. Raise the same exceptions as
        `propose_membership_changes`.
        """
        leader = self._require_leader_role()
        proposed = with_preferred_leaders(self.configuration, nodes)
        return leader.propose_configuration(proposed, careful=False)  # the voters stay the same

    def transfer_leadership(self, target: NodeId) -> None:
        """Transfer leadership to ``target`` (thesis §3.10).

        The leader rejects proposals, brings ``target`` up to date and tells it to campaign. If ``target`` has not taken
        over within an election timeout, this node keeps leading. Raise NotLeader, TransferInProgress, or ChangeRefused
        if ``target`` cannot lead.
        """
        leader = self._require_leader_role()
        if target != self.id:
            leader.transfer_to(target)

    def transfer_to_best_follower(self, avoid: Collection[NodeId] = ()) -> NodeId:
        """Transfer leadership to the most up-to-date follower not in ``avoid``. Return its ID, or `NO_NODE`.

        A leader uses this when its disk or machine stalls, or when it has no usable state.
        """
        if self.leading is None or self.leading.transfer is not None:
            return NO_NODE
        target = self.leading.best_transfer_target(avoid)
        if target != NO_NODE:
            self.leading.transfer_to(target)
        return target

    # --- reads (§8, thesis §6.4) --------------------------------------------------------------------------------------

    def read_index(self, token: Any) -> None:
        """Request a linearizable read. ``token`` is returned in ``Ready.reads``. Raise NotLeader."""
        self._require_leader_role().read_rounds.add(token)

    def lease_read(self, token: Any) -> None:
        """Request a read like `read_index`, but skip the quorum round while the lease holds. Raise NotLeader.

        The lease is checked against the last `tick`, whose time must not precede the arrival of the read.
        """
        leader = self._require_leader_role()
        leader.last_active_at = self.now
        if leader.holds_lease(self.now):
            self._confirmed_reads.append(ReadState(self.log.commit, [token]))
        else:
            leader.read_rounds.add(token)

    def can_serve_lease_read(self, now: float) -> bool:
        """Return whether a lease read that arrived by ``now``, on the clock of `tick`, can be served immediately."""
        leading = self.leading
        if leading is None or self.log.applied < self.log.commit or not leading.holds_lease(now):
            return False
        leading.last_active_at = now  # the read keeps the group from quiescing, which would let the lease expire
        return True

    def follower_read(self, token: Any) -> None:
        """Request a linearizable read that this node serves from its own state, at an index from the leader.

        Raise NotLeader if no leader is known.
        """
        if self.leading is not None:
            self.leading.read_rounds.add(token)
        elif self.leader == NO_NODE:
            raise NotLeader(NO_NODE)
        else:
            self._forwarded_reads.add(token)

    def add_confirmed_reads(self, state: ReadState) -> None:
        """Queue reads that `LeaderRole` has confirmed."""
        self._confirmed_reads.append(state)

    # --- reports from the transport -----------------------------------------------------------------------------------

    def report_down(self, node: NodeId, now: float) -> None:
        """Report that the process of ``node`` appeared to be down at time ``now``.

        A false alarm is harmless, because the other nodes reject the pre-vote. After a real crash, all survivors get
        this report at about the same time.
        """
        self.now = max(self.now, now)
        if self.leading is not None:
            self.report_unreachable(node)
        elif node == self.leader:
            self.set_leader(NO_NODE)
            self.elections.on_leader_down(node)

    def report_reachable(self, node: NodeId) -> None:
        """Report that ``node`` has become reachable."""
        self.elections.on_reachable(node)

    def report_unreachable(self, node: NodeId) -> None:
        """Report that a message to ``node`` was lost, which stops pipelining until it responds."""
        progress = self.progress.get(node)
        if self.leading is not None and progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe()
            self.leading.standbys.flush()

    def snapshot_chunk_received(self, message: InstallSnapshot, held: int) -> None:
        """Acknowledge ``held`` bytes of the leader's snapshot. A chunk also counts as contact with the leader."""
        if message.term < self.term:
            self._on_stale_term(message)
            return
        if message.term > self.term:
            self.become_follower(message.term, message.src)
        self._on_leader_contact(message.src)
        self.send_after_persist(InstallSnapshotResponse(self.term, self.id, message.src, message.snapshot.index, held))

    def report_snapshot(self, node: NodeId, *, delivered: bool) -> None:
        """Report the end of a snapshot transfer. After a failure, the follower is probed at the next heartbeat."""
        progress = self.progress.get(node)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            if not delivered:
                progress.snapshot_index = NO_INDEX  # so that probing resumes after `match`, not after the snapshot
            progress.become_probe()
            progress.probe_sent = True  # wait for an append or heartbeat response before sending entries

    # --- work for the caller ------------------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the pending work, or None. Process it in the order given in `Ready`, then call `advance`."""
        # A promise to the leader not to vote counts from now, when the response that makes it leaves.
        if self.elections.no_vote_promise_renewed:
            self.elections.start_no_vote_promise()

        # Produce the messages that are batched per `ready`.
        if self.leading is not None:
            self.leading.replicate()
        elif self._forwarded_reads.unsent_reads or self._forwarded_reads.in_flight:
            self._forward_reads()

        # Collect the work. Nothing is written during a background sync (invariant 6).
        log = self.log
        if self.syncing:
            if self.is_blocked_by_sync:  # a new term, vote or snapshot must be written before any other work
                return None
            self._messages_after_persist = self._hold_acknowledgments(self._messages_after_persist)
        has_entries_to_write = not self.syncing and log.write_issued_index < log.last
        entries = log.take_unwritten_entries() if has_entries_to_write else []
        has_entries_to_apply = self._last_index_sent_to_apply < log.commit
        committed = self._next_entries_to_apply() if has_entries_to_apply else []
        snapshot = self._snapshot_to_install
        messages = self._outgoing_messages
        messages_after = self._messages_after_persist
        reads = self._confirmed_reads
        refused_reads = self._rejected_reads
        written = self._written_hard_state
        has_new_term_or_vote = self.term != written.term or self.vote != written.vote
        must_sync = has_new_term_or_vote or bool(entries)
        must_write = must_sync or snapshot is not None
        if not (must_write or committed or messages or messages_after or reads or refused_reads):
            return None

        # Decide what is written, and what has to wait for the write.
        hard_state = None
        if must_write:
            hard_state = HardState(self.term, self.vote, log.commit)
            self._written_hard_state = hard_state
        may_defer_sync = True
        if has_new_term_or_vote or snapshot is not None:  # no message may reveal a term that is not yet persisted
            messages_after = messages + messages_after
            messages = []
            may_defer_sync = False

        # The work now belongs to the caller.
        self._outgoing_messages = []
        self._messages_after_persist = []
        self._confirmed_reads = []
        self._rejected_reads = []
        self._snapshot_to_install = None
        return Ready(
            hard_state,
            entries,
            must_sync,
            snapshot,
            messages,
            messages_after,
            committed,
            reads,
            refused_reads,
            may_defer_sync,
        )

    def advance(self, ready: Ready) -> bool:
        """Record that ``ready`` has been fully processed. Return whether there is more work."""
        log = self.log
        leading = self.leading
        if ready.snapshot is not None:
            log.applied_to(ready.snapshot.index)
        if ready.entries and not self.syncing:  # after a deferred sync, `on_synced` marks them as durable instead
            last = ready.entries[-1]
            log.stable_to(last.index, last.term)
            if leading is not None:
                leading.maybe_commit()  # the leader's own write counts toward the quorum
                if log.configurations.newest.witnesses:  # witnesses receive only entries that are durable here
                    leading.replicate()
        if ready.committed:
            log.applied_to(ready.committed[-1].index)

        # Is there more to send, serve, write or apply?
        if self._outgoing_messages or self._messages_after_persist or self._confirmed_reads or self._rejected_reads:
            return True
        written = self._written_hard_state
        if self.term != written.term or self.vote != written.vote or self._snapshot_to_install is not None:
            return True
        if log.write_issued_index < log.last and not self.syncing:
            return True
        if self._last_index_sent_to_apply >= log.commit:  # the usual case, which saves the call below
            return False
        return self._last_index_sent_to_apply < self._last_applicable_index()

    def _last_applicable_index(self) -> int:
        """Return the last index that may be applied. An entry and any operator repairs of it must be committed."""
        log = self.log
        last = log.commit
        if last >= log.repairs.lowest_target_index:  # stop before the target of a repair that is not committed yet
            last = log.repairs.safe_commit_index(log.commit, last=log.commit)
        if self.syncing and last > log.durable_index:  # invariant 6
            last = log.durable_index
        return min(last, self.apply_limit)

    def _next_entries_to_apply(self) -> list[Entry]:
        """Return the next committed entries to apply.

        The batch ends at an entry that triggers a state digest, because `apply_limit` may hold back later entries.
        """
        last = self._last_applicable_index()
        if self._snapshot_to_install is not None or self._last_index_sent_to_apply >= last:
            return []
        first = self._last_index_sent_to_apply + 1
        entries = self.log.entries(first, self.config.max_apply_bytes, last + 1)
        for count, entry in enumerate(entries, 1):
            # Comparing the kind first saves a property call for every command.
            if entry.kind is not _COMMAND_ENTRY_KIND and entry.is_digest_point:
                del entries[count:]
                break
        self._last_index_sent_to_apply = entries[-1].index
        return entries

    # --- background syncs ---------------------------------------------------------------------------------------------

    def defer_sync(self, ready: Ready) -> None:
        """Record that the entries of ``ready`` are being synced, and take back the work that depends on them."""
        self.syncing = True
        self.has_deferred_syncs = True
        ready.must_sync = False
        ready.messages_after = self._hold_acknowledgments(ready.messages_after)
        while ready.committed and ready.committed[-1].index > self.log.durable_index:
            taken_back = ready.committed.pop()
            self._last_index_sent_to_apply = taken_back.index - 1

    @property
    def is_blocked_by_sync(self) -> bool:
        """Return whether a term, vote or snapshot must be persisted, so that there is no `ready` before `on_synced`."""
        written = self._written_hard_state
        return self.term != written.term or self.vote != written.vote or self._snapshot_to_install is not None

    def on_synced(self) -> list[AnyMessage]:
        """Record that the deferred sync has finished. Return the messages to send now."""
        log = self.log
        held = self._held_acknowledgments
        # No write was issued during the sync, and a truncation lowers this index, so replaced entries do not count.
        log.durable_index = log.write_issued_index
        self.syncing = False
        self._held_acknowledgments = []
        if self.leading is not None:
            self.leading.maybe_commit()

        # Release the held acknowledgments of durable entries. The others wait for the next write.
        durable = log.durable_index
        if self._snapshot_to_install is not None:
            durable = NO_INDEX  # the log's index already counts the snapshot, which is not on disk yet
        still_waiting = [message for message in held if message.index > durable]
        self._messages_after_persist[:0] = still_waiting  # at the front, because they are older
        return [message for message in held if message.index <= durable]

    def _hold_acknowledgments(self, messages: list[AnyMessage]) -> list[AnyMessage]:
        """Hold back the acknowledgments of entries that are not durable, and return the other messages."""
        others: list[AnyMessage] = []
        for message in messages:
            if type(message) is AppendResponse and message.success and message.index > self.log.durable_index:
                self._held_acknowledgments.append(message)
            elif type(message) is HeartbeatResponse and self._held_acknowledgments:
                # This response overtakes the held acknowledgments. The flag keeps the leader from taking them for lost.
                others.append(replace(message, syncing=True))
            else:
                others.append(message)
        return others

    # --- roles --------------------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: NodeId) -> None:
        """Follow ``leader`` (`NO_NODE` if unknown), and adopt ``term`` if it is newer. A leader steps down."""
        former_leadership = self.leading
        if term > self.term:
            self.term = term
            self.vote = NO_NODE
            self.elections.on_new_term()
            # The new leader may replace entries that are not yet written, so their acknowledgments must not be sent.
            self._messages_after_persist = [
                message for message in self._messages_after_persist if not isinstance(message, AppendResponse)
            ]
            self._held_acknowledgments.clear()
        self.role = Role.FOLLOWER
        self.leading = None
        self.set_leader(leader)
        self.elections.on_became_follower(leader)
        if former_leadership is not None:
            self.elections.reset_timer()
            self._rejected_reads.extend(former_leadership.drop_reads())
            if former_leadership.noop_committed:
                # When a quorum last confirmed this leader, nothing above its commit index was committed. That bounds
                # the staleness of its state until a new leader's heartbeat does.
                self._freshness.record_commit(self.log.commit, former_leadership.lease_start(), self.log.applied)

    def set_leader(self, leader: NodeId) -> None:
        """Set the known leader (`NO_NODE` if none), and reject reads that were forwarded to a different one."""
        if leader != self.leader:
            self._rejected_reads.extend(self._forwarded_reads.drop_all())
        self.leader = leader

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase, which changes neither the term nor the vote (thesis §9.6)."""
        self.role = Role.PRE_CANDIDATE
        self.set_leader(NO_NODE)

    def become_candidate(self) -> None:
        """Start a new term and vote for this node (§5.2)."""
        self.role = Role.CANDIDATE
        self.set_leader(NO_NODE)
        self.term = self.term + 1
        self.vote = self.id
        self._held_acknowledgments.clear()

    def become_leaderless_follower(self) -> None:
        """Abandon this node's campaign. The term, the vote and the election timer are unchanged."""
        self.role = Role.FOLLOWER

    def grant_vote(self, candidate: NodeId) -> None:
        """Record this node's vote for ``candidate`` in the current term (§5.2)."""
        self.vote = candidate

    def become_leader(self, tails: Mapping[NodeId, tuple[int, int]]) -> None:
        """Become the leader after winning an election. ``tails`` maps peers to their last log index and term."""
        self.role = Role.LEADER
        self.set_leader(self.id)
        self.leading = LeaderRole(self, tails)

    # --- messages -----------------------------------------------------------------------------------------------------

    def step(self, message: AnyMessage) -> None:
        """Process one message, which may be delayed, duplicated, reordered or from any term.

        Before the next `ready`, the caller must call `tick` with a time no earlier than the message's arrival. Raise
        LogRegressed or HistoryForked if the message proves that a disk has lost acknowledged data.
        """
        if message.term == self.term and type(message) is AppendResponse:  # the most frequent cases come first
            if self.leading is not None and message.src in self.leading.progress:
                self.leading.on_append_response(message)
        elif message.term == self.term and type(message) is AppendEntries and message.src == self.leader:
            self.elections.on_leader_contact()
            self._on_append(message)
        elif self._is_from_removed_node(message):
            self.send_after_persist(Removed(self.term, self.id, message.src))
        elif isinstance(message, RequestVote):
            self.elections.on_request_vote(message)
            self.wake()  # the candidate misses the leader, which may only be idle
        elif isinstance(message, VoteResponse):
            self.elections.on_vote_response(message)
        elif isinstance(message, Removed):
            self._on_removed()
        elif message.term < self.term:
            self._on_stale_term(message)
        else:
            self._step_in_current_term(message)

    def _is_from_removed_node(self, message: AnyMessage) -> bool:
        """Return whether a removed node is requesting a vote or responding with a higher term.

        It may do neither (thesis §4.2.3). Messages from a leader are accepted, because it may be committing its own
        removal.
        """
        is_vote_request = isinstance(message, RequestVote)
        is_response_with_higher_term = message.term > self.term and isinstance(message, _RESPONSE_MESSAGE_TYPES)
        if not is_vote_request and not is_response_with_higher_term:
            return False
        return self.log.configurations.has_removed(message.src, self.log.commit)

    def _step_in_current_term(self, message: AnyMessage) -> None:
        """Adopt the message's term if it is newer (§5.1), then pass the message to its handler."""
        from_leader = isinstance(message, _LEADER_MESSAGE_TYPES)
        if message.term > self.term:
            leader = message.src if from_leader else NO_NODE
            self.become_follower(message.term, leader)
        if from_leader:
            self._on_leader_contact(message.src)
        if isinstance(message, AppendEntries):
            self._on_append(message)
        elif isinstance(message, Heartbeat):
            self._on_heartbeat(message)
        elif isinstance(message, InstallSnapshot):
            self._on_snapshot(message)
        elif isinstance(message, TimeoutNow):
            self.elections.on_timeout_now()
        elif isinstance(message, ReadIndexResponse):
            self._on_read_index_response(message)
        elif self.leading is not None and message.src in self.leading.progress:  # `step` handles append responses
            if isinstance(message, HeartbeatResponse):
                self.leading.on_heartbeat_response(message)
            elif isinstance(message, ReadIndexRequest):
                self.leading.read_rounds.add(FollowerReadToken(message.src, message.id))

    def _on_stale_term(self, message: AnyMessage) -> None:
        """Send the current term to a stale leader, so that it steps down (§5.1).

        This response also lets a node rejoin after its term ran ahead during a partition.
        """
        if isinstance(message, _LEADER_MESSAGE_TYPES):
            self.send_after_persist(AppendResponse(self.term, self.id, message.src, success=False, index=NO_INDEX))

    def _on_leader_contact(self, leader: NodeId) -> None:
        """Follow ``leader``, which has sent a message in this term, and postpone the next election."""
        if self.is_leader:
            raise HistoryForked(f"two leaders in term {self.term}: {self.id} and {leader}")
        if self.role is not Role.FOLLOWER or self.leader != leader:
            self.become_follower(self.term, leader)
        self.elections.on_leader_contact()

    def _on_removed(self) -> None:
        """Accept a peer's notice of this node's removal. A leader ignores it, and steps down by its own log."""
        if not self.is_leader:
            self._notified_of_removal = True
            self.become_follower(self.term, NO_NODE)

    # --- follower log (§5.3) ------------------------------------------------------------------------------------------

    def _on_append(self, message: AppendEntries) -> None:
        """Append and acknowledge the leader's entries if they continue this log. Otherwise reject them with a hint."""
        log = self.log
        prev_index = message.prev_index
        prev_term = message.prev_term
        entries = message.entries
        if prev_index < log.commit:
            # The message is delayed or predates a snapshot. Skip the committed entries: by log matching (§5.3), they
            # are all the leader's if the last one is.
            committed_count = log.commit - prev_index
            skipped = entries[:committed_count]
            entries = entries[committed_count:]
            if skipped:
                prev_index = skipped[-1].index
                prev_term = skipped[-1].term
            if prev_index < log.commit:  # the whole message lies below the commit index
                self._acknowledge_committed(message.src, prev_index, prev_term)
                return

        last_matched = log.accept_from_leader(prev_index, prev_term, entries)
        if last_matched is not None:
            self._acknowledge_append(message.src, last_matched)
            self._adopt_leader_commit(message.commit, last_matched)
            return

        if prev_index == log.commit:  # a mismatch at a committed entry means that the history has forked
            log.verify_committed(prev_index, prev_term)
        conflict_term, conflict_index = log.conflict_hint(prev_index)
        rejection = AppendResponse(
            self.term,
            self.id,
            message.src,
            success=False,
            index=prev_index,
            conflict_term=conflict_term,
            conflict_index=conflict_index,
        )
        self.send_after_persist(rejection)

    def _acknowledge_append(self, leader: NodeId, index: int) -> None:
        """Tell ``leader`` that this log matches up to ``index``, once that is persisted."""
        self._messages_after_persist.append(AppendResponse(self.term, self.id, leader, _ACCEPTED, index))

    def _acknowledge_committed(self, leader: NodeId, index: int, term: int) -> None:
        """Acknowledge the leader's entry at ``index <= commit``, and later ones only if this leader wrote them.

        If this leader wrote the entry at ``commit``, the logs match up to there (§5.3). Otherwise only ``index`` has
        been compared with its log.
        """
        log = self.log
        log.verify_committed(index, term)
        is_commit_from_this_leader = log.term(log.commit) == self.term
        last_matched = log.commit if is_commit_from_this_leader else index
        self._acknowledge_append(leader, last_matched)

    def _adopt_leader_commit(self, leader_commit: int, verified: int) -> None:
        """Adopt the leader's commit index, but only as far as this log is known to match (figure 2)."""
        self.log.commit_to(min(leader_commit, verified))

    def _on_heartbeat(self, message: Heartbeat) -> None:
        """Adopt the commit index, staleness bound, pause and log time that a heartbeat carries, and respond."""
        self.log.commit_to(message.commit)  # the leader caps this at the follower's match index
        if message.age < FOREVER:
            # Nothing above `newest` was committed `age` seconds before the heartbeat was sent. Converted to this node's
            # clock, and erring toward the past, that moment bounds the staleness of a state that has applied `newest`.
            age = message.age
            if self.config.max_clock_drift is not None:
                age /= 1 - self.config.max_clock_drift  # the leader's clock may run slower
            earliest_send_time = self.timestamp_to_local_time(message.echo)
            self._freshness.record_commit(message.newest, earliest_send_time - age, self.log.applied)
        if message.silence != NO_SILENCE:
            self.elections.quiesce(message.silence)
        if message.time != NO_LOG_TIME and self.log_time is not None:
            self.log_time.on_heartbeat(message.time)
        stamp = self.new_timestamp()
        echo = message.stamp
        response = HeartbeatResponse(
            self.term, self.id, message.src, message.read_id, stamp, echo, message.silence, self.rules
        )
        self.send_after_persist(response)

    def _on_snapshot(self, message: InstallSnapshot) -> None:
        """Replace the log with a fully received snapshot, unless the log already covers it, and acknowledge it (§7)."""
        snapshot = message.snapshot
        if snapshot.index > self.log.commit and not self.log.matches(snapshot.index, snapshot.term):
            self.log.restore(snapshot)
            self._snapshot_to_install = snapshot
            self._last_index_sent_to_apply = snapshot.index  # installing it takes the place of applying its entries
            self._acknowledge_append(message.src, snapshot.index)
            return
        # The log already contains everything in the snapshot, so only the commit index may advance (§7).
        self.log.commit_to(snapshot.index)
        self._acknowledge_committed(message.src, snapshot.index, snapshot.term)

    # --- follower reads (thesis §6.4) ---------------------------------------------------------------------------------

    def _forward_reads(self) -> None:
        """Ask the leader for a read index for this follower's waiting reads, if a request is due."""
        if self.leader == NO_NODE:
            return
        request_id = self._forwarded_reads.request_id_to_send(self.now, self.config.heartbeat_interval)
        if request_id is not None:
            self.send(ReadIndexRequest(self.term, self.id, self.leader, request_id))

    def _on_read_index_response(self, message: ReadIndexResponse) -> None:
        """Queue the forwarded reads that the leader's response confirms."""
        state = self._forwarded_reads.on_response(message.id, message.index)
        if state is not None:
            self._confirmed_reads.append(state)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, message: AnyMessage) -> None:
        """Send ``message`` immediately. It must not depend on anything that is not yet persisted."""
        self._outgoing_messages.append(message)

    def send_after_persist(self, message: AnyMessage) -> None:
        """Send ``message`` after the next write, because it depends on a term, vote or entry being persisted."""
        self._messages_after_persist.append(message)

    def new_timestamp(self) -> float:
        """Return a heartbeat timestamp for the current time that no earlier process of this node has used."""
        return round_down_to_timestamp(self.now) + self._timestamp_base

    def timestamp_to_local_time(self, echo: float) -> float:
        """Convert a timestamp that a peer echoed back to local time. Return -inf if this process did not issue it."""
        moment = echo - self._timestamp_base
        if self._started_at <= moment <= self.now:
            return moment
        return NEVER

    def check(self) -> None:
        """Verify the class invariants that can be checked locally."""
        assert self.term >= self._written_hard_state.term, "1: term never decreases"
        if self.term == self._written_hard_state.term:
            assert self._written_hard_state.vote in (NO_NODE, self.vote), "1: vote changes only with the term"
        assert (self.leading is not None) == (self.role is Role.LEADER), "3: leading is set exactly on a leader"
        assert not self.syncing or self.log.applied <= self.log.durable_index, "6: only durable entries are applied"
        for held in self._held_acknowledgments:
            assert self.syncing, "6: an acknowledgment outlived its sync or term"
            assert held.term == self.term, "6: an acknowledgment outlived its sync or term"
        self.log.check()
        self.elections.check()
        if self.leading is not None:
            self.leading.check()


# A power of two, so that sums of stamps are exact and `Raft.timestamp_to_local_time` never rounds up.
TIMESTAMP_TICKS_PER_SECOND = 1 << 20


def round_down_to_timestamp(moment: float) -> float:
    """Round ``moment`` down to a whole number of timestamp ticks."""
    return math.floor(moment * TIMESTAMP_TICKS_PER_SECOND) / TIMESTAMP_TICKS_PER_SECOND
