"""The part of the algorithm that runs only on a leader.

It covers replication, commitment, leadership confirmation, membership changes and leadership transfer. "§" refers to
the extended Raft paper, and "thesis" to Ongaro's dissertation.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, repeat
from typing import TYPE_CHECKING, Any

import msgspec

from rayraft.raft.lease import lease_start
from rayraft.raft.membership import ChangePending, ChangeRefused, encode_configuration, leave_joint
from rayraft.raft.progress import PROBE, REPLICATE, SNAPSHOT, FollowerProgress, Inflights
from rayraft.raft.quorum import VoteResult, committed_index, vote_result
from rayraft.raft.reads import FOREVER, MAX_PIPELINE_DEPTH, FollowerReadToken, ReadRounds, ReadState
from rayraft.raft.ready import TooMuchUncommitted, TransferInProgress
from rayraft.raft.standbys import NO_STANDBYS, Standbys
from rayraft.raft.types import (
    NO_NODE,
    AppendEntries,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    NodeId,
    ReadIndexResponse,
    TimeoutNow,
    total_entry_size,
)

if TYPE_CHECKING:
    from rayraft.raft.raft import Raft

# Each pipeline is deep enough for one message per interval during a round trip, so it never waits for the network.
PIPELINE_INTERVAL_SECONDS = 0.00025
LOCAL_ROUND_TRIP_SECONDS = 0.0005  # about the time that a follower on the same machine takes to respond


def extra_pipeline_depth(round_trip: float) -> int:
    """Return how many more messages must be in flight than on a network without delay."""
    return min(int(max(round_trip - LOCAL_ROUND_TRIP_SECONDS, 0) / PIPELINE_INTERVAL_SECONDS), MAX_PIPELINE_DEPTH)


@dataclass(slots=True)
class LeadershipTransfer:
    """A leadership transfer to ``target``. Proposals are rejected until ``deadline`` (thesis §3.10)."""

    target: NodeId
    deadline: float


class LeaderRole:
    """The state of a leader for one term.

    Invariants (`check` verifies 1, 3, 4 and 6 as far as is possible locally; the simulator verifies the others):

    1. The leader only appends, and only entries of its own term (§5.3). It commits by counting replicas only for
       entries of its own term (§5.4.2).
    2. Its first entry is a no-op. Until that is committed, it serves no reads and changes no configuration (§8).
    3. ``progress`` holds exactly the other members of the current configuration, plus the removed nodes that are still
       being notified of their removal.
    4. At most one configuration change is uncommitted.
    5. Once it has told another node to campaign, it serves no lease reads for the rest of the term.
    6. It stays silent for longer than a heartbeat interval only after every member has agreed, and only until it sends
       them another message.
    """

    def __init__(self, raft: Raft, tails: Mapping[NodeId, tuple[int, int]]) -> None:
        """Start the term. ``tails`` holds the last index and term that other nodes reported, possibly stale."""
        self._raft = raft
        self.progress: dict[NodeId, FollowerProgress] = {}
        # Removed nodes that still receive messages, and until when.
        self._removed_node_deadlines: dict[NodeId, float] = {}
        self.read_rounds = ReadRounds()
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval  # when to broadcast the next heartbeat
        self.commit_notice_due = FOREVER  # when to announce by heartbeat a commit that no AppendEntries has carried
        self.last_active_at = raft.now  # time of the last activity
        self._quiesce_requested_at = FOREVER  # stamp of the last heartbeats, if they requested quiescence
        self.standbys = Standbys(raft)  # followers whose messages are delayed
        self.quorum_checked_at = raft.now
        self.noop_index = raft.log.last_index() + 1
        self.uncommitted_window = Inflights(1 << 62, raft.config.max_uncommitted_bytes)
        self.transfer: LeadershipTransfer | None = None
        self.lease_revoked = False
        self._answered_heartbeats: dict[FollowerProgress, float] = {}  # their send times, until they are timed
        self._transfer_attempted_at = raft.now
        self._sync_progress_with_configuration()
        for node, (index, term) in tails.items():
            if node in self.progress and raft.log.matches(index, term):
                self.progress[node].next = index + 1  # a probe at the end of the leader's log would be rejected
        # A leader can commit entries of earlier terms only together with one of its own term (§5.4.2, §8).
        self.append([Entry(self.noop_index, raft.term, EntryKind.NOOP)])

    @property
    def noop_committed(self) -> bool:
        """Return whether the no-op is committed, so the commit index covers all earlier terms (§8)."""
        return self._raft.log.commit >= self.noop_index

    @property
    def next_deadline(self) -> float:
        """Return when the leader must next send a heartbeat or delayed message, or abort a leadership transfer."""
        deadline = min(
            self.heartbeat_due, self.commit_notice_due, self.standbys.send_entries_at, self.standbys.confirm_reads_at
        )
        return deadline if self.transfer is None else min(deadline, self.transfer.deadline)

    # --- the log ------------------------------------------------------------------------------------------------------

    def propose(self, payloads: Sequence[bytes], kind: EntryKind = EntryKind.COMMAND) -> int:
        """Append one entry per payload and return the first index. See `Raft.propose`."""
        if not payloads:
            raise ValueError("nothing to propose")
        if self.transfer is not None:
            raise TransferInProgress(self.transfer.target)
        if self.uncommitted_window.full:
            raise TooMuchUncommitted(f"{self._raft.config.max_uncommitted_bytes} bytes are waiting for a quorum")
        first = self._raft.log.last + 1
        self.append(list(map(Entry, count(first), repeat(self._raft.term), repeat(kind), payloads)))
        return first

    def append(self, entries: list[Entry]) -> None:
        self.last_active_at = self._raft.now
        self.uncommitted_window.add(entries[-1].index, self._raft.log.append(entries))

    def maybe_commit(self) -> None:
        """Advance the commit index to what a quorum has persisted, if that entry is of this term (§5.4.2)."""
        log, before = self._raft.log, self._raft.log.commit
        configuration, match, newest = log.configurations.newest, {self._raft.id: log.durable_index}, 0
        for node, progress in self.progress.items():
            match[node] = progress.match
            newest = max(newest, progress.match)
        if newest <= before and len(configuration.voters) > 1:  # every quorum includes a follower
            return
        index = committed_index(configuration, match)
        if index > log.durable_index and self._raft.has_deferred_syncs:
            # Reads at a higher index would wait for this disk, and peers assume that a leader has what it committed.
            index = log.durable_index
        if index <= before or index < self.noop_index:
            return
        log.commit_to(index)
        self.uncommitted_window.release_acknowledged(index)
        # An inherited entry may have crashed earlier leaders, so all nodes should try it at once rather than one by
        # one.
        if before < self.noop_index - 1:
            self._notify_commit()
        changed_at = log.configurations.entry_indexes[-1]
        if changed_at <= index and (before < changed_at or before < self.noop_index):
            self._on_configuration_committed()

    # --- replication (§5.3) -------------------------------------------------------------------------------------------

    def replicate(self) -> None:
        """Send each follower the entries that it is missing, as far as flow control allows.

        This runs once per `Raft.ready`, so everything proposed in between is batched into the same messages.
        """
        if self._answered_heartbeats:
            self._measure_round_trips()
        raft, reads = self._raft, bool(self.read_rounds.reads_awaiting_round)
        commit, last = raft.log.commit, raft.log.last
        lacking = False
        for progress in self.progress.values():
            lacking = lacking or progress.next <= last
        standbys = NO_STANDBYS
        if (lacking or reads) and self.transfer is None and raft.now < self.standbys.send_entries_at:
            standbys = self.standbys.nodes or self.standbys.choose_standbys(self.progress.values())
        if reads and self.noop_committed and self.read_rounds.begin_round(commit) is not None:
            self._request_read_confirmation(standbys)
        held = unaware = False
        for progress in self.progress.values():
            if progress.node in standbys and progress.next <= last:
                held = True  # the delayed entries will carry the commit index
                continue
            if progress.match < last and (progress.next <= last or progress.state is PROBE):
                while not progress.paused and self._send_append(progress):
                    pass
            unaware = unaware or (progress.sent_commit_index < commit and self._has_commit_update(progress))
        if held is not bool(self.standbys.nodes):
            self.standbys.delay_entries(standbys if held else NO_STANDBYS)
        self.commit_notice_due = (
            min(self.commit_notice_due, raft.now + raft.config.commit_notice_delay) if unaware else FOREVER
        )

    def _send_append(self, progress: FollowerProgress) -> bool:
        """Send the follower one AppendEntries, or a snapshot if needed. Return whether there is more to send."""
        raft, log = self._raft, self._raft.log
        # A witness receives only entries that are durable on the leader. If a crash erased an entry from all full nodes
        # while a witness kept it, the witness would refuse to vote for any of them.
        last = log.durable_index if progress.witness else log.last
        probing = progress.state is PROBE
        if progress.next > last and not probing:
            return False
        prev_index = progress.next - 1
        prev_term = log.term(prev_index)
        if prev_term is None or (progress.next <= log.commit and progress.next < log.first_index()):
            self._send_snapshot(progress)
            return False
        entries = log.entries(progress.next, raft.config.max_append_bytes, last + 1)
        if progress.witness:
            entries = [entry_for_witness(entry) for entry in entries]
        size = total_entry_size(entries)
        end = prev_index + len(entries)
        commit = (
            log.commit
            if log.commit < log.repairs.lowest_target_index
            else log.repairs.safe_commit_index(log.commit, end)
        )
        raft.send(AppendEntries(raft.term, raft.id, progress.node, prev_index, prev_term, commit, tuple(entries)))
        if self._quiesce_requested_at != FOREVER:
            self._unquiesce()
        progress.record_sent(end, len(entries), size)
        progress.sent_commit_index = max(progress.sent_commit_index, min(commit, end))
        return progress.next <= last

    def _send_snapshot(self, progress: FollowerProgress) -> None:
        snapshot = self._raft.store.snapshot()
        self._unquiesce()
        progress.become_snapshot(snapshot.index)
        self._raft.send(InstallSnapshot(self._raft.term, self._raft.id, progress.node, snapshot))

    def on_append_response(self, message: AppendResponse) -> None:
        progress = self.progress[message.src]
        progress.last_response = max(progress.last_response, self._raft.now)
        if not message.success:
            current = progress.on_rejection(message.index, self._next_after_conflict(message))
            if current and progress.state is REPLICATE:
                progress.become_probe()
                progress.max_extra_depth = 0
                progress.inflights.set_max_messages(self._raft.config.max_inflight_messages)
            return
        advanced = progress.acknowledge(message.index)
        progress.inflights.release_acknowledged(message.index)
        # Any success ends probing, because the follower's log is known to match up to `match`.
        if progress.state is PROBE or (progress.state is SNAPSHOT and self._can_resume_replication(progress)):
            progress.become_replicate()
        if advanced:
            self.maybe_commit()
            if self.transfer is not None:
                self._send_timeout_now_if_ready()

    def _can_resume_replication(self, progress: FollowerProgress) -> bool:
        """Return whether the log can continue from the follower's position, even if it has an older snapshot."""
        return progress.match >= min(progress.snapshot_index, self._raft.log.first_index() - 1)

    def _next_after_conflict(self, message: AppendResponse) -> int:
        """Return the next index to send, skipping the follower's whole conflicting term (§5.3, last paragraph)."""
        if message.conflict_term == 0:
            return message.conflict_index
        shared = self._raft.log.last_index_of_term(message.conflict_term, message.index)
        return message.conflict_index if shared is None else shared + 1

    # --- authority (§5.2, §8, thesis §6.2, §6.4) ----------------------------------------------------------------------

    def tick(self) -> None:
        raft, now = self._raft, self._raft.now
        if now - self.quorum_checked_at >= raft.config.election_timeout:
            self.quorum_checked_at = now
            if not self._quorum_active():  # a partitioned leader rejects clients within a bounded time (thesis §6.2)
                raft.become_follower(raft.term, NO_NODE)
                return
        if self.transfer is not None and now >= self.transfer.deadline:
            self._abort_transfer()
            if raft.leading is not self:
                return
        if self._removed_node_deadlines:
            self._drop_removed_nodes()
        if now >= min(self.heartbeat_due, self.standbys.confirm_reads_at):
            self._broadcast_heartbeat()
        elif now >= self.commit_notice_due:
            self._notify_commit()
        if raft.log.configurations.newest.preferred:
            # This runs on every tick, because frequent reads send their own heartbeats, so none may fall due here.
            self._transfer_to_preferred_leader()

    def _measure_round_trips(self) -> None:
        """Time the heartbeats that were just answered. `step` cannot, because it runs before the clock is read."""
        raft = self._raft
        for progress, sent_at in self._answered_heartbeats.items():
            progress.record_round_trip(raft.now - sent_at)
            depth = min(extra_pipeline_depth(progress.round_trip), progress.max_extra_depth)
            progress.max_extra_depth = min(2 * progress.max_extra_depth + 1, MAX_PIPELINE_DEPTH)
            progress.inflights.set_max_messages(raft.config.max_inflight_messages + depth)
        self._answered_heartbeats.clear()
        quorum_round_trip = self.standbys.update_distances(self.progress.values())
        self.read_rounds.extra_rounds = extra_pipeline_depth(quorum_round_trip)

    def _quorum_active(self) -> bool:
        return vote_result(self._raft.configuration, self.responsiveness_by_node()) is VoteResult.WON

    def responsiveness_by_node(self) -> dict[NodeId, bool]:
        """Return, for each node, whether it has responded within the last election timeout."""
        horizon = self._raft.now - self._raft.config.election_timeout
        active = {node: progress.last_response >= horizon for node, progress in self.progress.items()}
        active[self._raft.id] = True
        return active

    def _request_read_confirmation(self, standbys: frozenset[NodeId]) -> None:
        """Confirm leadership with a quorum for pending reads. Contact other followers only if the quorum is slow."""
        self.last_active_at = self._raft.now
        if not standbys:
            self._broadcast_heartbeat()
        else:
            age = self._lease_age()
            for progress in self.progress.values():
                if progress.node not in standbys:
                    self._send_heartbeat(progress, age)
            self.standbys.delay_reads()
        self._confirm_reads()

    def _broadcast_heartbeat(self) -> None:
        raft = self._raft
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval
        self.standbys.confirm_reads_at = FOREVER
        age, silence = self._lease_age(), raft.config.idle_heartbeat_interval if self._is_idle() else 0.0
        for progress in self.progress.values():
            self._send_heartbeat(progress, age, silence)
        self._quiesce_requested_at = raft.new_timestamp() if silence else FOREVER
        if silence:
            self._quiesce_if_agreed(silence)

    # --- quiescence ---------------------------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether the leader has been idle for a while and every member is fully caught up."""
        raft = self._raft
        after, last = raft.config.idle_after, raft.log.last_index()
        return (
            after is not None
            and raft.now - self.last_active_at >= after
            and raft.log.commit == last
            and not (
                self.read_rounds.reads_awaiting_round
                or self.read_rounds.pending_round_id
                or self._removed_node_deadlines
            )
            and self.transfer is None
            and all(progress.state is REPLICATE and progress.match == last for progress in self.progress.values())
        )

    def _quiesce_if_agreed(self, silence: float) -> None:
        """Postpone the next heartbeat by ``silence`` seconds if every member has agreed that the group is idle."""
        if self._all_agreed_to_quiesce():
            self.heartbeat_due = self._raft.timestamp_to_local_time(self._quiesce_requested_at) + silence
            for progress in self.progress.values():
                progress.last_response = max(progress.last_response, self.heartbeat_due)

    @property
    def quiesced(self) -> bool:
        return self.heartbeat_due > self._raft.now + self._raft.config.heartbeat_interval

    def _all_agreed_to_quiesce(self) -> bool:
        return all(progress.quiesced_since >= self._quiesce_requested_at for progress in self.progress.values())

    def _unquiesce(self) -> None:
        """Leave idle mode and resume the normal heartbeat interval, which followers expect after any other message."""
        self._quiesce_requested_at = FOREVER
        self.heartbeat_due = min(self.heartbeat_due, self._raft.now + self._raft.config.heartbeat_interval)

    def wake(self) -> None:
        """Send a heartbeat now if the group is in idle mode, and keep the normal interval for a while."""
        self.last_active_at = self._raft.now
        if self.quiesced:
            self.heartbeat_due = self._raft.now

    # --- heartbeats and reads -----------------------------------------------------------------------------------------

    def _lease_age(self) -> float:
        """Return the time since a quorum last confirmed this node's leadership."""
        return self._raft.now - self.lease_start() if self.noop_committed else FOREVER

    def _send_heartbeat(self, progress: FollowerProgress, age: float, silence: float = 0.0) -> None:
        raft, node, pending = self._raft, progress.node, self.read_rounds.pending_round_id
        newest = raft.log.commit
        commit = min(raft.log.repairs.safe_commit_index(newest, progress.match), progress.match)
        if not silence:
            self._unquiesce()
        time = 0 if raft.log_time is None or not raft.serves else raft.log_time.read(raft.now)
        raft.send(
            Heartbeat(
                raft.term,
                raft.id,
                node,
                commit,
                pending,
                raft.new_timestamp(),
                progress.last_follower_timestamp,
                age,
                newest,
                silence,
                time,
            )
        )
        progress.sent_commit_index = max(progress.sent_commit_index, commit)

    def _has_commit_update(self, progress: FollowerProgress) -> bool:
        """Return whether a heartbeat would advance the commit index last sent to the follower."""
        log = self._raft.log
        commit = (
            log.commit
            if log.commit < log.repairs.lowest_target_index
            else log.repairs.safe_commit_index(log.commit, progress.match)
        )
        return progress.sent_commit_index < min(commit, progress.match)

    def _notify_commit(self) -> None:
        """Send heartbeats to announce a commit that no AppendEntries has carried in time."""
        self.commit_notice_due = FOREVER
        age = self._lease_age()
        for progress in self.progress.values():
            if self._has_commit_update(progress):
                self._send_heartbeat(progress, age)

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        progress, now = self.progress[message.src], self._raft.now
        progress.last_response = max(progress.last_response, now)
        progress.last_follower_timestamp, progress.rules = message.stamp, message.rules
        sent_at = self._raft.timestamp_to_local_time(message.echo)
        if sent_at > progress.acked_heartbeat_sent_at:
            progress.acked_heartbeat_sent_at = sent_at
            if sent_at >= progress.next_round_trip_sample_at:  # reads make heartbeats far more frequent than needed
                progress.next_round_trip_sample_at = sent_at + self._raft.config.heartbeat_interval / 2
                self._answered_heartbeats[progress] = sent_at
        if not message.syncing:  # otherwise the response has overtaken an acknowledgment, and proves no loss
            progress.on_heartbeat_response(now, self._raft.config.heartbeat_interval)
        if progress.state is PROBE and progress.match == self._raft.log.last_index():
            self._send_append(progress)  # the follower is caught up, so only an empty append can end probing
        if message.silence:
            progress.quiesced_since = max(progress.quiesced_since, message.echo)
            self._quiesce_if_agreed(message.silence)
        if message.read_id > progress.acked_read_round:
            progress.acked_read_round = message.read_id
            self._confirm_reads()

    def _confirm_reads(self) -> None:
        acked = {node: progress.acked_read_round for node, progress in self.progress.items()}
        acked[self._raft.id] = self.read_rounds.pending_round_id
        for state in self.read_rounds.confirm(committed_index(self._raft.configuration, acked)):
            self._release_reads(state)
        if not self.read_rounds.pending_round_id:
            self.standbys.confirm_reads_at = FOREVER

    def _release_reads(self, state: ReadState) -> None:
        """Hand confirmed local reads to the caller of `Raft`, and respond to follower reads (thesis §6.4)."""
        own = []
        for token in state.tokens:
            if isinstance(token, FollowerReadToken):
                self._raft.send(ReadIndexResponse(self._raft.term, self._raft.id, token.node, token.id, state.index))
                self._send_commit_for_reads(token.node)
            else:
                own.append(token)
        if own:
            self._raft.add_confirmed_reads(ReadState(state.index, own))

    def _send_commit_for_reads(self, node: NodeId) -> None:
        """Send ``node`` its missing committed entries and the commit index, which its reads are waiting for."""
        progress, commit = self.progress.get(node), self._raft.log.commit
        if progress is None:
            return  # the node was removed after it sent the request
        while not progress.paused and progress.next <= commit and self._send_append(progress):
            pass
        if self._has_commit_update(progress):
            self._send_heartbeat(progress, self._lease_age())

    def lease_start(self) -> float:
        """Return the latest time on this node's clock at which a quorum still followed it (thesis §6.4.1)."""
        confirmed = {node: progress.acked_heartbeat_sent_at for node, progress in self.progress.items()}
        return lease_start(self._raft.configuration, confirmed, self._raft.id, self._raft.now)

    def holds_lease(self, now: float) -> bool:
        """Return whether a read may be served at ``now`` without a quorum. See `RaftConfig.max_clock_drift`."""
        duration = self._raft.config.lease_duration
        return duration > 0 and self.noop_committed and not self.lease_revoked and now < self.lease_start() + duration

    # --- membership (§6, thesis §4) -----------------------------------------------------------------------------------

    def propose_configuration(self, configuration: Configuration, *, careful: bool) -> int:
        """Propose ``configuration`` and return its index. See `Raft.propose_membership_changes`."""
        log = self._raft.log
        if not self.noop_committed:
            raise ChangePending("the leader has not committed an entry in its term yet. Try again shortly")
        if log.configurations.newest_index > log.commit:
            raise ChangePending(
                f"the membership change at index {log.configurations.newest_index} is not committed yet. Try again "
                "shortly"
            )
        if self.transfer is not None:
            raise TransferInProgress(self.transfer.target)
        if careful:
            self._require_healthy_voters(configuration)
        return self._append_configuration(configuration)

    def _append_configuration(self, configuration: Configuration) -> int:
        """Append ``configuration``, which takes effect immediately (§6), and return its index."""
        index = self._raft.log.last_index() + 1
        self.append([Entry(index, self._raft.term, EntryKind.CONFIGURATION, encode_configuration(configuration))])
        self._sync_progress_with_configuration()
        self._confirm_reads()  # the new quorum may already have confirmed some reads
        return index

    def _require_healthy_voters(self, configuration: Configuration) -> None:
        """Raise ChangeRefused unless the new voters have caught up and a quorum of the voters is responding."""
        commit = self._raft.log.commit
        heard = {node for node, progress in self.progress.items() if progress.match} | {self._raft.id}
        active = {node: active and node in heard for node, active in self.responsiveness_by_node().items()}
        if vote_result(configuration, active) is not VoteResult.WON:
            silent = sorted(node for node in configuration.all_voters() if not active.get(node))
            raise ChangeRefused(
                f"no quorum of the new voters is responding (unreachable: {silent}). Start those nodes first"
            )
        for node in configuration.all_voters() - self._raft.configuration.all_voters():
            progress = self.progress.get(node)
            lag = commit if progress is None else commit - progress.match
            if lag > self._raft.config.max_promotion_lag and node not in configuration.witnesses:
                raise ChangeRefused(
                    f"node {node} is {lag} entries behind. Add it as a learner and wait until it has caught up"
                )

    def _sync_progress_with_configuration(self) -> None:
        """Track every other member, and keep removed nodes for a while so that they learn of their removal."""
        self.standbys.flush()
        raft = self._raft
        members = set(raft.configuration.members()) - {raft.id}
        # A new member first receives the entry that adds it. A new leader first sends its no-op.
        first = max(raft.log.last_index(), self.noop_index)
        for node in members - self.progress.keys():
            inflights = Inflights(raft.config.max_inflight_messages, raft.config.max_inflight_bytes)
            witness = node in raft.configuration.witnesses
            self.progress[node] = FollowerProgress(node, first, inflights, raft.now, witness=witness)
        for node in self.progress.keys() - members:
            self._removed_node_deadlines.setdefault(node, FOREVER)
        for node in members & self._removed_node_deadlines.keys():
            del self._removed_node_deadlines[node]

    def _on_configuration_committed(self) -> None:
        """Leave joint consensus and release removed nodes, now that the newest configuration is committed (§6)."""
        raft = self._raft
        for node, until in self._removed_node_deadlines.items():
            if until == FOREVER:
                self._removed_node_deadlines[node] = raft.now + raft.config.election_timeout
        if self.transfer is not None:
            return  # a new entry would delay the target, so the leader after the transfer finishes this
        if raft.configuration.is_joint and raft.configuration.auto_leave:
            self._append_configuration(leave_joint(raft.configuration))
        elif self._removal_committed:
            self._step_down_after_removal()

    @property
    def _removal_committed(self) -> bool:
        """Return whether this node's removal from the voters is committed, so it must step down."""
        log, configuration = self._raft.log, self._raft.configuration
        return log.configurations.newest_index <= log.commit and self._raft.id not in configuration.all_voters()

    def _drop_removed_nodes(self) -> None:
        for node in [node for node, until in self._removed_node_deadlines.items() if until <= self._raft.now]:
            del self._removed_node_deadlines[node], self.progress[node]

    # --- leadership transfer (thesis §3.10) ---------------------------------------------------------------------------

    def transfer_to(self, target: NodeId) -> None:
        """Start transferring leadership to ``target``. See `Raft.transfer_leadership`."""
        raft = self._raft
        if self.transfer is not None:
            if self.transfer.target == target:
                return
            raise TransferInProgress(self.transfer.target)
        if not self.may_lead(target):
            raise ChangeRefused(f"node {target} cannot lead. Choose a voter that is not a witness")
        self.transfer = LeadershipTransfer(target, raft.now + raft.config.election_timeout)
        self._send_timeout_now_if_ready()

    def best_transfer_target(self, avoid: Collection[NodeId] = ()) -> NodeId:
        """Return the responsive follower with the most complete log, which can take over soonest, or 0."""
        active = self.responsiveness_by_node()
        ready = [p for p in self.progress.values() if active[p.node] and self.may_lead(p.node) and p.node not in avoid]
        return max(ready, key=lambda p: (p.match, -p.node)).node if ready else NO_NODE

    def may_lead(self, node: NodeId) -> bool:
        configuration = self._raft.configuration
        return node in configuration.voters and node in self.progress and node not in configuration.witnesses

    def is_ready_to_lead(self, node: NodeId) -> bool:
        """Return whether ``node`` may lead, has responded recently and is nearly caught up."""
        if not self.may_lead(node):
            return False
        raft, progress = self._raft, self.progress[node]
        lag = raft.log.commit - progress.match  # under load, a slow follower is always a few entries behind
        close = progress.state is REPLICATE and lag <= raft.config.max_promotion_lag
        return close and progress.last_response >= raft.now - 3 * raft.config.heartbeat_interval

    def _send_timeout_now_if_ready(self) -> None:
        """Send TimeoutNow to the transfer target once it has the whole log."""
        transfer = self.transfer
        if transfer is None or transfer.target not in self.progress:
            return
        if self.progress[transfer.target].match < self._raft.log.last_index():
            return
        self.lease_revoked = True
        self._raft.send(TimeoutNow(self._raft.term, self._raft.id, transfer.target))

    def _abort_transfer(self) -> None:
        """Abort a transfer that timed out. Keep leading, unless this node has been removed."""
        self.transfer = None
        log = self._raft.log
        if self._removal_committed:
            self._raft.become_follower(self._raft.term, NO_NODE)
        elif self.noop_committed and log.configurations.newest_index <= log.commit:
            self._on_configuration_committed()

    def _step_down_after_removal(self) -> None:
        """Transfer leadership, because this node's removal is committed (thesis §4.2.2)."""
        raft = self._raft
        self.transfer = LeadershipTransfer(self.best_transfer_target(), raft.now + raft.config.election_timeout)
        self._send_timeout_now_if_ready()

    def _transfer_to_preferred_leader(self) -> None:
        """Transfer leadership to a preferred node that is healthy and nearly caught up. This is rate-limited."""
        raft = self._raft
        preferred, retry_interval = raft.configuration.preferred, 5 * raft.config.election_timeout
        if self.transfer is not None or raft.now - self._transfer_attempted_at < retry_interval:
            return
        for node in preferred:
            if node == raft.id:
                return
            if self.is_ready_to_lead(node):
                self._transfer_attempted_at = raft.now
                self.transfer_to(node)
                return

    def check(self) -> None:
        """Verify the class invariants that can be checked locally."""
        raft = self._raft
        self.read_rounds.check()
        self.uncommitted_window.check()
        members = set(raft.configuration.members()) - {raft.id}
        assert self.progress.keys() == members | self._removed_node_deadlines.keys(), "3: progress tracks all members"
        for progress in self.progress.values():
            progress.check()
            assert progress.match <= raft.log.last_index(), "1: no match index exceeds the leader's last index"
        pending = [i for i in raft.log.configurations.entry_indexes if i > raft.log.commit and i > self.noop_index]
        assert len(pending) <= 1, "4: one change at a time"
        agreed = self._quiesce_requested_at < FOREVER and self._all_agreed_to_quiesce()
        assert agreed or not self.quiesced, "6: quiescence requires every member's agreement"

    def drop_reads(self) -> list[Any]:
        """Drop all pending reads after leadership is lost, and return the tokens of the local ones."""
        return [token for token in self.read_rounds.drop_all() if not isinstance(token, FollowerReadToken)]


def entry_for_witness(entry: Entry) -> Entry:
    """Return an entry as a witness stores it: without its data, unless it is a configuration."""
    if entry.kind is EntryKind.CONFIGURATION or not entry.data:
        return entry
    return msgspec.structs.replace(entry, data=b"")
