"""The bugs that random runs seldom or never find, each with a test that always fails when the bug is planted."""

from collections.abc import Callable
from functools import partial
from typing import Any

from rayraft.machine.wire.requests import Consistency
from rayraft.raft.types import AppendEntries
from tests.lab.simulation import archive_mutations, mutations, test_archive
from tests.lab.simulation import feature_mutations as features
from tests.lab.simulation import sync_mutations as syncs
from tests.lab.simulation import test_scenarios as scenarios
from tests.lab.simulation import write_path_mutations as writes
from tests.lab.simulation.support import Plant
from tests.raft import test_follower_reads as follower_reads
from tests.raft import test_lease as lease
from tests.raft import test_log as log
from tests.raft import test_members as members
from tests.raft import test_paper as paper
from tests.raft import test_progress as progress
from tests.raft import test_transfer as transfer
from tests.ray.process import test_background_sync as background_sync
from tests.replica import test_fragmenting as fragmenting
from tests.replica import test_log_sync as log_sync
from tests.replica import test_log_time as logtime
from tests.replica import test_replica as replica

NamedTest = Callable[[], Any]

NAMED_TESTS: dict[Plant, NamedTest] = {
    mutations.old_snapshot_discarded_first: (
        scenarios.test_crash_before_a_snapshot_is_recorded_recovers_from_the_previous_one
    ),
    mutations.a_deposed_leader_is_obeyed: paper.test_stale_term_append_is_rejected_with_the_current_term,
    mutations.late_votes_count: paper.test_votes_of_an_earlier_term_do_not_count,
    mutations.commit_past_what_is_verified: paper.test_heartbeat_commit_index_is_capped_at_the_followers_match_index,
    mutations.answers_of_an_older_term_count: scenarios.test_append_response_from_an_older_term_does_not_commit,
    features.a_write_of_replaced_entries_counts: (
        paper.test_slow_disk_write_of_truncated_entries_does_not_mark_their_replacements_durable
    ),
    syncs.a_sync_of_replaced_entries_counts: partial(log_sync.test_sync_of_replaced_entries_counts_for_nothing, False),
    syncs.held_acknowledgments_survive_a_new_term: partial(
        log_sync.test_sync_of_replaced_entries_counts_for_nothing, True
    ),
    syncs.an_unsynced_position_is_announced: log_sync.test_disk_position_excludes_entries_that_are_being_synced,
    syncs.a_vote_does_not_wait_for_the_sync: log_sync.test_new_term_waits_for_the_running_sync_and_is_answered_at_once,
    syncs.the_sync_thread_wakes_nobody: background_sync.test_sync_thread_wakes_the_event_loop,
    syncs.the_event_loop_does_not_ask_to_be_woken: background_sync.test_sync_thread_wakes_the_event_loop,
    writes.flow_control_remembers_truncated_fragments: (
        fragmenting.test_reelected_leader_does_not_wait_for_its_truncated_fragments
    ),
    writes.a_forked_snapshot_shares_the_reassembly_buffer: (
        fragmenting.test_forked_snapshot_does_not_see_the_next_request
    ),
    archive_mutations.reattaching_resets_the_lag: (
        test_archive.test_attaching_the_same_archive_during_an_outage_keeps_its_lag
    ),
    features.a_new_witness_serves_reads: partial(
        replica.test_a_new_witness_serves_no_read_before_it_learns_its_role, Consistency.FOLLOWER
    ),
    features.a_late_answer_serves_a_newer_read: (
        follower_reads.test_duplicate_read_index_response_confirms_no_newer_read
    ),
    features.a_lease_without_the_drift_bound: partial(
        lease.test_lease_reads_are_never_stale_while_clock_drift_is_within_the_configured_bound, 1.05, 0.96
    ),
    features.a_read_at_once_without_a_lease: lease.test_lease_is_checked_against_the_arrival_time_of_the_read,
    features.a_promise_broken_for_a_report: lease.test_crash_report_triggers_no_election_before_the_lease_expires,
    features.no_promise_at_all: lease.test_crash_report_triggers_no_election_before_the_lease_expires,
    features.fresh_as_of_the_arrival: lease.test_late_or_duplicate_heartbeats_do_not_make_a_follower_appear_less_stale,
    features.a_promise_forgotten_at_a_restart: lease.test_restarted_node_withholds_its_vote_for_one_election_timeout,
    features.a_promise_only_against_new_terms: (
        lease.test_follower_withholds_its_vote_during_a_lease_even_in_a_newer_term
    ),
    features.the_time_of_the_log_goes_back: logtime.test_log_time_never_moves_backwards,
    features.fresh_before_it_is_applied: (
        lease.test_replica_counts_as_fresh_as_of_the_newest_commit_index_that_it_has_applied
    ),
}


