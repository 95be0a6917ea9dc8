"""More bugs of the museum: in members, witnesses, transfers, leases, reads and sessions.

Some mutants come from `tests.raft.test_mutations`, where tests of the core catch them. The simulator must find them,
too.
"""

from __future__ import annotations

from typing import Any

import msgspec

from rayraft.machine.objects import ObjectMachine
from rayraft.machine.requests import CLOSE_SESSION, RequestHeader, Status, reply, request_header
from rayraft.machine.sessions import SessionTable, SessionTableSnapshot
from rayraft.machine.timers import Timers
from rayraft.raft import leader as leader_module
from rayraft.raft import raft as raft_module
from rayraft.raft.configurations import Configurations
from rayraft.raft.elections import Elections
from rayraft.raft.leader import LeaderRole
from rayraft.raft.lease import StalenessBound
from rayraft.raft.log import RaftLog
from rayraft.raft.membership import _ConfigurationDraft
from rayraft.raft.progress import FollowerProgress, Inflights
from rayraft.raft.raft import Raft
from rayraft.raft.reads import ForwardedReads, ReadState
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import Configuration, SnapshotMeta
from rayraft.replica import Replica
from rayraft.replica.admission import Admission, ReplyCallback
from rayraft.replica.compaction import Compaction
from rayraft.replica.reading import PendingRead, ReadHandler
from tests.raft import test_mutations as core
from tests.simulation.mutations import mutation
from tests.simulation.support import Patch

# --- members ----------------------------------------------------------------------------------------------------------


@mutation
def two_changes_pending(patch: Patch) -> None:
    """A leader begins a change of members while the previous one is not committed, or before its no-op is."""
    patch.setattr(LeaderRole, "propose_configuration", core.change_at_once)


@mutation
def change_before_the_noop(patch: Patch) -> None:
    """A leader changes the members before it has committed an entry of its own term.

    This is the bug that was found in single-server changes in 2015.
    """
    patch.setattr(LeaderRole, "propose_configuration", core.change_before_the_noop)


@mutation
def many_members_in_one_step(patch: Patch) -> None:
    """Several voters change at once without a joint phase.

    A quorum before the change and one after it need not overlap.
    """

    def all_at_once(configuration: Configuration, changes: Any) -> Configuration:
        draft = _ConfigurationDraft(configuration)
        draft.apply(changes)
        return draft.to_configuration()

    patch.setattr(raft_module, "needs_joint", lambda configuration, changes: False)
    patch.setattr(raft_module, "apply_simple_change", all_at_once)


@mutation
def a_learner_counts(patch: Patch) -> None:
    """A leader counts acknowledgements from learners towards the quorum."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_learners)


@mutation
def a_removed_leader_counts_itself(patch: Patch) -> None:
    """A leader that is being removed still counts its own copy of an entry towards the quorum."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_the_removed_leader)


@mutation
def a_joint_phase_commits_by_one_half(patch: Patch) -> None:
    """In a joint phase a majority of the old voters is enough to commit. The new voters are not asked."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_one_half)


@mutation
def a_truncated_configuration_stays_in_force(patch: Patch) -> None:
    """A node goes on using a configuration whose entry was truncated from its log."""
    patch.setattr(Configurations, "truncate", core.keep_what_was_truncated)


@mutation
def a_configuration_is_in_force_when_committed(patch: Patch) -> None:
    """A node uses a new configuration only when it is committed, not as soon as it is in the log."""
    patch.setattr(Raft, "configuration", property(lambda self: self.log.configurations.in_effect_at(self.log.commit)))


@mutation
def snapshot_with_the_newest_configuration(patch: Patch) -> None:
    """A snapshot contains the newest configuration of the log, not the one in force at the snapshot's index."""
    patch.setattr(Configurations, "in_effect_at", lambda self, index: self.newest)


@mutation
def a_removed_node_disturbs(patch: Patch) -> None:
    """The others do not recognise a removed node.

    They do not tell it that it was removed, and its requests for votes interrupt the leader.
    """
    patch.setattr(Configurations, "has_removed", core.tell_nobody_of_removals)


@mutation
def a_removed_node_is_listened_to(patch: Patch) -> None:
    """Nodes react to the newer term and the requests for votes of a node that was removed."""
    patch.setattr(Raft, "_is_from_removed_node", lambda self, message: False)


