"""The bugs that random runs seldom or never find, each with a test that always fails when the bug is planted."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from rayraft.raft.types import AppendEntries
from tests.raft import test_follower_reads as follower_reads
from tests.raft import test_lease as lease
from tests.raft import test_log as log
from tests.raft import test_members as members
from tests.raft import test_paper as paper
from tests.raft import test_progress as progress
from tests.raft import test_transfer as transfer
from tests.replica import test_logtime as logtime
from tests.simulation import test_scenarios as scenarios

Story = Callable[[], Any]
ROOT = Path(__file__).parents[2]

STORIES: dict[str, Story] = {
    "old_snapshot_discarded_first": scenarios.test_a_crash_before_a_snapshot_is_recorded_leaves_the_one_before_it,
    "a_deposed_leader_is_obeyed": paper.test_a_stale_leader_is_refused_and_told,
    "late_votes_count": paper.test_votes_of_an_earlier_term_do_not_count,
    "commit_past_what_is_verified": paper.test_a_heartbeat_claims_no_more_than_the_follower_is_known_to_hold,
    "answers_of_an_older_term_count": scenarios.test_an_answer_of_an_older_term_does_not_count,
    "a_write_of_replaced_entries_counts": (
        paper.test_a_write_of_entries_that_were_replaced_meanwhile_vouches_for_nothing
    ),
    "a_late_answer_serves_a_newer_read": follower_reads.test_repeated_and_late_answers_answer_nothing_else,
    "a_lease_without_the_drift_bound": partial(lease.test_clocks_within_the_bound_give_no_stale_read, 1.05, 0.96),
    "a_read_at_once_without_a_lease": lease.test_a_read_that_waits_for_no_turn_is_judged_by_the_time_at_which_it_came,
    "a_promise_broken_for_a_report": lease.test_a_promise_survives_the_report_that_the_leader_is_down,
    "no_promise_at_all": lease.test_a_promise_survives_the_report_that_the_leader_is_down,
    "fresh_as_of_the_arrival": lease.test_late_and_repeated_heartbeats_make_nobody_fresher_than_they_were,
    "a_promise_forgotten_at_a_restart": lease.test_a_promise_survives_a_restart,
    "a_promise_only_against_new_terms": lease.test_a_promise_holds_when_the_term_was_raised_by_somebody_else,
    "the_time_of_the_log_goes_back": logtime.test_a_time_that_goes_back_in_an_older_log_is_ignored,
    "fresh_before_it_is_applied": lease.test_a_follower_whose_machine_is_slow_is_as_fresh_as_what_it_applied,
}


# Bugs that random runs find, too, with the tests of the core that show each in a few lines.
TOLD: dict[str, Story] = {
    "two_votes_in_a_term": paper.test_one_vote_a_term_first_come_first_served,
    "vote_not_written": paper.test_a_vote_survives_a_crash,
    "vote_without_the_log_check": paper.test_a_node_without_the_committed_entries_can_not_win,
    "pre_vote_bumps_the_term": paper.test_a_cut_off_node_does_not_raise_its_term,
    "commit_by_counting_older_terms": paper.test_figure_8_an_entry_of_an_older_term_is_not_committed_by_counting,
    "the_leader_counts_itself_too_early": paper.test_a_leader_sends_before_its_own_write_and_counts_itself_after_it,
    "late_short_append_truncates": paper.test_a_late_short_append_erases_nothing,
    "append_without_the_consistency_check": paper.test_entries_that_do_not_follow_the_log_are_refused,
    "commit_index_goes_back": log.test_the_commit_index_never_passes_the_log_nor_goes_back,
    "snapshot_rolls_back": paper.test_a_stale_snapshot_is_ignored_and_answered,
    "match_index_regresses_on_a_late_reply": paper.test_a_late_answer_does_not_take_back_what_is_known,
    "next_index_at_or_below_match": partial(
        progress.test_a_refused_probe_goes_back_at_least_one_and_never_behind_the_match, 3, 6
    ),
    "the_window_leaks": progress.test_one_answer_frees_every_message_before_it,
    "lost_entries_are_not_sent_again": partial(paper.test_a_lost_message_does_not_stop_replication, AppendEntries),
    "read_without_a_quorum": paper.test_a_cut_off_leader_answers_no_reads,
    "a_new_leader_serves_at_once": paper.test_a_read_waits_for_the_noop_of_a_new_leader,
    "late_heartbeat_answers_confirm_reads": paper.test_answers_to_older_heartbeats_do_not_confirm_a_read,
    "change_before_the_noop": members.test_the_known_bug_of_single_server_changes,
    "two_changes_pending": members.test_one_change_at_a_time,
    "a_truncated_configuration_stays_in_force": (
        members.test_a_configuration_that_is_truncated_is_not_in_force_any_longer
    ),
    "a_configuration_is_in_force_when_committed": members.test_a_configuration_is_in_force_as_soon_as_it_is_in_the_log,
    "a_learner_counts": members.test_a_learner_never_counts,
    "a_removed_leader_counts_itself": members.test_a_leader_that_is_removed_does_not_count_itself,
    "a_removed_leader_leads_on": members.test_a_leader_that_is_removed_serves_the_change_and_hands_over,
    "a_joint_phase_commits_by_one_half": partial(members.test_a_joint_phase_needs_both_halves, (4, 5)),
    "a_removed_node_disturbs": members.test_a_node_that_was_removed_while_it_was_away_is_told,
    "a_removed_node_is_listened_to": members.test_a_removed_node_gets_no_vote_and_gives_no_news_of_its_term,
    "a_witness_campaigns": members.test_a_witness_never_campaigns,
    "a_learner_campaigns": members.test_a_learner_does_not_campaign,
    "a_witness_gets_data": members.test_a_witness_acknowledges_and_keeps_no_data,
    "a_lease_outlives_a_transfer": transfer.test_a_leader_that_has_ordered_an_election_reads_by_no_lease_any_more,
    "a_follower_read_without_the_leader": follower_reads.test_a_cut_off_leader_confirms_no_read_of_its_last_follower,
}


def name_of(story: Story) -> str:
    """Return the test's name in the form that pytest takes."""
    test = story.func if isinstance(story, partial) else story
    return f"{Path(inspect.getfile(test)).relative_to(ROOT)}::{test.__name__}"