# Bugs that random runs find, too, with the tests of the core that show each in a few lines.
CORE_TESTS: dict[Plant, NamedTest] = {
    mutations.two_votes_in_a_term: paper.test_node_votes_only_for_the_first_candidate_of_a_term,
    mutations.vote_not_written: paper.test_a_vote_survives_a_crash,
    mutations.vote_without_the_log_check: paper.test_node_missing_committed_entries_cannot_win_an_election,
    mutations.pre_vote_bumps_the_term: paper.test_a_cut_off_node_does_not_raise_its_term,
    mutations.commit_by_counting_older_terms: (
        paper.test_figure_8_entry_of_an_older_term_is_not_committed_by_counting_its_replicas
    ),
    features.the_leader_counts_itself_too_early: (
        paper.test_leader_counts_itself_toward_the_commit_quorum_only_after_its_own_disk_write
    ),
    mutations.late_short_append_truncates: paper.test_delayed_shorter_append_does_not_truncate_the_log,
    mutations.append_without_the_consistency_check: paper.test_append_with_a_mismatched_previous_entry_is_rejected,
    mutations.commit_index_goes_back: log.test_the_commit_index_never_passes_the_log_nor_goes_back,
    mutations.snapshot_rolls_back: paper.test_stale_snapshot_is_acknowledged_but_not_installed,
    mutations.match_index_regresses_on_a_late_reply: paper.test_late_append_response_does_not_regress_follower_progress,
    mutations.next_index_at_or_below_match: partial(
        progress.test_rejected_probe_lowers_next_index_but_keeps_it_above_match_index, 3, 6
    ),
    features.the_window_leaks: progress.test_ack_frees_all_earlier_inflight_messages,
    features.lost_entries_are_not_sent_again: partial(
        paper.test_a_lost_message_does_not_stop_replication, AppendEntries
    ),
    mutations.read_without_a_quorum: paper.test_a_cut_off_leader_answers_no_reads,
    mutations.a_new_leader_serves_at_once: paper.test_a_read_waits_for_the_noop_of_a_new_leader,
    mutations.late_heartbeat_answers_confirm_reads: paper.test_answers_to_older_heartbeats_do_not_confirm_a_read,
    features.change_before_the_noop: members.test_new_leader_must_commit_in_its_term_before_a_single_server_change,
    features.two_changes_pending: members.test_membership_change_is_rejected_while_another_is_uncommitted,
    features.a_truncated_configuration_stays_in_force: (members.test_truncated_configuration_entry_is_rolled_back),
    features.a_configuration_is_in_force_when_committed: members.test_configuration_takes_effect_when_it_is_appended,
    features.a_learner_counts: members.test_learner_never_counts_toward_a_quorum,
    features.a_removed_leader_counts_itself: members.test_removed_leader_does_not_count_itself_toward_the_quorum,
    features.a_removed_leader_leads_on: members.test_removed_leader_commits_the_change_and_transfers_leadership,
    features.a_joint_phase_commits_by_one_half: partial(
        members.test_joint_consensus_commit_needs_both_majorities, (4, 5)
    ),
    features.a_removed_node_disturbs: members.test_node_removed_while_partitioned_is_notified_when_it_returns,
    features.a_removed_node_is_listened_to: (
        members.test_vote_request_from_a_removed_node_gets_no_vote_and_raises_no_term
    ),
    features.a_witness_campaigns: members.test_a_witness_never_campaigns,
    features.a_learner_campaigns: members.test_a_learner_does_not_campaign,
    features.a_witness_gets_data: members.test_witness_acknowledges_entries_without_storing_their_payloads,
    features.a_lease_outlives_a_transfer: transfer.test_leader_serves_no_lease_read_after_sending_timeout_now,
    features.a_follower_read_without_the_leader: follower_reads.test_partitioned_leader_confirms_no_follower_read,
}