@mutation
def a_removed_leader_leads_on(patch: Patch) -> None:
    """A leader neither hands over nor steps down when its own removal is committed."""
    patch.setattr(LeaderRole, "_step_down_after_removal", core.lead_on_although_removed)


@mutation
def a_learner_campaigns(patch: Patch) -> None:
    """Any node that hears no leader stands for election, even if it is not a voter."""
    patch.setattr(Elections, "_may_campaign", core.campaign_as_anyone)


# --- witnesses --------------------------------------------------------------------------------------------------------


@mutation
def a_witness_campaigns(patch: Patch) -> None:
    """A witness, which has no data, stands for election and may become leader."""
    patch.setattr(Elections, "_may_campaign", core.campaign_as_a_witness)


@mutation
def a_witness_gets_data(patch: Patch) -> None:
    """A leader sends entries to witnesses with their data, which a witness should not store."""
    patch.setattr(leader_module, "entry_for_witness", lambda entry: entry)


@mutation
def a_witness_gets_data_as_it_leaves(patch: Patch) -> None:
    """A witness that is being removed gets entries with their data.

    The newest configuration no longer lists it as a witness.
    """
    send = LeaderRole._send_append

    def mutant(self: LeaderRole, progress: FollowerProgress) -> bool:
        progress.witness = progress.node in self._raft.configuration.witnesses
        return send(self, progress)

    patch.setattr(LeaderRole, "_send_append", mutant)


@mutation
def a_witness_answers_reads(patch: Patch) -> None:
    """A witness answers reads from its own object, although it never applies a command to it."""
    patch.setattr(Raft, "is_witness", property(lambda self: False))


@mutation
def a_witness_campaigns_before_it_is_told(patch: Patch) -> None:
    """A node knows that it is a witness only after it has applied the configuration that says so.

    Until then it can stand for election.
    """
    at_applied = property(lambda self: self.id in self.log.configurations.in_effect_at(self.log.applied).witnesses)
    patch.setattr(Raft, "is_witness", at_applied)
    patch.setattr(Elections, "_may_campaign", core.campaign_as_a_witness)


# --- transfers and leases ---------------------------------------------------------------------------------------------


@mutation
def a_lease_outlives_a_transfer(patch: Patch) -> None:
    """A leader still trusts its lease after it has ordered another node to hold an election.

    The voters no longer keep the promises behind the lease.
    """
    patch.setattr(LeaderRole, "_send_timeout_now_if_ready", core.keep_the_lease)


@mutation
def a_lease_from_the_answer(patch: Patch) -> None:
    """A lease is counted from the answer to a heartbeat, not from its sending, so it ends too late."""
    on_response = LeaderRole.on_heartbeat_response

    def mutant(self: LeaderRole, message: Any) -> None:
        on_response(self, message)
        self.progress[message.src].acked_heartbeat_sent_at = self._raft.now

    patch.setattr(LeaderRole, "on_heartbeat_response", mutant)


@mutation
def a_promise_broken_for_a_report(patch: Patch) -> None:
    """A voter has promised the leader to elect nobody for some time.

    It breaks that promise when it hears that the leader's process is gone, which may be wrong.
    """
    patch.setattr(Raft, "report_down", core.break_the_promise_for_a_report)


@mutation
def a_promise_forgotten_at_a_restart(patch: Patch) -> None:
    """A node votes as soon as it has restarted, although it may have promised the leader to elect nobody yet."""
    patch.setattr(Raft, "__init__", core.forget_the_promise)


@mutation
def a_promise_only_against_new_terms(patch: Patch) -> None:
    """A voter forgets its promise to the leader if the candidate's term is the one that the voter is already in."""
    patch.setattr(Elections, "on_request_vote", core.promise_only_against_new_terms)


@mutation
def a_lease_without_the_drift_bound(patch: Patch) -> None:
    """A lease lasts exactly as long as the voters' promises, with no margin for clocks that run at different speeds."""
    patch.setattr(RaftConfig, "lease_duration", core.lease_without_the_drift_bound)


@mutation
def no_promise_at_all(patch: Patch) -> None:
    """Leaders read by their lease, but voters elect a new leader before the lease has ended."""
    patch.setattr(Elections, "has_promised_not_to_vote", lambda self: False)


# --- reads ------------------------------------------------------------------------------------------------------------


