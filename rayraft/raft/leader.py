"""The part of the algorithm that runs only on a leader.

It replicates, commits, confirms its authority, changes the members and hands over. Sections named § are of the Raft
paper (extended version), "thesis" is Ongaro's dissertation.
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
from rayraft.raft.reads import FOREVER, ReadRounds, ReadState, RemoteRead
from rayraft.raft.ready import TooMuchUncommitted, TransferInProgress
from rayraft.raft.standbys import NOBODY, Standbys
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
    size_of,
)

if TYPE_CHECKING:
    from rayraft.raft.raft import Raft


@dataclass(slots=True)
class Transfer:
    """A transfer of leadership to ``target``: until ``deadline`` proposals are refused (thesis §3.10)."""

    target: NodeId
    deadline: float


class LeaderRole:
    """The leadership of one node in one term.

    Invariants (`check` verifies 1, 3, 4 and 6 as far as one node can see; the simulator the others):

    1. It only appends, entries of its own term (§5.3), and commits by counting only entries of its own term (§5.4.2).
    2. Its first entry is a no-op; before that is committed it serves no read and changes no configuration (§8).
    3. ``progress`` has exactly the other members of the configuration in force, and the removed nodes that still get
       messages to learn of their removal.
    4. At most one configuration change is not committed.
    5. Once it has told another node to campaign, it answers no read by its lease for the rest of the term.
    6. It is silent for longer than a heartbeat interval only after every member has agreed to that, and until it sends
       them anything else.
    """

    def __init__(self, raft: Raft, tails: Mapping[NodeId, tuple[int, int]]) -> None:
        """Begin to lead. ``tails`` has the last index and term that other nodes reported; they may be out of date."""
        self._raft = raft
        self.progress: dict[NodeId, FollowerProgress] = {}
        self._departing: dict[NodeId, float] = {}  # removed nodes that still get messages, and until when
        self.reads = ReadRounds()
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval  # when everybody gets the next heartbeat
        self.notice_due = FOREVER  # when heartbeats tell of a commit that no AppendEntries has told of
        self.busy_at = raft.now  # when there was something to do last
        self._quiesce_asked = FOREVER  # stamp of the heartbeats that announce a longer silence, if the last ones did
        self.standbys = Standbys(raft)  # followers that get things later, and when
        self.quorum_checked = raft.now
        self.noop_index = raft.log.last_index() + 1
        self.uncommitted = Inflights(1 << 62, raft.config.max_uncommitted_bytes)
        self.transfer: Transfer | None = None
        self.lease_void = False
        self._transfer_tried = raft.now
        self._follow_configuration()
        for node, (index, term) in tails.items():
            if node in self.progress and raft.log.matches(index, term):
                self.progress[node].next = index + 1  # a probe at the end of this log would be refused
        # A leader can commit entries of earlier terms only together with one of its own term (§5.4.2, §8).
        self.append([Entry(self.noop_index, raft.term, EntryKind.NOOP)])

    @property
    def established(self) -> bool:
        """Return whether the no-op is committed: this node then knows all that was committed before its term (§8)."""
        return self._raft.log.commit >= self.noop_index

    @property
    def next_deadline(self) -> float:
        """Return when the next heartbeat, news of a commit or message to a standby is due, or the end of a transfer."""
        deadline = min(self.heartbeat_due, self.notice_due, self.standbys.entries_due, self.standbys.reads_due)
        return deadline if self.transfer is None else min(deadline, self.transfer.deadline)

    # --- the log ------------------------------------------------------------------------------------------------------

    def propose(self, payloads: Sequence[bytes], kind: EntryKind = EntryKind.COMMAND) -> int:
        """Append one entry per payload; return the index of the first. See `Raft.propose`."""
        if not payloads:
            raise ValueError("nothing to propose")
        if self.transfer is not None:
            raise TransferInProgress(self.transfer.target)
        if self.uncommitted.full:
            raise TooMuchUncommitted(f"{self._raft.config.max_uncommitted_bytes} bytes wait for a quorum")
        first = self._raft.log.last + 1
        self.append(list(map(Entry, count(first), repeat(self._raft.term), repeat(kind), payloads)))
        return first

    def append(self, entries: list[Entry]) -> None:
        self.busy_at = self._raft.now
        self.uncommitted.add(entries[-1].index, self._raft.log.append(entries))

    def maybe_commit(self) -> None:
        """Commit what a quorum holds durably, but only through an entry of this term (§5.4.2)."""
        log, before = self._raft.log, self._raft.log.commit
        configuration, match, newest = log.configurations.newest, {self._raft.id: log.stable}, 0
        for node, progress in self.progress.items():
            match[node] = progress.match
            newest = max(newest, progress.match)
        if newest <= before and len(configuration.voters) > 1:  # each quorum has one of the others
            return
        index = committed_index(configuration, match)
        if index <= before or index < self.noop_index:
            return
        log.commit_to(index)
        self.uncommitted.free_to(index)
        if before < self.noop_index - 1:  # let all try at once what may have ended the leaders before, not one by one
            self._notify_commit()
        changed_at = log.configurations.indexes[-1]
        if changed_at <= index and (before < changed_at or before < self.noop_index):
            self._on_configuration_committed()

    # --- replication (§5.3) -------------------------------------------------------------------------------------------

    def replicate(self) -> None:
        """Send each follower what it lacks and may get now.

        This happens once per `Raft.ready`, so that whatever arrived meanwhile goes into the same messages.
        """
        raft, reads = self._raft, bool(self.reads.waiting)
        commit, last = raft.log.commit, raft.log.last
        lacking = False
        for progress in self.progress.values():
            lacking = lacking or progress.next <= last
        standbys = NOBODY
        if (lacking or reads) and self.transfer is None and raft.now < self.standbys.entries_due:
            standbys = self.standbys.nodes or self.standbys.choose(self.progress.values())
        if reads and self.established and self.reads.begin(commit) is not None:
            self._ask_quorum(standbys)
        held = unaware = False
        for progress in self.progress.values():
            if progress.node in standbys and progress.next <= last:
                held = True  # the news of the commit goes with them
                continue
            if progress.match < last and (progress.next <= last or progress.state is PROBE):
                while not progress.paused and self._send_append(progress):
                    pass
            unaware = unaware or (progress.commit_sent < commit and self._has_news_for(progress))
        if held is not bool(self.standbys.nodes):
            self.standbys.hold_entries(standbys if held else NOBODY)
        self.notice_due = min(self.notice_due, raft.now + raft.config.commit_notice_delay) if unaware else FOREVER

    def _send_append(self, progress: FollowerProgress) -> bool:
        """Send ``progress`` one AppendEntries, or a snapshot if it needs one; return whether there is more to send."""
        raft, log = self._raft, self._raft.log
        # A witness gets only what is durable here. If a crash took an entry from all full nodes and a witness kept it,
        # the witness would refuse them its vote.
        last = log.stable if progress.witness else log.last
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
            entries = [without_data(entry) for entry in entries]
        size = size_of(entries)
        end = prev_index + len(entries)
        commit = log.commit if log.commit < log.repairs.first else log.repairs.commit_for(log.commit, end)
        raft.send(AppendEntries(raft.term, raft.id, progress.node, prev_index, prev_term, commit, tuple(entries)))
        if self._quiesce_asked != FOREVER:
            self._unquiesce()
        progress.sent(end, len(entries), size)
        progress.commit_sent = max(progress.commit_sent, min(commit, end))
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
            current = progress.refuse(message.index, self._next_after_conflict(message))
            if current and progress.state is REPLICATE:
                progress.become_probe()
            return
        news = progress.acknowledge(message.index)
        progress.inflights.free_to(message.index)
        # Any success answers a probe: the follower's log is known to match up to `match`.
        if progress.state is PROBE or (progress.state is SNAPSHOT and self._has_enough(progress)):
            progress.become_replicate()
        if news:
            self.maybe_commit()
            if self.transfer is not None:
                self._hand_over_if_ready()

    def _has_enough(self, progress: FollowerProgress) -> bool:
        """Return whether this log goes on from what the follower has, perhaps of an older snapshot than was sent."""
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
        if now - self.quorum_checked >= raft.config.election_timeout:
            self.quorum_checked = now
            if not self._quorum_active():  # so a cut-off leader refuses clients within a bounded time (thesis §6.2)
                raft.become_follower(raft.term, NO_NODE)
                return
        if self.transfer is not None and now >= self.transfer.deadline:
            self._give_up_transfer()
            if raft.leading is not self:
                return
        if self._departing:
            self._forget_departed()
        if now >= min(self.heartbeat_due, self.standbys.reads_due):
            self._broadcast_heartbeat()
        elif now >= self.notice_due:
            self._notify_commit()
        if raft.log.configurations.newest.preferred:
            # Not only with a heartbeat: frequent reads send heartbeats themselves, so that none falls due here.
            self._make_room_for_a_preferred_leader()

    def _quorum_active(self) -> bool:
        return vote_result(self._raft.configuration, self.active()) is VoteResult.WON

    def active(self) -> dict[NodeId, bool]:
        """Return for each node whether it has answered within an election timeout."""
        horizon = self._raft.now - self._raft.config.election_timeout
        active = {node: progress.last_response >= horizon for node, progress in self.progress.items()}
        active[self._raft.id] = True
        return active

    def _ask_quorum(self, standbys: frozenset[NodeId]) -> None:
        """Ask a quorum to confirm this leader, for reads; ask the standbys only if the others do not answer soon."""
        self.busy_at = self._raft.now
        if not standbys:
            self._broadcast_heartbeat()
        else:
            age = self._age()
            for progress in self.progress.values():
                if progress.node not in standbys:
                    self._send_heartbeat(progress, age)
            self.standbys.hold_reads()
        self._confirm_reads()

    def _broadcast_heartbeat(self) -> None:
        raft = self._raft
        self.heartbeat_due = raft.now + raft.config.heartbeat_interval
        self.standbys.reads_due = FOREVER
        age, silence = self._age(), raft.config.idle_heartbeat_interval if self._is_idle() else 0.0
        for progress in self.progress.values():
            self._send_heartbeat(progress, age, silence)
        self._quiesce_asked = raft.stamp() if silence else FOREVER
        if silence:
            self._quiesce_if_agreed(silence)

    # --- with nothing to do -------------------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether there was nothing to do for a while, and every member has everything."""
        raft = self._raft
        after, last = raft.config.idle_after, raft.log.last_index()
        return (
            after is not None
            and raft.now - self.busy_at >= after
            and raft.log.commit == last
            and not (self.reads.waiting or self.reads.pending_id or self._departing)
            and self.transfer is None
            and all(progress.state is REPLICATE and progress.match == last for progress in self.progress.values())
        )

    def _quiesce_if_agreed(self, silence: float) -> None:
        """Send the next heartbeats so much later if every member has agreed after the last ones."""
        if self._all_agree():
            self.heartbeat_due = self._raft.time_of(self._quiesce_asked) + silence
            for progress in self.progress.values():
                progress.last_response = max(progress.last_response, self.heartbeat_due)

    @property
    def quiesced(self) -> bool:
        return self.heartbeat_due > self._raft.now + self._raft.config.heartbeat_interval

    def _all_agree(self) -> bool:
        return all(progress.quiesced_since >= self._quiesce_asked for progress in self.progress.values())

    def _unquiesce(self) -> None:
        """Go on with heartbeats as often as usual: what is sent now has the members expect them."""
        self._quiesce_asked = FOREVER
        self.heartbeat_due = min(self.heartbeat_due, self._raft.now + self._raft.config.heartbeat_interval)

    def wake(self) -> None:
        """Send heartbeats soon, and as often as usual for a while, because somebody has missed them."""
        self.busy_at = self._raft.now
        if self.quiesced:
            self.heartbeat_due = self._raft.now

    # --- heartbeats and reads -----------------------------------------------------------------------------------------

    def _age(self) -> float:
        """Return how long ago this node was certainly the leader."""
        return self._raft.now - self.lease_start() if self.established else FOREVER

    def _send_heartbeat(self, progress: FollowerProgress, age: float, silence: float = 0.0) -> None:
        raft, node, pending = self._raft, progress.node, self.reads.pending_id
        newest = raft.log.commit
        commit = min(raft.log.repairs.commit_for(newest, progress.match), progress.match)
        if not silence:
            self._unquiesce()
        time = 0 if raft.log_time is None or not raft.serves else raft.log_time.read(raft.now)
        raft.send(
            Heartbeat(
                raft.term, raft.id, node, commit, pending, raft.stamp(), progress.stamp, age, newest, silence, time
            )
        )
        progress.commit_sent = max(progress.commit_sent, commit)

    def _has_news_for(self, progress: FollowerProgress) -> bool:
        """Return whether a heartbeat would tell the follower of a commit that it has not been told of."""
        log = self._raft.log
        commit = log.commit if log.commit < log.repairs.first else log.repairs.commit_for(log.commit, progress.match)
        return progress.commit_sent < min(commit, progress.match)

    def _notify_commit(self) -> None:
        """Send heartbeats with the news of a commit that no AppendEntries has taken along in time."""
        self.notice_due = FOREVER
        age = self._age()
        for progress in self.progress.values():
            if self._has_news_for(progress):
                self._send_heartbeat(progress, age)

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        progress, now = self.progress[message.src], self._raft.now
        progress.last_response = max(progress.last_response, now)
        progress.stamp = message.stamp
        progress.confirmed_at = max(progress.confirmed_at, self._raft.time_of(message.echo))
        progress.heartbeat_answered(now, self._raft.config.heartbeat_interval)
        if progress.state is PROBE and progress.match == self._raft.log.last_index():
            self._send_append(progress)  # it lacks nothing: only the answer to an empty message ends the probing
        if message.silence:
            progress.quiesced_since = max(progress.quiesced_since, message.echo)
            self._quiesce_if_agreed(message.silence)
        if message.read_id > progress.acked_read:
            progress.acked_read = message.read_id
            self._confirm_reads()

    def _confirm_reads(self) -> None:
        acked = {node: progress.acked_read for node, progress in self.progress.items()}
        acked[self._raft.id] = self.reads.pending_id
        for state in self.reads.confirm(committed_index(self._raft.configuration, acked)):
            self._answer_reads(state)
        if not self.reads.pending_id:
            self.standbys.reads_due = FOREVER

    def _answer_reads(self, state: ReadState) -> None:
        """Return this node's own reads to the caller of `Raft`, and those of followers to them (thesis §6.4)."""
        own = []
        for token in state.tokens:
            if isinstance(token, RemoteRead):
                self._raft.send(ReadIndexResponse(self._raft.term, self._raft.id, token.node, token.id, state.index))
                self._bring_up_to_date(token.node)
            else:
                own.append(token)
        if own:
            self._raft.answer_reads(ReadState(state.index, own))

    def _bring_up_to_date(self, node: NodeId) -> None:
        """Send ``node`` the committed entries that it lacks and the news of the commit: reads wait there for both."""
        progress, commit = self.progress.get(node), self._raft.log.commit
        if progress is None:
            return  # it was removed since it asked
        while not progress.paused and progress.next <= commit and self._send_append(progress):
            pass
        if self._has_news_for(progress):
            self._send_heartbeat(progress, self._age())

    def lease_start(self) -> float:
        """Return the latest moment, on this node's clock, at which a quorum still followed it (thesis §6.4.1)."""
        confirmed = {node: progress.confirmed_at for node, progress in self.progress.items()}
        return lease_start(self._raft.configuration, confirmed, self._raft.id, self._raft.now)

    def holds_lease(self, now: float) -> bool:
        """Return whether a read may be served at ``now`` without asking a quorum; see `RaftConfig.max_clock_drift`."""
        duration = self._raft.config.lease_duration
        return duration > 0 and self.established and not self.lease_void and now < self.lease_start() + duration

    # --- members (§6, thesis §4) --------------------------------------------------------------------------------------

    def propose_configuration(self, configuration: Configuration, *, careful: bool) -> int:
        """Append ``configuration`` as the next one; return its index. See `Raft.propose_changes`."""
        log = self._raft.log
        if not self.established:
            raise ChangePending("the leader has not committed an entry of its term yet: try again shortly")
        if log.configurations.newest_index > log.commit:
            raise ChangePending(
                f"the change at index {log.configurations.newest_index} is not committed yet: try again shortly"
            )
        if self.transfer is not None:
            raise TransferInProgress(self.transfer.target)
        if careful:
            self._require_health(configuration)
        return self._append_configuration(configuration)

    def _append_configuration(self, configuration: Configuration) -> int:
        """Append ``configuration``, which is in force from now on (§6); return its index."""
        index = self._raft.log.last_index() + 1
        self.append([Entry(index, self._raft.term, EntryKind.CONFIGURATION, encode_configuration(configuration))])
        self._follow_configuration()
        self._confirm_reads()  # the new quorum may have confirmed some already
        return index

    def _require_health(self, configuration: Configuration) -> None:
        """Raise ChangeRefused unless new voters have caught up and a quorum answers, so that the change can commit."""
        commit = self._raft.log.commit
        heard = {node for node, progress in self.progress.items() if progress.match} | {self._raft.id}
        active = {node: active and node in heard for node, active in self.active().items()}
        if vote_result(configuration, active) is not VoteResult.WON:
            silent = sorted(node for node in configuration.all_voters() if not active.get(node))
            raise ChangeRefused(f"no quorum of the new voters answers (silent: {silent}): start these nodes first")
        for node in configuration.all_voters() - self._raft.configuration.all_voters():
            progress = self.progress.get(node)
            lag = commit if progress is None else commit - progress.match
            if lag > self._raft.config.max_promotion_lag and node not in configuration.witnesses:
                raise ChangeRefused(
                    f"node {node} is {lag} entries behind: add it as a learner, and wait until it has caught up"
                )

    def _follow_configuration(self) -> None:
        """Keep the progress of each other member, and for a while that of removed nodes, so that they learn of it."""
        self.standbys.hurry()
        raft = self._raft
        members = set(raft.configuration.members()) - {raft.id}
        # A new member is first sent the entry that adds it; a new leader first sends its no-op.
        first = max(raft.log.last_index(), self.noop_index)
        for node in members - self.progress.keys():
            inflights = Inflights(raft.config.max_inflight_messages, raft.config.max_inflight_bytes)
            witness = node in raft.configuration.witnesses
            self.progress[node] = FollowerProgress(node, first, inflights, raft.now, witness=witness)
        for node in self.progress.keys() - members:
            self._departing.setdefault(node, FOREVER)
        for node in members & self._departing.keys():
            del self._departing[node]

    def _on_configuration_committed(self) -> None:
        """Leave the joint phase and let removed nodes go (§6), because the newest configuration is committed."""
        raft = self._raft
        for node, until in self._departing.items():
            if until == FOREVER:
                self._departing[node] = raft.now + raft.config.election_timeout
        if self.transfer is not None:
            return  # an entry now would delay the target; whoever leads after the transfer goes on with this
        if raft.configuration.is_joint and raft.configuration.auto_leave:
            self._append_configuration(leave_joint(raft.configuration))
        elif self._dismissed:
            self._resign()

    @property
    def _dismissed(self) -> bool:
        """Return whether this node is no longer a voter, and that is committed: then it must not go on leading."""
        log, configuration = self._raft.log, self._raft.configuration
        return log.configurations.newest_index <= log.commit and self._raft.id not in configuration.all_voters()

    def _forget_departed(self) -> None:
        for node in [node for node, until in self._departing.items() if until <= self._raft.now]:
            del self._departing[node], self.progress[node]

    # --- handing over (thesis §3.10) ----------------------------------------------------------------------------------

    def transfer_to(self, target: NodeId) -> None:
        """Begin to hand over to ``target``. See `Raft.transfer_leadership`."""
        raft = self._raft
        if self.transfer is not None:
            if self.transfer.target == target:
                return
            raise TransferInProgress(self.transfer.target)
        if not self.may_lead(target):
            raise ChangeRefused(f"node {target} cannot lead: choose a voter that is not a witness")
        self.transfer = Transfer(target, raft.now + raft.config.election_timeout)
        self._hand_over_if_ready()

    def successor(self, avoid: Collection[NodeId] = ()) -> NodeId:
        """Return the follower that answers and has most of the log, so it would lead soonest; 0 if none answers."""
        active = self.active()
        ready = [p for p in self.progress.values() if active[p.node] and self.may_lead(p.node) and p.node not in avoid]
        return max(ready, key=lambda p: (p.match, -p.node)).node if ready else NO_NODE

    def may_lead(self, node: NodeId) -> bool:
        configuration = self._raft.configuration
        return node in configuration.voters and node in self.progress and node not in configuration.witnesses

    def _hand_over_if_ready(self) -> None:
        """Tell the target to campaign without waiting for its timer, once it has the whole log."""
        transfer = self.transfer
        if transfer is None or transfer.target not in self.progress:
            return
        if self.progress[transfer.target].match < self._raft.log.last_index():
            return
        self.lease_void = True
        self._raft.send(TimeoutNow(self._raft.term, self._raft.id, transfer.target))

    def _give_up_transfer(self) -> None:
        """Go on leading, because the target did not take over in time; step down if this node was removed."""
        self.transfer = None
        log = self._raft.log
        if self._dismissed:
            self._raft.become_follower(self._raft.term, NO_NODE)
        elif self.established and log.configurations.newest_index <= log.commit:
            self._on_configuration_committed()

    def _resign(self) -> None:
        """Hand over, because this node's removal is committed (thesis §4.2.2)."""
        raft = self._raft
        self.transfer = Transfer(self.successor(), raft.now + raft.config.election_timeout)
        self._hand_over_if_ready()

    def _make_room_for_a_preferred_leader(self) -> None:
        """Hand over to a preferred node that is healthy and close behind; tried only now and then."""
        raft = self._raft
        preferred, patience = raft.configuration.preferred, 5 * raft.config.election_timeout
        if self.transfer is not None or raft.now - self._transfer_tried < patience:
            return
        recently = raft.now - 3 * raft.config.heartbeat_interval
        for node in preferred:
            if node == raft.id:
                return
            progress = self.progress.get(node)
            if progress is None or not self.may_lead(node):
                continue
            lag = raft.log.commit - progress.match  # under load a slow follower always lacks some entries
            close = progress.state is REPLICATE and lag <= raft.config.max_promotion_lag
            if close and progress.last_response >= recently:
                self._transfer_tried = raft.now
                self.transfer_to(node)
                return

    def check(self) -> None:
        """Verify the invariants stated at the top that one node can see."""
        raft = self._raft
        self.reads.check()
        members = set(raft.configuration.members()) - {raft.id}
        assert self.progress.keys() == members | self._departing.keys(), "3: progress of all members"
        for progress in self.progress.values():
            progress.check()
            assert progress.match <= raft.log.last_index(), "1: nobody matches more than the leader has"
        pending = [i for i in raft.log.configurations.indexes if i > raft.log.commit and i > self.noop_index]
        assert len(pending) <= 1, "4: one change at a time"
        agreed = self._quiesce_asked < FOREVER and self._all_agree()
        assert agreed or not self.quiesced, "6: silent by agreement"

    def drop_reads(self) -> list[Any]:
        """Return the tokens of this node's own reads, which cannot be confirmed because its leadership is gone."""
        return [token for token in self.reads.drop_all() if not isinstance(token, RemoteRead)]


def without_data(entry: Entry) -> Entry:
    """Return what a witness stores of an entry: its place in the log, and the members if it changes them."""
    if entry.kind is EntryKind.CONFIGURATION or not entry.data:
        return entry
    return msgspec.structs.replace(entry, data=b"")
