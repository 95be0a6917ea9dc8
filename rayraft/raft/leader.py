"""The part of the algorithm that runs only on a leader.

It covers replication, commitment, leadership confirmation, membership changes and leadership transfer. "§" refers to
the extended Raft paper, and "thesis" to Ongaro's dissertation.

Terms beyond the paper:

- A follower is in one of three states (`progress`). PROBE sends one message at a time to find where the logs match,
  REPLICATE pipelines messages up to the size of a window, and SNAPSHOT waits for a snapshot transfer.
- A standby is a follower that the quorum does not need at present, so its messages are delayed and batched.
- A witness is a voter that stores entries without their data and never leads.
- A read round is one exchange of heartbeats that confirms this leadership for a batch of reads. A token stands for one
  local read, or for one follower's request for a read index.
- The lease is the time after a quorum's confirmation in which no other leader can be elected.
- A commit notice is a heartbeat that is sent only to announce a new commit index.
- An idle group quiesces: its members agree on a longer pause ("silence") between heartbeats.
- A repair is a later entry that changes how an earlier one, its target, is applied (`repairs`).

A deadline of `FOREVER` means that nothing is scheduled.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, repeat
from typing import TYPE_CHECKING, Any

import msgspec

from rayraft.raft.lease import lease_start
from rayraft.raft.membership import ChangePending, ChangeRefused, encode_configuration, leave_joint
from rayraft.raft.progress import PROBE, REPLICATE, SNAPSHOT, FollowerProgress, Inflights
from rayraft.raft.quorum import VoteResult, committed_index, vote_result
from rayraft.raft.reads import FOREVER, MAX_PIPELINE_DEPTH, NO_ROUND, FollowerReadToken, ReadRounds, ReadState
from rayraft.raft.ready import TooMuchUncommitted, TransferInProgress
from rayraft.raft.standbys import NO_STANDBYS, Standbys
from rayraft.raft.types import (
    NO_INDEX,
    NO_LOG_TIME,
    NO_NODE,
    NO_SILENCE,
    NO_TERM,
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
UNLIMITED_MESSAGES = 1 << 62  # for a window that only its bytes limit
SUCCESSOR_SILENCE_HEARTBEATS = 3  # a node that is silent for more heartbeat intervals is not ready to lead
PREFERRED_LEADER_RETRY_TIMEOUTS = 5  # election timeouts between transfers to a preferred leader, which pause proposals


def extra_pipeline_depth(round_trip: float) -> int:
    """Return how many more messages must be in flight than on a network without delay."""
    network_delay = max(round_trip - LOCAL_ROUND_TRIP_SECONDS, 0)
    return min(int(network_delay / PIPELINE_INTERVAL_SECONDS), MAX_PIPELINE_DEPTH)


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

        # Replication.
        self.progress: dict[NodeId, FollowerProgress] = {}
        # Removed nodes that still receive messages, and until when: `FOREVER` while the removal is uncommitted.
        self._removed_node_deadlines: dict[NodeId, float] = {}
        self.noop_index = raft.log.last_index() + 1  # the first entry of this term
        # The bytes that are appended but not committed. Proposals are rejected while it is full.
        self.uncommitted_window = Inflights(UNLIMITED_MESSAGES, raft.config.max_uncommitted_bytes)
        self.standbys = Standbys(raft)  # followers whose messages are delayed
        self.commit_notice_due = FOREVER  # when to announce by heartbeat a commit that no AppendEntries has carried

        # Heartbeats and reads.
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval  # when to broadcast the next heartbeat
        # When each follower's just-answered heartbeat was sent, until `_measure_round_trips` takes the sample.
        self._answered_heartbeats: dict[FollowerProgress, float] = {}
        self.quorum_checked_at = raft.now
        self.read_rounds = ReadRounds()

        # Quiescence.
        self.last_active_at = raft.now  # time of the last proposal, read or `wake`
        # The stamp of the heartbeats that carry the current request to quiesce, or `FOREVER` if there is none.
        self._quiesce_requested_at = FOREVER

        # Leadership transfer.
        self.transfer: LeadershipTransfer | None = None
        self.lease_revoked = False  # see invariant 5
        self._transfer_attempted_at = raft.now  # the last attempt to hand over to a preferred leader

        self._sync_progress_with_configuration()
        for node, (index, term) in tails.items():
            if node in self.progress and raft.log.matches(index, term):  # its log is a prefix of this one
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
        if self.transfer is not None:
            deadline = min(deadline, self.transfer.deadline)
        return deadline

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
        # One `Entry(index, term, kind, payload)` per payload, without the cost of a loop in Python.
        entries = list(map(Entry, count(first), repeat(self._raft.term), repeat(kind), payloads))
        self.append(entries)
        return first

    def append(self, entries: list[Entry]) -> None:
        """Append ``entries`` to the log, and count them against `RaftConfig.max_uncommitted_bytes`."""
        self.last_active_at = self._raft.now
        size = self._raft.log.append(entries)
        self.uncommitted_window.add(entries[-1].index, size)

    def maybe_commit(self) -> None:
        """Advance the commit index to what a quorum has persisted, if that entry is of this term (§5.4.2)."""
        log = self._raft.log
        old_commit = log.commit
        configuration = log.configurations.newest
        match = {self._raft.id: log.durable_index}
        best_follower_match = NO_INDEX
        for node, progress in self.progress.items():
            match[node] = progress.match
            best_follower_match = max(best_follower_match, progress.match)
        if best_follower_match <= old_commit and len(configuration.voters) > 1:
            return  # a shortcut: every quorum includes a follower, and none has anything new

        new_commit = committed_index(configuration, match)
        # With background syncs, a quorum of followers can get ahead of this node's disk.
        if new_commit > log.durable_index and self._raft.has_deferred_syncs:
            # Reads at a higher index would wait for this disk, and peers assume that a leader has what it committed.
            new_commit = log.durable_index
        is_of_this_term = new_commit >= self.noop_index
        if new_commit <= old_commit or not is_of_this_term:
            return
        log.commit_to(new_commit)
        self.uncommitted_window.release_acknowledged(new_commit)

        last_inherited_index = self.noop_index - 1
        if old_commit < last_inherited_index:
            # An inherited entry may have crashed earlier leaders, so all nodes should try it at once, not one by one.
            self._notify_commit()

        # Finish a membership change that has just been committed, or that an earlier leader may have left unfinished.
        configuration_index = log.configurations.entry_indexes[-1]
        is_first_commit_of_term = old_commit < self.noop_index
        if configuration_index <= new_commit and (old_commit < configuration_index or is_first_commit_of_term):
            self._on_configuration_committed()

    # --- replication (§5.3) -------------------------------------------------------------------------------------------

    def replicate(self) -> None:
        """Send each follower the entries that it is missing, as far as flow control allows, and start a read round.

        This runs once per `Raft.ready`, so everything proposed in between is batched into the same messages. It is one
        function because of the cost of calls.
        """
        if self._answered_heartbeats:
            self._measure_round_trips()
        raft = self._raft
        commit = raft.log.commit
        last = raft.log.last
        has_waiting_reads = bool(self.read_rounds.reads_awaiting_round)

        # Choose the followers whose messages can wait. None can during a transfer, or once their delay has run out.
        has_unsent_entries = False
        for progress in self.progress.values():
            if progress.next <= last:
                has_unsent_entries = True
                break
        has_work = has_unsent_entries or has_waiting_reads
        standbys = NO_STANDBYS
        if has_work and self.transfer is None and raft.now < self.standbys.send_entries_at:
            standbys = self.standbys.nodes  # the choice stays fixed while entries are delayed
            if not standbys:
                standbys = self.standbys.choose_standbys(self.progress.values())

        # Ask for the confirmation that the waiting reads need.
        if has_waiting_reads and self.noop_committed:
            round_id = self.read_rounds.begin_round(commit)
            if round_id is not None:
                self._request_read_confirmation(standbys)

        # Send the entries.
        must_delay_entries = False
        needs_commit_notice = False
        for progress in self.progress.values():
            lacks_entries = progress.next <= last
            if lacks_entries and progress.node in standbys:
                must_delay_entries = True  # the delayed entries will carry the commit index
                continue
            # A probe is due even with no entry to send, because only its response reveals where the logs match.
            if progress.match < last and (lacks_entries or progress.state is PROBE):
                while not progress.paused:
                    has_more = self._send_append(progress)
                    if not has_more:
                        break
            if not needs_commit_notice and progress.sent_commit_index < commit:
                needs_commit_notice = self._has_commit_update(progress)

        # Start or stop the timers for what was not sent. A running timer keeps its deadline.
        is_delaying_entries = bool(self.standbys.nodes)
        if must_delay_entries and not is_delaying_entries:
            self.standbys.delay_entries(standbys)
        elif is_delaying_entries and not must_delay_entries:
            self.standbys.delay_entries(NO_STANDBYS)
        if needs_commit_notice:
            self.commit_notice_due = min(self.commit_notice_due, raft.now + raft.config.commit_notice_delay)
        else:
            self.commit_notice_due = FOREVER

    def _send_append(self, progress: FollowerProgress) -> bool:
        """Send the follower one AppendEntries, or a snapshot if needed. Return whether there is more to send."""
        raft = self._raft
        log = raft.log
        # A witness receives only entries that are durable on the leader. If a crash erased an entry from all full nodes
        # while a witness kept it, the witness would refuse to vote for any of them.
        last_sendable = log.durable_index if progress.witness else log.last
        if progress.next > last_sendable and progress.state is not PROBE:  # only a probe may be empty
            return False

        prev_index = progress.next - 1
        prev_term = log.term(prev_index)
        # Only a committed entry can be compacted, so the first comparison usually saves asking the store.
        is_next_compacted = progress.next <= log.commit and progress.next < log.first_index()
        if prev_term is None or is_next_compacted:
            self._send_snapshot(progress)
            return False

        entries = log.entries(progress.next, raft.config.max_append_bytes, last_sendable + 1)
        if progress.witness:
            entries = [entry_for_witness(entry) for entry in entries]
        size = total_entry_size(entries)
        last_sent = prev_index + len(entries)
        commit = log.commit
        if commit >= log.repairs.lowest_target_index:  # the follower must not apply an entry without its repairs
            commit = log.repairs.safe_commit_index(commit, last_sent)
        raft.send(AppendEntries(raft.term, raft.id, progress.node, prev_index, prev_term, commit, tuple(entries)))

        has_requested_quiescence = self._quiesce_requested_at != FOREVER
        if has_requested_quiescence:  # this message returns the follower to its normal election timeout
            self._unquiesce()
        progress.record_sent(last_sent, len(entries), size)
        usable_commit = min(commit, last_sent)  # a follower commits no further than the message reaches
        progress.sent_commit_index = max(progress.sent_commit_index, usable_commit)
        return progress.next <= last_sendable

    def _send_snapshot(self, progress: FollowerProgress) -> None:
        """Start sending the newest snapshot to a follower whose next entry has been compacted (§7)."""
        snapshot = self._raft.store.snapshot()
        self._unquiesce()
        progress.become_snapshot(snapshot.index)
        self._raft.send(InstallSnapshot(self._raft.term, self._raft.id, progress.node, snapshot))

    def on_append_response(self, message: AppendResponse) -> None:
        """Back up after a rejection, or else record the follower's progress and commit what a quorum now has."""
        progress = self.progress[message.src]
        progress.last_response = max(progress.last_response, self._raft.now)
        if not message.success:
            next_index = self._next_after_conflict(message)
            is_current = progress.on_rejection(message.index, next_index)
            if is_current and progress.state is REPLICATE:  # a stale rejection changes nothing
                progress.become_probe()
                # Shrink the window to its base size, so that another rejection causes less to be resent.
                progress.round_trip.max_extra_depth = 0
                progress.inflights.set_max_messages(self._raft.config.max_inflight_messages)
            return
        advanced = progress.acknowledge(message.index)
        progress.inflights.release_acknowledged(message.index)
        # Any success ends probing, because the follower's log is known to match up to `match`.
        # A snapshot transfer ends only once the log can continue from there.
        if progress.state is PROBE or (progress.state is SNAPSHOT and self._can_resume_replication(progress)):
            progress.become_replicate()
        if advanced:
            self.maybe_commit()
            if self.transfer is not None:
                self._send_timeout_now_if_ready()

    def _can_resume_replication(self, progress: FollowerProgress) -> bool:
        """Return whether the log can continue from the follower's position, even if it has an older snapshot."""
        last_compacted_index = self._raft.log.first_index() - 1
        return progress.match >= min(progress.snapshot_index, last_compacted_index)

    def _next_after_conflict(self, message: AppendResponse) -> int:
        """Return the next index to send, skipping the follower's whole conflicting term (§5.3, last paragraph)."""
        if message.conflict_term == NO_TERM:  # no entry conflicts, and the hint says where to continue
            return message.conflict_index
        last_shared_index = self._raft.log.last_index_of_term(message.conflict_term, message.index)
        if last_shared_index is None:  # this log has no entry of that term
            return message.conflict_index
        return last_shared_index + 1

    # --- authority (§5.2, §8, thesis §6.2, §6.4) ----------------------------------------------------------------------

    def tick(self) -> None:
        """Do what is due: the quorum check, the end of a transfer, dropping removed nodes, and heartbeats."""
        raft = self._raft
        now = self._raft.now
        if now - self.quorum_checked_at >= raft.config.election_timeout:
            self.quorum_checked_at = now
            if not self._quorum_active():  # a partitioned leader rejects clients within a bounded time (thesis §6.2)
                raft.become_follower(raft.term, NO_NODE)
                return
        if self.transfer is not None and now >= self.transfer.deadline:
            self._abort_transfer()
            if raft.leading is not self:  # a removed leader steps down when its transfer fails
                return
        if self._removed_node_deadlines:
            self._drop_removed_nodes()
        if now >= min(self.heartbeat_due, self.standbys.confirm_reads_at):  # overdue reads need the standbys too
            self._broadcast_heartbeat()
        elif now >= self.commit_notice_due:
            self._notify_commit()
        if raft.log.configurations.newest.preferred:
            # This is not tied to the heartbeat above, which frequent read rounds can postpone indefinitely.
            self._transfer_to_preferred_leader()

    def _measure_round_trips(self) -> None:
        """Time the heartbeats that were just answered, and size the pipelines for the new round trips.

        `Raft.step` cannot time them, because it runs before the clock is read.
        """
        raft = self._raft
        for progress, sent_at in self._answered_heartbeats.items():
            round_trip = progress.round_trip
            round_trip.record_sample(raft.now - sent_at)
            # A longer round trip needs more messages in flight, up to this follower's cap.
            extra_depth = min(extra_pipeline_depth(round_trip.seconds), round_trip.max_extra_depth)
            progress.inflights.set_max_messages(raft.config.max_inflight_messages + extra_depth)
            # After a rejection has reset the cap to 0, it doubles with each sample.
            round_trip.max_extra_depth = min(2 * round_trip.max_extra_depth + 1, MAX_PIPELINE_DEPTH)
        self._answered_heartbeats.clear()
        quorum_round_trip = self.standbys.update_distances(self.progress.values())
        self.read_rounds.extra_rounds = extra_pipeline_depth(quorum_round_trip)

    def _quorum_active(self) -> bool:
        """Return whether a quorum has responded within the last election timeout."""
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
        self._confirm_reads()  # a sole voter is a quorum by itself, and needs no response

    def _broadcast_heartbeat(self) -> None:
        """Send every follower a heartbeat. If the group is idle, it asks them to agree to a longer silence."""
        raft = self._raft
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval
        self.standbys.confirm_reads_at = FOREVER  # these heartbeats ask the standbys too
        age = self._lease_age()
        silence = raft.config.idle_heartbeat_interval if self._is_idle() else NO_SILENCE
        for progress in self.progress.values():
            self._send_heartbeat(progress, age, silence)
        if silence == NO_SILENCE:
            self._quiesce_requested_at = FOREVER
        else:
            self._quiesce_requested_at = raft.new_timestamp()
            self._quiesce_if_agreed(silence)  # a leader without followers gets no response to wait for

    # --- quiescence ---------------------------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether the leader has been idle for a while and every member is fully caught up."""
        raft = self._raft
        idle_after = raft.config.idle_after
        if idle_after is None:  # quiescence is disabled
            return False
        if raft.now - self.last_active_at < idle_after:
            return False
        if self.read_rounds.reads_awaiting_round or self.read_rounds.pending_round_id != NO_ROUND:
            return False
        if self._removed_node_deadlines or self.transfer is not None:
            return False
        last = raft.log.last_index()
        if raft.log.commit != last:
            return False
        return all(progress.state is REPLICATE and progress.match == last for progress in self.progress.values())

    def _quiesce_if_agreed(self, silence: float) -> None:
        """Postpone the next heartbeat by ``silence`` seconds if every member has agreed that the group is idle."""
        if self._all_agreed_to_quiesce():
            self.heartbeat_due = self._raft.timestamp_to_local_time(self._quiesce_requested_at) + silence
            # Count the followers as responsive until then, so that the silence does not fail the quorum check.
            for progress in self.progress.values():
                progress.last_response = max(progress.last_response, self.heartbeat_due)

    @property
    def quiesced(self) -> bool:
        """Return whether the next heartbeat is postponed beyond the normal interval."""
        return self.heartbeat_due > self._raft.now + self._raft.config.heartbeat_interval

    def _all_agreed_to_quiesce(self) -> bool:
        """Return whether every follower has agreed to the newest request for quiescence."""
        return all(progress.idling.agreed_stamp >= self._quiesce_requested_at for progress in self.progress.values())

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
        """Return the time since a quorum last confirmed this node's leadership, for `Heartbeat.age`."""
        if not self.noop_committed:
            return FOREVER  # the commit index may still be too low, so followers can conclude nothing from it
        return self._raft.now - self.lease_start()

    def _send_heartbeat(self, progress: FollowerProgress, age: float, silence: float = NO_SILENCE) -> None:
        """Send one follower a heartbeat. `Heartbeat` explains ``age``, ``silence`` and the other fields."""
        raft = self._raft
        if silence == NO_SILENCE:
            self._unquiesce()
        # The follower may commit only entries that it is known to have, together with their repairs.
        leader_commit = raft.log.commit
        safe_commit = raft.log.repairs.safe_commit_index(leader_commit, progress.match)
        follower_commit = min(safe_commit, progress.match)
        log_time = NO_LOG_TIME
        if raft.log_time is not None and raft.serves:  # only once the entries of earlier terms are applied
            log_time = raft.log_time.read(raft.now)
        read_id = self.read_rounds.pending_round_id
        stamp = raft.new_timestamp()
        echo = progress.lease.last_follower_timestamp  # lets the follower date this heartbeat on its own clock
        heartbeat = Heartbeat(
            raft.term,
            raft.id,
            progress.node,
            follower_commit,
            read_id,
            stamp,
            echo,
            age,
            leader_commit,
            silence,
            log_time,
        )
        raft.send(heartbeat)
        progress.sent_commit_index = max(progress.sent_commit_index, follower_commit)

    def take_commit_for(self, progress: FollowerProgress) -> int:
        """Return the commit index that a follower may adopt, which the caller sends in place of a commit notice."""
        log = self._raft.log
        commit = min(log.repairs.safe_commit_index(log.commit, progress.match), progress.match)
        progress.sent_commit_index = max(progress.sent_commit_index, commit)
        return commit

    def _has_commit_update(self, progress: FollowerProgress) -> bool:
        """Return whether a heartbeat would advance the commit index last sent to the follower."""
        log = self._raft.log
        commit = log.commit
        if commit >= log.repairs.lowest_target_index:  # the follower must not apply an entry without its repairs
            commit = log.repairs.safe_commit_index(commit, progress.match)
        return progress.sent_commit_index < min(commit, progress.match)

    def _notify_commit(self) -> None:
        """Send heartbeats to announce a commit that no AppendEntries has carried in time."""
        self.commit_notice_due = FOREVER
        age = self._lease_age()
        for progress in self.progress.values():
            if self._has_commit_update(progress):
                self._send_heartbeat(progress, age)

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        """Use a heartbeat response to extend the lease, notice lost messages, quiesce and confirm reads."""
        raft = self._raft
        progress = self.progress[message.src]
        lease = progress.lease
        progress.last_response = max(progress.last_response, raft.now)
        progress.rules = message.rules
        lease.last_follower_timestamp = message.stamp

        # The echo tells when the answered heartbeat was sent. The lease counts from then, and so does the round trip.
        sent_at = raft.timestamp_to_local_time(message.echo)
        if sent_at > lease.acked_heartbeat_sent_at:  # otherwise it is a duplicate, or a newer one has overtaken it
            lease.acked_heartbeat_sent_at = sent_at
            if sent_at >= progress.round_trip.next_sample_at:
                progress.round_trip.next_sample_at = sent_at + raft.config.heartbeat_interval / 2
                self._answered_heartbeats[progress] = sent_at  # for `_measure_round_trips`

        if not message.syncing:  # otherwise the response has overtaken an acknowledgment, and proves no loss
            progress.on_heartbeat_response(raft.now, raft.config.heartbeat_interval)
        if progress.state is PROBE and progress.match == raft.log.last_index():
            self._send_append(progress)  # the follower is caught up, so only an empty append can end probing

        if message.silence != NO_SILENCE:  # the follower agrees to the request in the heartbeat that it echoes
            progress.idling.agreed_stamp = max(progress.idling.agreed_stamp, message.echo)
            self._quiesce_if_agreed(message.silence)

        if message.read_id > lease.acked_read_round:
            lease.acked_read_round = message.read_id
            self._confirm_reads()

    def _confirm_reads(self) -> None:
        """Release the reads of every round that a quorum has confirmed."""
        acked_rounds = {node: progress.lease.acked_read_round for node, progress in self.progress.items()}
        acked_rounds[self._raft.id] = self.read_rounds.pending_round_id
        confirmed_round = committed_index(self._raft.configuration, acked_rounds)  # the same quorum arithmetic
        for state in self.read_rounds.confirm(confirmed_round):
            self._release_reads(state)
        if self.read_rounds.pending_round_id == NO_ROUND:
            self.standbys.confirm_reads_at = FOREVER  # nothing is left to ask the standbys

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
        progress = self.progress.get(node)
        commit = self._raft.log.commit
        if progress is None:
            return  # the node was removed after it sent the request
        while not progress.paused and progress.next <= commit:
            has_more = self._send_append(progress)
            if not has_more:
                break
        if self._has_commit_update(progress):
            self._send_heartbeat(progress, self._lease_age())

    def lease_start(self) -> float:
        """Return the latest time on this node's clock at which a quorum still followed it (thesis §6.4.1)."""
        confirmed = {node: progress.lease.acked_heartbeat_sent_at for node, progress in self.progress.items()}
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
        active = self.responsiveness_by_node()
        for node, follower in self.progress.items():
            if follower.match == NO_INDEX:  # a new record counts as responsive before its node has ever answered
                active[node] = False
        if vote_result(configuration, active) is not VoteResult.WON:
            silent = sorted(node for node in configuration.all_voters() if not active.get(node))
            remedy = "Start those nodes first"
            if set(configuration.witnesses) - set(self._raft.configuration.witnesses):
                remedy = "A new witness responds only after it has joined, so first add or start a node with data"
            raise ChangeRefused(f"no quorum of the new voters is responding (unreachable: {silent}). {remedy}")
        added_voters = configuration.all_voters() - self._raft.configuration.all_voters()
        for node in added_voters:
            progress = self.progress.get(node)
            match = NO_INDEX if progress is None else progress.match
            lag = commit - match
            # A witness is exempt, because it cannot join as a learner to catch up first.
            if lag > self._raft.config.max_promotion_lag and node not in configuration.witnesses:
                raise ChangeRefused(
                    f"node {node} is {lag} entries behind. Add it as a learner and wait until it has caught up"
                )

    def _sync_progress_with_configuration(self) -> None:
        """Track every other member, and keep removed nodes for a while so that they learn of their removal."""
        self.standbys.flush()  # the new quorum may need them
        raft = self._raft
        members = set(raft.configuration.members()) - {raft.id}
        # A new member first receives the entry that adds it. A new leader first sends its no-op.
        next_index = max(raft.log.last_index(), self.noop_index)
        added_nodes = members - self.progress.keys()
        for node in added_nodes:
            inflights = Inflights(raft.config.max_inflight_messages, raft.config.max_inflight_bytes)
            witness = node in raft.configuration.witnesses
            self.progress[node] = FollowerProgress(node, next_index, inflights, last_response=raft.now, witness=witness)
        removed_nodes = self.progress.keys() - members
        for node in removed_nodes:
            self._removed_node_deadlines.setdefault(node, FOREVER)  # it gets a deadline when the removal is committed
        returned_nodes = members & self._removed_node_deadlines.keys()
        for node in returned_nodes:
            del self._removed_node_deadlines[node]

    def _on_configuration_committed(self) -> None:
        """Leave joint consensus and release removed nodes, now that the newest configuration is committed (§6)."""
        raft = self._raft
        for node, until in self._removed_node_deadlines.items():
            if until == FOREVER:  # its removal was uncommitted until now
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
        log = self._raft.log
        configuration = self._raft.configuration
        return log.configurations.newest_index <= log.commit and self._raft.id not in configuration.all_voters()

    def _drop_removed_nodes(self) -> None:
        """Stop sending to the removed nodes that have had their time to learn of their removal."""
        expired = [node for node, until in self._removed_node_deadlines.items() if until <= self._raft.now]
        for node in expired:
            del self._removed_node_deadlines[node]
            del self.progress[node]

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
        """Return the responsive follower with the most complete log, which can take over soonest, or `NO_NODE`."""
        active = self.responsiveness_by_node()
        candidates = [node for node in self.progress if active[node] and self.may_lead(node) and node not in avoid]
        if not candidates:
            return NO_NODE
        best_match = max(self.progress[node].match for node in candidates)
        return min(node for node in candidates if self.progress[node].match == best_match)  # the lowest ID breaks a tie

    def may_lead(self, node: NodeId) -> bool:
        """Return whether ``node`` is another voter that stores the data."""
        configuration = self._raft.configuration
        return node in configuration.voters and node in self.progress and node not in configuration.witnesses

    def is_ready_to_lead(self, node: NodeId) -> bool:
        """Return whether ``node`` may lead, has responded recently and is nearly caught up."""
        if not self.may_lead(node):
            return False
        raft = self._raft
        progress = self.progress[node]
        lag = raft.log.commit - progress.match  # under load, a slow follower is always a few entries behind
        is_nearly_caught_up = progress.state is REPLICATE and lag <= raft.config.max_promotion_lag
        recently = raft.now - SUCCESSOR_SILENCE_HEARTBEATS * raft.config.heartbeat_interval
        return is_nearly_caught_up and progress.last_response >= recently

    def _send_timeout_now_if_ready(self) -> None:
        """Send TimeoutNow to the transfer target once it has the whole log."""
        transfer = self.transfer
        if transfer is None or transfer.target not in self.progress:
            return
        if self.progress[transfer.target].match < self._raft.log.last_index():
            return
        self.lease_revoked = True  # the target's election ignores the promises on which the lease rests
        self._raft.send(TimeoutNow(self._raft.term, self._raft.id, transfer.target))

    def _abort_transfer(self) -> None:
        """Abort a transfer that timed out. Keep leading, unless this node has been removed."""
        self.transfer = None
        log = self._raft.log
        if self._removal_committed:
            self._raft.become_follower(self._raft.term, NO_NODE)
        elif self.noop_committed and log.configurations.newest_index <= log.commit:
            self._on_configuration_committed()  # finish a membership change that the transfer has put off

    def _step_down_after_removal(self) -> None:
        """Transfer leadership, because this node's removal is committed (thesis §4.2.2).

        The target is `NO_NODE` if no follower qualifies. The transfer then times out, and `_abort_transfer` steps down.
        """
        raft = self._raft
        self.transfer = LeadershipTransfer(self.best_transfer_target(), raft.now + raft.config.election_timeout)
        self._send_timeout_now_if_ready()

    def _transfer_to_preferred_leader(self) -> None:
        """Transfer leadership to a preferred node that is healthy and nearly caught up. This is rate-limited."""
        raft = self._raft
        retry_interval = PREFERRED_LEADER_RETRY_TIMEOUTS * raft.config.election_timeout
        if self.transfer is not None or raft.now - self._transfer_attempted_at < retry_interval:
            return
        for node in raft.configuration.preferred:
            if node == raft.id:  # the remaining nodes are less preferred than this one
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
        own_changes = [index for index in raft.log.configurations.entry_indexes if index > self.noop_index]
        uncommitted_changes = [index for index in own_changes if index > raft.log.commit]
        assert len(uncommitted_changes) <= 1, "4: one change at a time"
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