@mutation
def a_lease_that_never_ends(patch: Patch) -> None:
    """A leader answers lease reads for as long as it believes that it leads, even if its lease has ended."""
    patch.setattr(
        LeaderRole,
        "holds_lease",
        lambda self, now: self._raft.config.max_clock_drift is not None and self.noop_committed,
    )


@mutation
def a_read_at_once_without_a_lease(patch: Patch) -> None:
    """A leader that answers a read at once, between two turns of its loop, does not check its lease."""

    def mutant(self: Raft, now: float) -> bool:
        trusting = self.config.max_clock_drift is not None
        return trusting and self.leading is not None and self.log.applied >= self.log.commit

    patch.setattr(Raft, "can_serve_lease_read", mutant)


@mutation
def a_follower_read_without_the_leader(patch: Patch) -> None:
    """A follower answers a linearizable read from its own state, without asking the leader for the commit index."""

    def mutant(self: Raft, token: Any) -> None:
        self._confirmed_reads.append(ReadState(self.log.applied, [token]))

    patch.setattr(Raft, "follower_read", mutant)


@mutation
def a_late_answer_serves_a_newer_read(patch: Patch) -> None:
    """A follower uses the leader's answer to an earlier question for reads that arrived later.

    They may miss newer commands.
    """
    patch.setattr(ForwardedReads, "on_response", core.take_any_answer)


@mutation
def a_follower_read_before_it_is_applied(patch: Patch) -> None:
    """A follower answers a read as soon as the leader has told it the commit index.

    It has not applied the entries up to there.
    """

    def mutant(self: ReadHandler) -> None:
        waiting, self.confirmed_reads = self.confirmed_reads, []
        for pending in [token for state in waiting for token in state.tokens]:
            self._run_pending(pending)

    patch.setattr(ReadHandler, "serve_confirmed", mutant)


@mutation
def a_stale_read_of_any_age(patch: Patch) -> None:
    """A stale read ignores the limit on the age of the state that the caller has set."""

    def mutant(self: ReadHandler, pending: PendingRead) -> None:
        self._run_pending(pending)

    patch.setattr(ReadHandler, "_serve_stale_read", mutant)


@mutation
def fresh_as_of_the_arrival(patch: Patch) -> None:
    """A follower takes its state to be as new as the arrival of a heartbeat, not as its sending.

    A late heartbeat makes old state look fresh.
    """
    patch.setattr(Raft, "_on_heartbeat", core.fresh_as_of_the_arrival)


@mutation
def fresh_before_it_is_applied(patch: Patch) -> None:
    """A follower takes its state to be as new as the last commit index that it has heard of.

    It may not have applied the entries up to there.
    """
    heard = StalenessBound.record_commit
    patch.setattr(
        StalenessBound, "record_commit", lambda self, commit, moment, applied: heard(self, applied, moment, applied)
    )


# --- sessions ---------------------------------------------------------------------------------------------------------


@mutation
def the_time_of_the_log_goes_back(patch: Patch) -> None:
    """The time in the log follows the clock of each new leader, so it goes back when that clock is slow."""
    advance = SessionTable.advance_time

    def mutant(self: SessionTable, time: int) -> None:
        self.time = min(self.time, time)
        advance(self, time)

    patch.setattr(SessionTable, "advance_time", mutant)


@mutation
def sessions_never_expire(patch: Patch) -> None:
    """Nodes keep sessions for ever, whatever their time to live."""

    def mutant(self: SessionTable, time: int) -> None:
        self.time = max(self.time, time)

    patch.setattr(SessionTable, "advance_time", mutant)
    patch.setattr(SessionTable, "check", lambda self: None)


@mutation
def a_session_is_ended_by_its_leader_alone(patch: Patch) -> None:
    """When a client ends its session, the leader drops it without an entry in the log, so the other nodes keep it."""
    admit = Admission.admit

    def mutant(self: Admission, request: bytes, answer: ReplyCallback) -> list[bytes]:
        header = request_header(request)
        if header.number == CLOSE_SESSION:
            self._sessions.close(header.session)
            answer(reply(Status.OK))
            return []
        return admit(self, request, answer)

    patch.setattr(Admission, "admit", mutant)


