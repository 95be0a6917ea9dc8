"""Known Raft bugs, planted in the real code. A check that has never failed proves nothing.

Each bug names a test of another file, which passes on the code as it is and must fail with the bug.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

import pytest

from rayraft.raft import raft as raft_module
from rayraft.raft.elections import Elections
from rayraft.raft.failover import Failover
from rayraft.raft.leader import LeaderRole
from rayraft.raft.lease import NEVER
from rayraft.raft.log import Configurations, RaftLog
from rayraft.raft.membership import encode_configuration
from rayraft.raft.progress import FollowerProgress, Inflights, ProgressState
from rayraft.raft.quorum import VoteResult, committed_index, vote_result
from rayraft.raft.raft import Raft
from rayraft.raft.reads import ForwardedReads, ReadState
from rayraft.raft.ready import Ready, Role
from rayraft.raft.standbys import Standbys
from rayraft.raft.types import (
    NO_NODE,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    NodeId,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from tests.raft import (
    test_failover,
    test_follower_reads,
    test_idle,
    test_lease,
    test_members,
    test_paper,
    test_progress,
    test_standby,
    test_transfer,
)

pytestmark = [pytest.mark.long, pytest.mark.release]

CAUGHT = (AssertionError, pytest.fail.Exception)


@dataclass
class Bug:
    name: str
    wrong: str  # what goes wrong
    target: type | ModuleType
    method: str
    mutant: Any
    test: Callable[[], Any]


hand_over_if_ready = LeaderRole._send_timeout_now_if_ready
start_node = Raft.__init__
lease_without_the_drift_bound = property(
    lambda self: self.election_timeout if self.max_clock_drift is not None else 0.0
)

# --- elections --------------------------------------------------------------------------------------------------------

on_request_vote = Elections.on_request_vote
on_vote_response = Elections.on_vote_response
become_follower = Raft.become_follower
become_leader = Raft.become_leader
start_leader = LeaderRole.__init__
ready = Raft.ready


def reset_the_timer_always(self: Elections, message: RequestVote) -> None:
    on_request_vote(self, message)
    self.reset_timer()


def count_every_response(self: Elections, message: VoteResponse) -> None:
    self._votes[message.src * 1000 + len(self._votes)] = message.granted
    if sum(self._votes.values()) * 2 > len(self._raft.configuration.voters):
        self._win_election()


def send_before_the_write(self: Raft) -> Ready | None:
    made = ready(self)
    if made is not None:
        made.messages, made.messages_after = made.messages + made.messages_after, []
    return made


def keep_answers_of_the_old_term(self: Raft, term: int, leader: NodeId) -> None:
    kept = list(self._messages_after_persist)
    become_follower(self, term, leader)
    self._messages_after_persist = kept


def forget_to_step_down(self: LeaderRole) -> bool:
    return True


def leave_stale_leaders_in_the_dark(self: Raft, message: object) -> None: ...


# --- replication ------------------------------------------------------------------------------------------------------


def commit_all_i_have(self: Raft, leader_commit: int, verified: int) -> None:
    self.log.commit_to(min(leader_commit, self.log.last_index()))


def append_no_noop(self: LeaderRole, entries: list[Entry]) -> None:
    self._raft.log.append([entry for entry in entries if entry.kind is not EntryKind.NOOP])


def back_off_one_by_one(self: LeaderRole, message: object) -> int:
    return 1 << 60


# --- what a leader knows ----------------------------------------------------------------------------------------------


def add_without_end(self: Inflights, last_index: int, size: int) -> None:
    self._messages.append((last_index, size))
    self._bytes += size


def notice_a_stall_in_every_answer(self: FollowerProgress, now: float, timeout: float) -> None:
    self.probe_sent = False
    if self.state is ProgressState.REPLICATE and self.next > self.match + 1:
        self.become_probe()


free_to, add_to_window = Inflights.release_acknowledged, Inflights.add
send_append = LeaderRole._send_append
broadcast_heartbeat = LeaderRole._broadcast_heartbeat


def wait_for_everyone(self: LeaderRole) -> None:
    """An entry is committed only when every voter has it."""
    log = self._raft.log
    commit_at(self, min(log.durable_index, *(progress.match for progress in self.progress.values())))


def stop_behind_the_slowest(self: LeaderRole, progress: FollowerProgress) -> bool:
    """A follower whose window is full holds up the others, too."""
    full = any(other.inflights.full for other in self.progress.values())
    return not full and send_append(self, progress)


def count_messages_only(self: Inflights, last_index: int, size: int) -> None:
    add_to_window(self, last_index, 0)


def ask_again_without_an_answer(self: LeaderRole) -> None:
    """Each heartbeat clears the windows of all followers."""
    for progress in self.progress.values():
        progress.inflights.clear()
    broadcast_heartbeat(self)


# --- reads ------------------------------------------------------------------------------------------------------------


# --- members ----------------------------------------------------------------------------------------------------------

propose_configuration = LeaderRole.propose_configuration


def change_before_the_noop(self: LeaderRole, configuration: Configuration, *, careful: bool) -> int:
    noop_index, self.noop_index = self.noop_index, 0
    try:
        return propose_configuration(self, configuration, careful=careful)
    finally:
        self.noop_index = noop_index


def commit_at(self: LeaderRole, index: int) -> None:
    log = self._raft.log
    if index > log.commit and log.term(index) == self._raft.term:
        log.commit_to(index)
        self.uncommitted_window.release_acknowledged(index)
        if log.configurations.newest_index <= index:
            self._on_configuration_committed()


def elect_by_one_half(self: Elections) -> None:
    configuration = self._raft.configuration
    half = Configuration(voters=configuration.outgoing or configuration.voters)
    if vote_result(half, self._votes) is VoteResult.WON:
        self._become_candidate() if self._raft.role is Role.PRE_CANDIDATE else self._win_election()


def remember_only_the_newest_removal(self: Configurations, node: NodeId, upto: int) -> bool:
    newest = self.newest
    return node <= newest.highest_id and self.newest_index <= upto and not newest.has_member(node)


def count_the_stagger_from_the_last_turn(self: Raft, node: NodeId, now: float) -> None:
    report_down(self, node, self.now)


def offer_nothing(self: Raft, node: NodeId, now: float) -> None:
    report_down(self, node, now)
    self._messages_after_persist = [m for m in self._messages_after_persist if not isinstance(m, VoteResponse)]


def offer_whatever_was_promised(self: Raft, node: NodeId, now: float) -> None:
    if node == self.leader:
        first = min(self.configuration.all_voters() - {node})
        self.elections.send_vote_response(first, self.term + 1, granted=True, pre_vote=True)
    report_down(self, node, now)


def take_any_offer(self: Elections, offer: VoteResponse) -> bool:
    return offer.term == self._raft.term + 1


def take_offers_of_any_term(self: Elections, offer: VoteResponse) -> bool:
    return (offer.last_term, offer.last_index) <= (self._raft.log.last_term(), self._raft.log.last_index())


def remember_offers(self: Elections) -> None:
    offers = self._failover.unsolicited_pre_votes
    on_leader_heard(self)
    self._failover.unsolicited_pre_votes = offers


def count_no_offer_that_comes_late(self: Elections, message: VoteResponse) -> None:
    if not (message.pre_vote and message.granted and self._raft.role is Role.PRE_CANDIDATE):
        on_vote_response(self, message)


def know_no_tails(self: Failover, message: RequestVote | VoteResponse) -> None:
    pass


def never_back_off(self: Failover) -> int:
    return 1


def count_only_pre_votes(self: Failover) -> int:
    return 1 << (self.pre_vote_rounds - 1) if self.pre_vote_rounds else 1


def start_where_the_log_ends(self: LeaderRole, raft: Raft, tails: Mapping[NodeId, tuple[int, int]]) -> None:
    start_leader(self, raft, {})


def believe_every_tail(self: LeaderRole, raft: Raft, tails: Mapping[NodeId, tuple[int, int]]) -> None:
    start_leader(self, raft, {})
    for node, (index, _) in tails.items():
        self.progress[node].next = index + 1


# --- handing over, leases, freshness ----------------------------------------------------------------------------------

on_leader_heard = Elections.on_leader_contact
report_down = Raft.report_down
find_standbys = Standbys.choose_standbys
on_heartbeat = Raft._on_heartbeat


def hand_over_at_once(self: LeaderRole) -> None:
    if self.transfer is not None:
        self.lease_revoked = True
        self._raft.send(TimeoutNow(self._raft.term, self._raft.id, self.transfer.target))


def lead_on_after_a_failed_transfer(self: LeaderRole) -> None:
    self.transfer = None


def read_before_it_is_applied(self: Raft, now: float) -> bool:
    return self.leading is not None and self.leading.holds_lease(now)


def promise_from_the_last_look_at_the_clock(self: Elections) -> None:
    on_leader_heard(self)
    self.no_vote_promise_renewed = False


def fresh_without_the_drift(self: Raft, message: Heartbeat) -> None:
    on_heartbeat(self, message)
    self._freshness.record_commit(
        message.newest, self.timestamp_to_local_time(message.echo) - message.age, self.log.applied
    )


def keep_reads_of_the_old_leader(self: Raft, leader: NodeId) -> None:
    self.leader = leader


def standbys_without_the_old_half(self: Standbys, followers: Collection[FollowerProgress]) -> frozenset[NodeId]:
    raft, those = self._raft, find_standbys(self, followers)
    if not raft.configuration.is_joint or not those:
        return those
    needed = {raft.id: True}
    for node in raft.configuration.voters:
        needed[node] = True
        if vote_result(Configuration(raft.configuration.voters), needed) is VoteResult.WON:
            break
    return frozenset(progress.node for progress in followers) - needed.keys()


def ask_the_first_only(self: LeaderRole, standbys: frozenset[NodeId]) -> None:
    for progress in self.progress.values():
        if progress.node not in standbys:
            self._send_heartbeat(progress, self._lease_age())


def append_configuration_alone(self: LeaderRole, configuration: Configuration) -> int:
    index = self._raft.log.last_index() + 1
    self.append([Entry(index, self._raft.term, EntryKind.CONFIGURATION, encode_configuration(configuration))])
    self._sync_progress_with_configuration()
    return index


def lost(kind: type) -> Callable[[], None]:
    return partial(test_paper.test_a_lost_message_does_not_stop_replication, kind)


p, m, t, lease, reads, standby = (
    test_paper,
    test_members,
    test_transfer,
    test_lease,
    test_follower_reads,
    test_standby,
)


def write_no_vote(self: Raft) -> Ready | None:
    made = ready(self)
    if made is not None and made.hard_state is not None:
        made.hard_state = type(made.hard_state)(self.term, NO_NODE, self.log.commit)
    return made


def commit_by(self: LeaderRole, *, any_term: bool = False, before_the_write: bool = False) -> None:
    log = self._raft.log
    match = {node: progress.match for node, progress in self.progress.items()}
    match[self._raft.id] = log.last_index() if before_the_write else log.durable_index
    index = committed_index(self._raft.configuration, match)
    if index > log.commit and (any_term or log.term(index) == self._raft.term):
        log.commit_to(index)
        self.uncommitted_window.release_acknowledged(index)


def commit_older_terms(self: LeaderRole) -> None:
    commit_by(self, any_term=True)


def count_the_leader_too_early(self: LeaderRole) -> None:
    commit_by(self, before_the_write=True)


def believe_any_write(self: RaftLog, index: int, term: int) -> None:
    self.durable_index = max(self.durable_index, min(index, self.last_index()))


def free_only_its_own(self: Inflights, index: int) -> None:
    if self._messages and self._messages[0][0] == index:
        free_to(self, index)


def never_notice_a_stall(self: FollowerProgress, now: float, timeout: float) -> None:
    self.probe_sent = False


def answer_without_asking(self: LeaderRole) -> None:
    for state in self.read_rounds.confirm(self.read_rounds.pending_round_id):
        self._release_reads(state)


def answer_before_the_noop(self: Raft, tails: Mapping[NodeId, tuple[int, int]]) -> None:
    become_leader(self, tails)
    assert self.leading is not None
    self.leading.noop_index = 0


def change_at_once(self: LeaderRole, configuration: Configuration, *, careful: bool) -> int:
    """The leader ignores whether its no-op and the previous change are committed."""
    index = self._raft.log.last_index() + 1
    self.append([Entry(index, self._raft.term, EntryKind.CONFIGURATION, encode_configuration(configuration))])
    self._sync_progress_with_configuration()
    return index


def keep_what_was_truncated(self: Configurations, first: int) -> None:
    kept = [index for index in self.entry_indexes if index < first]
    self.entry_indexes[:] = [*kept, *(first - 1 for _ in self.entry_indexes[len(kept) :])][: len(self.entry_indexes)]


def count_learners(self: LeaderRole) -> None:
    log, configuration = self._raft.log, self._raft.configuration
    match = {node: progress.match for node, progress in self.progress.items()} | {self._raft.id: log.durable_index}
    everybody = Configuration(voters=tuple(configuration.members()))
    commit_at(self, committed_index(everybody, match))


def count_the_removed_leader(self: LeaderRole) -> None:
    log, configuration = self._raft.log, self._raft.configuration
    match = {node: progress.match for node, progress in self.progress.items()} | {self._raft.id: log.durable_index}
    with_itself = Configuration(voters=tuple(sorted({*configuration.voters, self._raft.id})))
    quorum = sorted(match.get(node, 0) for node in configuration.voters if node != self._raft.id)
    index = committed_index(with_itself, match) if self._raft.id in configuration.voters else quorum[-1]
    commit_at(self, index)


def count_one_half(self: LeaderRole) -> None:
    log, configuration = self._raft.log, self._raft.configuration
    match = {node: progress.match for node, progress in self.progress.items()} | {self._raft.id: log.durable_index}
    commit_at(self, committed_index(Configuration(voters=configuration.outgoing or configuration.voters), match))


def lead_on_although_removed(self: LeaderRole) -> None:
    self.transfer = None


def tell_nobody_of_removals(self: Configurations, node: NodeId, upto: int) -> bool:
    return False


def campaign_as_a_witness(self: Elections) -> bool:
    return self._raft.id in self._raft.configuration.all_voters() and not self._raft.removed


def campaign_as_anyone(self: Elections) -> bool:
    return not self._raft.removed


def keep_the_lease(self: LeaderRole) -> None:
    hand_over_if_ready(self)
    self.lease_revoked = False


def forget_the_promise(self: Raft, *args: Any) -> None:
    start_node(self, *args)
    self.elections._no_vote_until = NEVER


def break_the_promise_for_a_report(self: Raft, node: NodeId, now: float) -> None:
    self.elections._no_vote_until, self.elections.no_vote_promise_renewed = NEVER, False
    report_down(self, node, now)


def promise_only_against_new_terms(self: Elections, message: RequestVote) -> None:
    if message.term == self._raft.term and not message.pre_vote:
        self._no_vote_until, self.no_vote_promise_renewed = NEVER, False
    on_request_vote(self, message)


def fresh_as_of_the_arrival(self: Raft, message: Heartbeat) -> None:
    on_heartbeat(self, message)
    if message.age < float("inf"):
        self._freshness.record_commit(message.newest, self.now - message.age, self.log.applied)


def take_any_answer(self: ForwardedReads, id: int, index: int) -> ReadState | None:
    tokens, self.resend_at = [token for reads in self.in_flight for token in reads], float("inf")
    self.in_flight.clear()
    return ReadState(index, tokens) if tokens else None


BUGS = [
    Bug(
        "reads wait for a quorum that is no longer needed",
        "After a change of members, a leader does not check whether the new quorum has confirmed the waiting reads.",
        LeaderRole,
        "_append_configuration",
        append_configuration_alone,
        m.test_pending_reads_complete_when_a_removal_shrinks_the_quorum,
    ),
    Bug(
        "election timer reset by a denied vote",
        "A node restarts its election timer even when it refuses its vote, so hopeless candidates delay the others.",
        Elections,
        "on_request_vote",
        reset_the_timer_always,
        p.test_rejecting_a_vote_does_not_reset_the_election_timer,
    ),
    Bug(
        "a repeated vote counts twice",
        "A candidate counts a vote again when the same message arrives twice.",
        Elections,
        "on_vote_response",
        count_every_response,
        p.test_duplicate_votes_from_one_node_are_counted_once,
    ),
    Bug(
        "a vote before its write",
        "A node sends its vote before the vote is on its disk.",
        Raft,
        "ready",
        send_before_the_write,
        p.test_vote_is_sent_only_after_it_is_persisted,
    ),
    Bug(
        "acknowledged before the write",
        "A follower acknowledges entries before they are on its disk.",
        Raft,
        "ready",
        send_before_the_write,
        p.test_follower_acknowledges_entries_only_after_persisting_them,
    ),
    Bug(
        "acknowledged and replaced in one turn",
        "A follower acknowledges entries that it has replaced in the same turn, and never written.",
        Raft,
        "become_follower",
        keep_answers_of_the_old_term,
        p.test_follower_does_not_ack_entries_replaced_before_they_were_written,
    ),
    Bug(
        "no check-quorum",
        "A leader that no longer reaches a quorum does not step down.",
        LeaderRole,
        "_quorum_active",
        forget_to_step_down,
        p.test_a_leader_without_a_quorum_steps_down_within_two_election_timeouts,
    ),
    Bug(
        "a stale leader is not told",
        "A node ignores messages of an older term, so their sender never learns of the newer one.",
        Raft,
        "_on_stale_term",
        leave_stale_leaders_in_the_dark,
        p.test_node_with_a_higher_term_rejoins_after_a_partition,
    ),
    Bug(
        "a follower commits past what it verified",
        "After an AppendEntries, a follower also commits later entries of its log, which the message did not verify.",
        Raft,
        "_adopt_leader_commit",
        commit_all_i_have,
        p.test_follower_commits_only_entries_known_to_match_the_leaders_log,
    ),
    Bug(
        "no no-op",
        "A new leader appends no no-op, so it cannot commit earlier entries until a client sends a command.",
        LeaderRole,
        "append",
        append_no_noop,
        p.test_new_leader_noop_commits_the_entries_of_earlier_terms,
    ),
    Bug(
        "back-off entry by entry",
        "After a refusal, a leader goes back one entry at a time, not a whole term.",
        LeaderRole,
        "_next_after_conflict",
        back_off_one_by_one,
        p.test_log_backtracking_takes_one_round_per_conflicting_term,
    ),
    Bug(
        "the slowest follower decides when to commit",
        "A leader commits an entry only when every voter has it, not as soon as a quorum has.",
        LeaderRole,
        "maybe_commit",
        wait_for_everyone,
        partial(test_progress.test_a_slow_follower_never_slows_the_quorum, test_progress.standing_still),
    ),
    Bug(
        "a full window stops the others",
        "While the window of one follower is full, a leader sends no entries to the others either.",
        LeaderRole,
        "_send_append",
        stop_behind_the_slowest,
        partial(test_progress.test_a_slow_follower_never_slows_the_quorum, test_progress.mute),
    ),
    Bug(
        "a window without an end",
        "The number of messages under way to a follower has no limit, even if it never answers.",
        Inflights,
        "add",
        add_without_end,
        test_progress.test_unresponsive_follower_gets_only_one_window_of_entries,
    ),
    Bug(
        "a window that counts no bytes",
        "The window limits the number of messages under way, but not their size.",
        Inflights,
        "add",
        count_messages_only,
        test_progress.test_unresponsive_follower_gets_only_one_window_of_entries,
    ),
    Bug(
        "a window that opens by itself",
        "Each heartbeat empties the window, as if the follower had acknowledged everything.",
        LeaderRole,
        "_broadcast_heartbeat",
        ask_again_without_an_answer,
        test_progress.test_unresponsive_follower_gets_only_one_window_of_entries,
    ),
    Bug(
        "every heartbeat answer sends all again",
        "Each answer to a heartbeat makes a leader send entries again that are still on their way.",
        FollowerProgress,
        "on_heartbeat_response",
        notice_a_stall_in_every_answer,
        p.test_heartbeat_response_does_not_trigger_a_resend_of_inflight_entries,
    ),
    Bug(
        "a removed leader goes on after a failed transfer",
        "A leader is removed while it hands over. When the transfer fails, it leads on.",
        LeaderRole,
        "_abort_transfer",
        lead_on_after_a_failed_transfer,
        m.test_removed_leader_steps_down_when_its_leadership_transfer_fails,
    ),
    Bug(
        "a joint phase elects by one half",
        "In a joint phase a majority of the old voters is enough to elect a leader.",
        Elections,
        "_count_votes",
        elect_by_one_half,
        partial(m.test_joint_consensus_election_needs_both_majorities, (4, 5)),
    ),
    Bug(
        "a removal is forgotten while the next change is under way",
        "The others do not recognise a removed node while the next change of members is not committed.",
        Configurations,
        "has_removed",
        remember_only_the_newest_removal,
        m.test_removed_node_cannot_raise_the_term_while_a_later_membership_change_is_pending,
    ),
    Bug(
        "an id comes back",
        "A new node may get the id of a node that was removed.",
        raft_module,
        "check_ids_not_reused",
        lambda *_: None,
        m.test_reusing_a_node_id_is_rejected,
    ),
    Bug(
        "a transfer does not wait for the target",
        "A leader tells its successor to hold an election before the successor has all entries.",
        LeaderRole,
        "_send_timeout_now_if_ready",
        hand_over_at_once,
        t.test_transfer_target_catches_up_before_timeout_now_is_sent,
    ),
    Bug(
        "a read by lease before all is applied",
        "A leader answers a read by its lease before it has applied all committed entries.",
        Raft,
        "can_serve_lease_read",
        read_before_it_is_applied,
        lease.test_lease_read_waits_until_committed_entries_are_applied,
    ),
    Bug(
        "a survivor that can not win asks on and on",
        "After a crash, a node that cannot win goes on asking for votes at full speed, and delays the others.",
        Failover,
        "campaign_backoff_slots",
        never_back_off,
        test_failover.test_isolated_node_backs_off_its_vote_requests_after_a_leader_crash,
    ),
    Bug(
        "a voter gives its candidate no time",
        "After a crash, a node that has voted starts an election of its own before its candidate can win.",
        Failover,
        "campaign_backoff_slots",
        count_only_pre_votes,
        test_failover.test_voter_delays_its_own_campaign_after_granting_a_vote,
    ),
    Bug(
        "the winner probes beyond the log of its rival",
        "A new leader first sends entries after the end of its own log, although a voter's log is known to be shorter.",
        LeaderRole,
        "__init__",
        start_where_the_log_ends,
        p.test_up_to_date_follower_wins_failover_when_the_first_candidate_lags,
    ),
    Bug(
        "what a rival said of its log is believed for ever",
        "A new leader sends entries from where a voter's log ended, even if its own log differs from it there.",
        LeaderRole,
        "__init__",
        believe_every_tail,
        test_failover.test_new_leader_ignores_a_followers_reported_last_index_that_is_not_in_its_own_log,
    ),
    Bug(
        "the stagger of a stale clock",
        "After a crash, nodes count their delay before they campaign from their last turn, so all campaign at once.",
        Raft,
        "report_down",
        count_the_stagger_from_the_last_turn,
        test_failover.test_staggered_election_delays_are_measured_from_the_report_of_the_leader_crash,
    ),
    Bug(
        "nobody offers a pre-vote",
        "After a crash, the others do not offer their pre-vote to the first candidate, which must ask for it.",
        Raft,
        "report_down",
        offer_nothing,
        test_failover.test_candidate_skips_the_pre_vote_round_if_peers_already_sent_unsolicited_pre_votes,
    ),
    Bug(
        "an offer against a promise",
        "A node offers its pre-vote although it has promised the leader to elect nobody yet.",
        Raft,
        "report_down",
        offer_whatever_was_promised,
        test_failover.test_follower_sends_no_unsolicited_pre_vote_during_a_leader_lease,
    ),
    Bug(
        "an offer of a node with more counts",
        "A candidate accepts the pre-vote that a node with a longer log offers. That node will refuse the real vote.",
        Elections,
        "_is_valid_pre_vote",
        take_any_offer,
        test_failover.test_unsolicited_pre_vote_from_a_longer_log_is_not_counted,
    ),
    Bug(
        "an offer of an older term counts",
        "A candidate accepts a pre-vote that was offered in an earlier term.",
        Elections,
        "_is_valid_pre_vote",
        take_offers_of_any_term,
        test_failover.test_unsolicited_pre_vote_from_an_older_term_is_ignored,
    ),
    Bug(
        "offers outlive the news that the leader lives",
        "Pre-votes that were offered in a false alarm still count in the next one.",
        Elections,
        "on_leader_contact",
        remember_offers,
        test_failover.test_separate_false_crash_reports_do_not_depose_a_live_leader,
    ),
    Bug(
        "an offer counts only before the campaign",
        "A candidate ignores pre-votes that are offered after it has begun to ask for them.",
        Elections,
        "on_vote_response",
        count_no_offer_that_comes_late,
        test_failover.test_unsolicited_pre_votes_count_after_the_campaign_has_started,
    ),
    Bug(
        "the dead are asked for their vote",
        "A candidate also asks the crashed leader for its vote.",
        Failover,
        "crashed_node_to_skip",
        property(lambda self: NO_NODE),
        test_failover.test_candidate_requests_no_vote_from_the_crashed_leader,
    ),
    Bug(
        "the dead are never asked again",
        "A candidate does not ask a node that has crashed for its vote, even after that node has come back.",
        Failover,
        "crashed_node_to_skip",
        property(lambda self: self.crashed_leader if self.expires_at != NEVER else NO_NODE),
        test_failover.test_restarted_former_leader_gets_no_vote_request_until_the_fast_failover_period_ends,
    ),
    Bug(
        "what voters say of their logs is not listened to",
        "A new leader does not use what the voters have told it about the ends of their logs.",
        Failover,
        "record_log_tail",
        know_no_tails,
        test_failover.test_new_leader_starts_replication_at_the_end_of_each_voters_log,
    ),
    Bug(
        "a promise from a stale clock",
        "A promise is counted from the voter's last turn, not from its answer to the heartbeat, so it ends too early.",
        Elections,
        "on_leader_contact",
        promise_from_the_last_look_at_the_clock,
        lease.test_follower_measures_the_leader_lease_from_the_time_of_its_heartbeat_response,
    ),
    Bug(
        "fresh without the drift of the leader's clock",
        "A follower believes the age that the leader tells it, with no margin for a slow clock of the leader.",
        Raft,
        "_on_heartbeat",
        fresh_without_the_drift,
        lease.test_follower_staleness_bound_allows_for_a_slow_leader_clock,
    ),
    Bug(
        "follower reads hang when the leader changes",
        "A follower goes on waiting for the old leader's answer when the leader changes.",
        Raft,
        "set_leader",
        keep_reads_of_the_old_leader,
        reads.test_reads_are_refused_when_the_leader_changes,
    ),
    Bug(
        "a standby waits for ever",
        "Followers that a quorum does not need get their entries later. Here they never get them.",
        Standbys,
        "delay_entries",
        lambda self, nodes: None,
        standby.test_followers_not_needed_for_the_quorum_get_their_entries_in_delayed_batches,
    ),
    Bug(
        "standbys of one half of a joint quorum",
        "In a joint phase, a leader sends entries at once to a quorum of the new voters only.",
        Standbys,
        "choose_standbys",
        standbys_without_the_old_half,
        standby.test_leader_in_joint_consensus_replicates_immediately_to_both_majorities,
    ),
    Bug(
        "nobody but the first is asked to confirm a read",
        "To confirm a read, a leader asks only as many followers as it needs, and no others when these do not answer.",
        LeaderRole,
        "_request_read_confirmation",
        ask_the_first_only,
        standby.test_leader_asks_a_standby_follower_to_confirm_a_read_only_if_the_others_do_not_reply,
    ),
    Bug(
        "silent without an agreement",
        "A leader without work sends heartbeats seldom, though a member does not know that and elects another one.",
        LeaderRole,
        "_all_agreed_to_quiesce",
        lambda self: True,
        test_idle.test_leader_slows_its_heartbeats_only_if_every_member_is_up_and_agrees_to_idle_mode,
    ),
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_raft_tests_catch_each_planted_bug(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    bug.test()
    monkeypatch.setattr(bug.target, bug.method, bug.mutant)
    with pytest.raises(CAUGHT):
        bug.test()
