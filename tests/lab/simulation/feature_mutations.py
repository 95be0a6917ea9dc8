"""Planted bugs in members, witnesses, transfers, leases, reads and sessions."""

from typing import Any

from rayraft.lab.simulation import simulate
from rayraft.machine.sessions import SessionTable
from rayraft.machine.wire.requests import RequestHeader
from rayraft.raft import leader as leader_module
from rayraft.raft.elections import Elections
from rayraft.raft.leader import LeaderRole
from rayraft.raft.lease import StalenessBound
from rayraft.raft.log import Configurations, RaftLog
from rayraft.raft.progress import FollowerProgress, Inflights
from rayraft.raft.raft import Raft
from rayraft.raft.reads import ForwardedReads, ReadState
from rayraft.raft.ready import RaftConfig
from rayraft.replica.queries.read_path import PendingRead, ReadHandler
from tests.lab.simulation.support import Patch, detected
from tests.raft import test_mutations as core

# --- members ----------------------------------------------------------------------------------------------------------


@detected(simulate, "configurations")
def two_changes_pending(patch: Patch) -> None:
    """A leader begins a change of members while the previous one is not committed, or before its no-op is."""
    patch.setattr(LeaderRole, "propose_configuration", core.change_at_once)


def change_before_the_noop(patch: Patch) -> None:
    """A leader changes the members before it has committed an entry of its own term.

    This is the bug that was found in single-server changes in 2015.
    """
    patch.setattr(LeaderRole, "propose_configuration", core.change_before_the_noop)


def a_learner_counts(patch: Patch) -> None:
    """A leader counts acknowledgements from learners towards the quorum."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_learners)


def a_new_witness_serves_reads(patch: Patch) -> None:
    """A witness answers from its empty state until it learns its role."""
    patch.setattr(Raft, "stores_data", property(lambda self: not self.is_witness))


def a_removed_leader_counts_itself(patch: Patch) -> None:
    """A leader that is being removed still counts its own copy of an entry towards the quorum."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_the_removed_leader)


def a_joint_phase_commits_by_one_half(patch: Patch) -> None:
    """In a joint phase a majority of the old voters is enough to commit. The new voters are not asked."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_one_half)


def a_truncated_configuration_stays_in_force(patch: Patch) -> None:
    """A node goes on using a configuration whose entry was truncated from its log."""
    patch.setattr(Configurations, "truncate", core.keep_what_was_truncated)


def a_configuration_is_in_force_when_committed(patch: Patch) -> None:
    """A node uses a new configuration only when it is committed, not as soon as it is in the log."""
    patch.setattr(Raft, "configuration", property(lambda self: self.log.configurations.in_effect_at(self.log.commit)))


def a_removed_node_disturbs(patch: Patch) -> None:
    """The others do not recognise a removed node.

    They do not tell it that it was removed, and its requests for votes interrupt the leader.
    """
    patch.setattr(Configurations, "has_removed", core.tell_nobody_of_removals)


def a_removed_node_is_listened_to(patch: Patch) -> None:
    """Nodes react to the newer term and the requests for votes of a node that was removed."""
    patch.setattr(Raft, "_is_from_removed_node", lambda self, message: False)


def a_removed_leader_leads_on(patch: Patch) -> None:
    """A leader neither hands over nor steps down when its own removal is committed."""
    patch.setattr(LeaderRole, "_step_down_after_removal", core.lead_on_although_removed)


def a_learner_campaigns(patch: Patch) -> None:
    """Any node that hears no leader stands for election, even if it is not a voter."""
    patch.setattr(Elections, "_may_campaign", core.campaign_as_anyone)


# --- witnesses --------------------------------------------------------------------------------------------------------


def a_witness_campaigns(patch: Patch) -> None:
    """A witness, which has no data, stands for election and may become leader."""
    patch.setattr(Elections, "_may_campaign", core.campaign_as_a_witness)


@detected(simulate, "witness", first_seed=1)
def a_witness_gets_data(patch: Patch) -> None:
    """A leader sends entries to witnesses with their data, which a witness should not store."""
    patch.setattr(leader_module, "entry_for_witness", lambda entry: entry)


# --- transfers and leases ---------------------------------------------------------------------------------------------


def a_lease_outlives_a_transfer(patch: Patch) -> None:
    """A leader still trusts its lease after it has ordered another node to hold an election.

    The voters no longer keep the promises behind the lease.
    """
    patch.setattr(LeaderRole, "_send_timeout_now_if_ready", core.keep_the_lease)


def a_promise_broken_for_a_report(patch: Patch) -> None:
    """A voter has promised the leader to elect nobody for some time.

    It breaks that promise when it hears that the leader's process is gone, which may be wrong.
    """
    patch.setattr(Raft, "report_down", core.break_the_promise_for_a_report)


def a_promise_forgotten_at_a_restart(patch: Patch) -> None:
    """A node votes as soon as it has restarted, although it may have promised the leader to elect nobody yet."""
    patch.setattr(Raft, "__init__", core.forget_the_promise)


def a_promise_only_against_new_terms(patch: Patch) -> None:
    """A voter forgets its promise to the leader if the candidate's term is the one that the voter is already in."""
    patch.setattr(Elections, "on_request_vote", core.promise_only_against_new_terms)