@mutation
def a_session_expires_while_it_is_used(patch: Patch) -> None:
    """The time to live of a session counts from its opening, not from its last request."""
    record = SessionTable.cache_reply

    def mutant(self: SessionTable, header: RequestHeader, answer: bytes) -> None:
        used = self._sessions[header.session].last_used
        record(self, header, answer)
        self._sessions[header.session].last_used = used

    patch.setattr(SessionTable, "cache_reply", mutant)


@mutation
def snapshot_without_the_time(patch: Patch) -> None:
    """A snapshot lacks the time of the log.

    A node that starts from it expires sessions at another point than the others.
    """

    def dump(self: SessionTable, *parts: object) -> bytes:
        return msgspec.msgpack.encode(SessionTableSnapshot(0, list(self._sessions.items())))

    patch.setattr(SessionTable, "dump", dump)


# --- the rest ---------------------------------------------------------------------------------------------------------


@mutation
def the_leader_counts_itself_too_early(patch: Patch) -> None:
    """A leader counts its own copy of an entry towards the quorum before its disk has synced it."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_the_leader_too_early)


@mutation
def the_window_leaks(patch: Patch) -> None:
    """An acknowledgement frees only its own place in the window of messages under way, not those of earlier messages.

    Each lost answer narrows the window for good.
    """
    patch.setattr(Inflights, "release_acknowledged", core.free_only_its_own)


@mutation
def lost_entries_are_not_sent_again(patch: Patch) -> None:
    """A leader does not notice that entries to a follower were lost. It waits for their acknowledgement for ever."""
    patch.setattr(FollowerProgress, "on_heartbeat_response", core.never_notice_a_stall)


@mutation
def a_write_of_replaced_entries_counts(patch: Patch) -> None:
    """When a write of entries ends, a node takes its log to be durable up to there.

    But the entries may have been replaced during the write.
    """
    patch.setattr(RaftLog, "stable_to", core.believe_any_write)


@mutation
def a_snapshot_ends_before_the_commit(patch: Patch) -> None:
    """A snapshot is saved under the index of the last entry in the log. Its state contains only what was applied."""
    take = Compaction.begin_snapshot

    def mutant(self: Compaction) -> None:
        begin = self._snapshotter.begin

        def later(meta: SnapshotMeta, *rest: Any) -> None:
            index = self._raft.log.durable_index
            begin(SnapshotMeta(index, self._raft.log.term(index) or 0, meta.configuration), *rest)

        self._snapshotter.begin = later  # type: ignore[method-assign]
        try:
            take(self)
        finally:
            self._snapshotter.begin = begin  # type: ignore[method-assign]

    patch.setattr(Compaction, "begin_snapshot", mutant)


@mutation
def an_entry_is_applied_twice(patch: Patch) -> None:
    """When the leader changes, a node forgets that it has applied the last entry, and applies it again."""
    become = Raft.become_follower

    def mutant(self: Raft, term: int, leader: int) -> None:
        become(self, term, leader)
        self._last_index_sent_to_apply = max(
            self.store.snapshot().index, min(self._last_index_sent_to_apply, self.log.applied - 1)
        )

    patch.setattr(Raft, "become_follower", mutant)


# --- calls that are made later ----------------------------------------------------------------------------------------


@mutation
def a_later_call_comes_too_early(patch: Patch) -> None:
    """A leader logs every call that is still to come as soon as one of them is due."""

    def due(self: Timers, time: int) -> list[int]:
        return sorted(self.pending_calls)

    patch.setattr(Timers, "due_timer_ids", due)


@mutation
def a_snapshot_forgets_the_later_calls(patch: Patch) -> None:
    """A snapshot does not contain the calls that are still to come. A node that starts from it never makes them."""
    restore = ObjectMachine._restore

    def mutant(self: ObjectMachine, *saved: Any) -> None:
        restore(self, *saved)
        self.services.timers.replace(self.services.timers.last_timer_id, {})

    patch.setattr(ObjectMachine, "_restore", mutant)


@mutation
def a_deposed_leader_waits_for_calls_that_are_due(patch: Patch) -> None:
    """A node that leads no longer goes on looking for the next call that is due, at full speed."""
    turn = Replica.turn

    def mutant(self: Replica, now: float) -> None:
        before = self._scheduled_call_proposer.next_proposal_at
        turn(self, now)
        if not self.raft.is_leader:
            self._scheduled_call_proposer.next_proposal_at = before

    patch.setattr(Replica, "turn", mutant)