def a_lease_without_the_drift_bound(patch: Patch) -> None:
    """A lease lasts exactly as long as the voters' promises, with no margin for clocks that run at different speeds."""
    patch.setattr(RaftConfig, "lease_duration", core.lease_without_the_drift_bound)


def no_promise_at_all(patch: Patch) -> None:
    """Leaders read by their lease, but voters elect a new leader before the lease has ended."""
    patch.setattr(Elections, "has_promised_not_to_vote", lambda self: False)


# --- reads ------------------------------------------------------------------------------------------------------------


@detected(simulate, "lease", first_seed=1)
def a_lease_that_never_ends(patch: Patch) -> None:
    """A leader answers lease reads for as long as it believes that it leads, even if its lease has ended."""
    patch.setattr(
        LeaderRole,
        "holds_lease",
        lambda self, now: self._raft.config.max_clock_drift is not None and self.noop_committed,
    )


def a_read_at_once_without_a_lease(patch: Patch) -> None:
    """A leader that answers a read at once, between two turns of its loop, does not check its lease."""

    def mutant(self: Raft, now: float) -> bool:
        trusting = self.config.max_clock_drift is not None
        return trusting and self.leading is not None and self.log.applied >= self.log.commit

    patch.setattr(Raft, "can_serve_lease_read", mutant)


@detected(simulate, "linearizable reads")
def a_follower_read_without_the_leader(patch: Patch) -> None:
    """A follower answers a linearizable read from its own state, without asking the leader for the commit index."""

    def mutant(self: Raft, token: Any) -> None:
        self._confirmed_reads.append(ReadState(self.log.applied, [token]))

    patch.setattr(Raft, "follower_read", mutant)


def a_late_answer_serves_a_newer_read(patch: Patch) -> None:
    """A follower uses the leader's answer to an earlier question for reads that arrived later.

    They may miss newer commands.
    """
    patch.setattr(ForwardedReads, "on_response", core.take_any_answer)


@detected(simulate, "stale reads", first_seed=3)
def a_stale_read_of_any_age(patch: Patch) -> None:
    """A stale read ignores the limit on the age of the state that the caller has set."""

    def mutant(self: ReadHandler, pending: PendingRead) -> None:
        self._run_pending(pending)

    patch.setattr(ReadHandler, "_serve_stale_read", mutant)


def fresh_as_of_the_arrival(patch: Patch) -> None:
    """A follower takes its state to be as new as the arrival of a heartbeat, not as its sending.

    A late heartbeat makes old state look fresh.
    """
    patch.setattr(Raft, "_on_heartbeat", core.fresh_as_of_the_arrival)


def fresh_before_it_is_applied(patch: Patch) -> None:
    """A follower takes its state to be as new as the last commit index that it has heard of.

    It may not have applied the entries up to there.
    """
    heard = StalenessBound.record_commit
    patch.setattr(
        StalenessBound, "record_commit", lambda self, commit, moment, applied: heard(self, applied, moment, applied)
    )


# --- sessions ---------------------------------------------------------------------------------------------------------


def the_time_of_the_log_goes_back(patch: Patch) -> None:
    """The time in the log follows the clock of each new leader, so it goes back when that clock is slow."""
    advance = SessionTable.advance_time

    def mutant(self: SessionTable, time: int) -> None:
        self.time = min(self.time, time)
        advance(self, time)

    patch.setattr(SessionTable, "advance_time", mutant)


def a_session_expires_while_it_is_used(patch: Patch) -> None:
    """The time to live of a session counts from its opening, not from its last request."""
    record = SessionTable.cache_reply

    def mutant(self: SessionTable, header: RequestHeader, answer: bytes) -> None:
        used = self._sessions[header.session].last_used
        record(self, header, answer)
        self._sessions[header.session].last_used = used

    patch.setattr(SessionTable, "cache_reply", mutant)


# --- the rest ---------------------------------------------------------------------------------------------------------


def the_leader_counts_itself_too_early(patch: Patch) -> None:
    """A leader counts its own copy of an entry towards the quorum before its disk has synced it."""
    patch.setattr(LeaderRole, "maybe_commit", core.count_the_leader_too_early)


def the_window_leaks(patch: Patch) -> None:
    """An acknowledgement frees only its own place in the window of messages under way, not those of earlier messages.

    Each lost answer narrows the window for good.
    """
    patch.setattr(Inflights, "release_acknowledged", core.free_only_its_own)


def lost_entries_are_not_sent_again(patch: Patch) -> None:
    """A leader does not notice that entries to a follower were lost. It waits for their acknowledgement for ever."""
    patch.setattr(FollowerProgress, "on_heartbeat_response", core.never_notice_a_stall)


def a_write_of_replaced_entries_counts(patch: Patch) -> None:
    """When a write of entries ends, a node takes its log to be durable up to there.

    But the entries may have been replaced during the write.
    """
    patch.setattr(RaftLog, "stable_to", core.believe_any_write)


@detected(simulate, "state machine safety")
def an_entry_is_applied_twice(patch: Patch) -> None:
    """When the leader changes, a node forgets that it has applied the last entry, and applies it again."""
    become = Raft.become_follower

    def mutant(self: Raft, term: int, leader: int) -> None:
        become(self, term, leader)
        self._last_index_sent_to_apply = max(
            self.store.snapshot().index, min(self._last_index_sent_to_apply, self.log.applied - 1)
        )

    patch.setattr(Raft, "become_follower", mutant)
