"""Known mistakes in implementations of Raft, each planted in the real code.

A mutation patches as little as it can, usually one method. Either the simulator detects it, or a test in `named_tests`.
"""

from collections.abc import Sequence
from typing import Any, BinaryIO

import msgspec

from rayraft.lab.simulation import disk, node, simulate
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sessions import SessionTable
from rayraft.machine.wire.requests import request_header
from rayraft.raft import quorum
from rayraft.raft.elections import Elections
from rayraft.raft.leader import LeaderRole
from rayraft.raft.log import RaftLog
from rayraft.raft.progress import FollowerProgress
from rayraft.raft.raft import Raft
from rayraft.raft.ready import Ready
from rayraft.raft.types import (
    NO_NODE,
    AnyMessage,
    AppendResponse,
    Entry,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    RequestVote,
    SnapshotMeta,
    VoteResponse,
)
from rayraft.replica.admission import Admission, ReplyCallback
from rayraft.replica.log_time import LogTime
from rayraft.replica.replica import Replica
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.exchange import SnapshotExchange
from rayraft.replica.snapshots.transfer import receive_chunk
from tests.lab.simulation.support import Patch, detected
from tests.raft import test_mutations as core

# --- durability -------------------------------------------------------------------------------------------------------


@detected(simulate, "durable before ack")
def answer_before_the_sync(patch: Patch) -> None:
    """A node sends a vote or an acknowledgement before its disk has synced what this promises.

    A crash in between breaks the promise.
    """
    process = Replica._process_ready

    def mutant(self: Replica, ready: Ready, store: Any) -> bool:
        ready.messages, ready.messages_after = ready.messages + ready.messages_after, []
        return process(self, ready, store)

    patch.setattr(Replica, "_process_ready", mutant)


@detected(simulate, "durable before ack")
def entries_without_a_sync(patch: Patch) -> None:
    """A node acknowledges entries that it has written but not synced. A power loss takes them away."""
    ready = Raft.ready

    def mutant(self: Raft) -> Ready | None:
        work = ready(self)
        if work is not None and work.entries:
            work.must_sync = False
        return work

    patch.setattr(Raft, "ready", mutant)


def vote_not_written(patch: Patch) -> None:
    """A node stores its term but not its vote, so after a restart it can vote again in the same term."""
    patch.setattr(Raft, "ready", core.write_no_vote)


def old_snapshot_discarded_first(patch: Patch) -> None:
    """A node deletes the old snapshot before its log store has recorded the new one.

    A crash in between leaves a log without the snapshot that it needs.
    """
    tend = Compaction.compact_if_due

    def mutant(self: Compaction) -> None:
        poll = self._snapshotter.poll

        def discarding() -> SnapshotMeta | None:
            done = poll()
            if done is not None:
                self._snapshots.discard_except(done)
            return done

        self._snapshotter.poll = discarding  # type: ignore[method-assign]
        try:
            tend(self)
        finally:
            self._snapshotter.poll = poll  # type: ignore[method-assign]

    patch.setattr(Compaction, "compact_if_due", mutant)


@detected(simulate, "lost disk")
def any_disk_will_do(patch: Patch) -> None:
    """A node does not compare the identity on its disk with its own, so it also starts on the disk of another node."""
    patch.setattr(node, "check_identity", lambda identity, **expected: None)


@detected(simulate, "damage", first_seed=21)
def damage_goes_unnoticed(patch: Patch) -> None:
    """A node reads records of its log without verifying their checksums."""
    patch.setattr(disk, "unpack", lambda key, value: memoryview(value)[4:])


# --- elections --------------------------------------------------------------------------------------------------------


def vote_without_the_log_check(patch: Patch) -> None:
    """A voter ignores whether the candidate's log is as up to date as its own (§5.4.1).

    A leader can then lack committed entries.
    """
    patch.setattr(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True)
    patch.setattr(
        Elections, "_is_valid_pre_vote", lambda self, grant: grant.term == self._raft.term + 1
    )  # it looks again


@detected(simulate, "one vote per term", first_seed=6)
def two_votes_in_a_term(patch: Patch) -> None:
    """A node that has voted also votes for the next candidate of the same term."""
    on_request = Elections.on_request_vote

    def mutant(self: Elections, message: RequestVote) -> None:
        if not message.pre_vote and not self._raft.is_leader:
            self._raft.vote = self._raft.leader = NO_NODE
        on_request(self, message)

    patch.setattr(Elections, "on_request_vote", mutant)


def late_votes_count(patch: Patch) -> None:
    """A candidate counts votes that it was given in an earlier term."""
    on_response = Elections.on_vote_response

    def mutant(self: Elections, message: VoteResponse) -> None:
        if not message.pre_vote and message.granted and message.term < self._raft.term:
            message = VoteResponse(self._raft.term, message.src, message.dst, True)
        on_response(self, message)

    patch.setattr(Elections, "on_vote_response", mutant)


@detected(simulate, "commit rule")
def a_half_is_a_majority(patch: Patch) -> None:
    """n // 2 of n voters are a quorum, so two quorums need not overlap."""
    patch.setattr(quorum, "majority", lambda n: max(1, n // 2))


@detected(simulate, "terms")
def pre_vote_bumps_the_term(patch: Patch) -> None:
    """A request for a pre-vote raises the term of the node that receives it, which pre-votes exist to avoid."""
    on_request = Elections.on_request_vote

    def mutant(self: Elections, message: RequestVote) -> None:
        if message.pre_vote and message.term > self._raft.term and not self._has_live_leader():
            self._raft.become_follower(message.term, NO_NODE)
        on_request(self, message)

    patch.setattr(Elections, "on_request_vote", mutant)


@detected(simulate, "election safety", first_seed=23)
def pre_votes_count_as_votes(patch: Patch) -> None:
    """A candidate counts answers to its pre-vote as votes, although they do not bind the voter."""
    on_response = Elections.on_vote_response

    def mutant(self: Elections, message: VoteResponse) -> None:
        if message.pre_vote and message.granted and message.term == self._raft.term:
            message = VoteResponse(message.term, message.src, message.dst, True)
        on_response(self, message)

    patch.setattr(Elections, "on_vote_response", mutant)


# --- replication ------------------------------------------------------------------------------------------------------


def commit_by_counting_older_terms(patch: Patch) -> None:
    """A leader commits an entry of an earlier term as soon as a quorum holds it.

    A later leader may still replace that entry (§5.4.2, figure 8).
    """
    patch.setattr(LeaderRole, "maybe_commit", core.commit_older_terms)


@detected(simulate, "leader append-only")
def a_leader_rewrites_its_last_entry(patch: Patch) -> None:
    """A leader that appends entries also writes the previous one again."""
    append = LeaderRole.append

    def mutant(self: LeaderRole, entries: list[Entry]) -> None:
        log = self._raft.log
        if log._tail and log.last > log.commit:
            log._replace_entries_from(log._tail[-1:])
        append(self, entries)

    patch.setattr(LeaderRole, "append", mutant)


@detected(simulate, "leader completeness", first_seed=1)
def late_short_append_truncates(patch: Patch) -> None:
    """A follower cuts its log after the last entry of each AppendEntries, even if nothing conflicts.

    A late message then erases newer entries.
    """

    def mutant(self: RaftLog, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        if not self.matches(prev_index, prev_term):
            return None
        fresh = [entry for entry in entries if entry.index > self.commit]
        if fresh:
            self._replace_entries_from(fresh)
        return prev_index + len(entries)

    patch.setattr(RaftLog, "accept_from_leader", mutant)


def commit_past_what_is_verified(patch: Patch) -> None:
    """A follower commits up to the leader's commit index in a heartbeat.

    Its own entries there may differ from the leader's.
    """

    def mutant(self: LeaderRole, progress: FollowerProgress, age: float, rest: float = 0.0) -> None:
        raft, pending = self._raft, self.read_rounds.pending_round_id
        raft.send(Heartbeat(raft.term, raft.id, progress.node, raft.log.commit, pending))
        progress.sent_commit_index = max(progress.sent_commit_index, min(raft.log.commit, progress.match))

    on_heartbeat = Raft._on_heartbeat

    def trusting(self: Raft, message: Heartbeat) -> None:
        commit = min(message.commit, self.log.last_index())
        on_heartbeat(self, Heartbeat(message.term, message.src, message.dst, commit, message.read_id))

    patch.setattr(LeaderRole, "_send_heartbeat", mutant)
    patch.setattr(Raft, "_on_heartbeat", trusting)


def a_deposed_leader_is_obeyed(patch: Patch) -> None:
    """A follower accepts entries from the leader of an older term."""
    step = Raft.step

    def mutant(self: Raft, message: AnyMessage) -> None:
        if message.term < self.term and type(message).__name__ == "AppendEntries" and not self.is_leader:
            self._step_in_current_term(message)
        else:
            step(self, message)

    patch.setattr(Raft, "step", mutant)


def answers_of_an_older_term_count(patch: Patch) -> None:
    """A leader counts what a follower acknowledged in an earlier term.

    The follower may have replaced those entries since.
    """
    step = Raft.step

    def mutant(self: Raft, message: AnyMessage) -> None:
        if isinstance(message, AppendResponse) and message.success and message.term < self.term:
            message = AppendResponse(self.term, message.src, message.dst, True, message.index)
        step(self, message)

    patch.setattr(Raft, "step", mutant)


@detected(simulate, "log matching", first_seed=15)
def append_without_the_consistency_check(patch: Patch) -> None:
    """A follower accepts entries without comparing the term of the entry before them (§5.3).

    It can keep a wrong beginning.
    """
    accept = RaftLog.accept_from_leader

    def mutant(self: RaftLog, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        held = self.term(prev_index)
        return accept(self, prev_index, prev_term if held is None else held, entries)

    patch.setattr(RaftLog, "accept_from_leader", mutant)


@detected(simulate, "monotonic", first_seed=4)
def commit_index_goes_back(patch: Patch) -> None:
    """A late message with a lower commit index sets the commit index of a node back."""

    def mutant(self: RaftLog, index: int) -> bool:
        moved = index != self.commit and self.applied <= index <= self.last_index()
        if moved:
            self.commit = index
        return moved

    patch.setattr(RaftLog, "commit_to", mutant)


def match_index_regresses_on_a_late_reply(patch: Patch) -> None:
    """A leader believes the last reply of a follower to arrive, even if an earlier one has acknowledged more."""
    acknowledge = FollowerProgress.acknowledge

    def mutant(self: FollowerProgress, index: int) -> bool:
        news = acknowledge(self, index)
        self.match = index
        return news

    patch.setattr(FollowerProgress, "acknowledge", mutant)


def next_index_at_or_below_match(patch: Patch) -> None:
    """After a refusal, the leader goes back as far as the follower asks, even behind entries that it acknowledged."""

    def mutant(self: FollowerProgress, rejected: int, next_index: int) -> bool:
        self.next = max(1, min(rejected, next_index))
        self.probe_sent = False
        return True

    patch.setattr(FollowerProgress, "on_rejection", mutant)


# --- the machine ------------------------------------------------------------------------------------------------------


@detected(simulate, "snapshot")
def snapshot_without_sessions(patch: Patch) -> None:
    """A snapshot lacks the clients' sessions.

    A node that starts from it does not know which requests were applied, and applies a retry again.
    """
    save = ReplicatedMachine.save

    def mutant(self: ReplicatedMachine, stream: BinaryIO) -> None:
        sessions, self.sessions = self.sessions, SessionTable()
        try:
            save(self, stream)
        finally:
            self.sessions = sessions

    patch.setattr(ReplicatedMachine, "save", mutant)


@detected(simulate, "exactly once")
def retry_applied_twice(patch: Patch) -> None:
    """Nodes ignore the numbers of requests, so a command that the client sends again is applied again."""

    def admit(self: Admission, request: bytes, answer: ReplyCallback) -> list[bytes]:
        self.reply_callbacks.setdefault(request_header(request).key, []).append(answer)
        return [request]

    patch.setattr(Admission, "admit", admit)
    patch.setattr(
        SessionTable,
        "reply_without_applying",
        lambda self, header: None if header.session in self._sessions else b"\x01",
    )


def snapshot_rolls_back(patch: Patch) -> None:
    """A follower installs a late snapshot and falls back to its state, although its log is already past it."""

    def mutant(self: Raft, message: InstallSnapshot) -> None:
        snapshot = message.snapshot
        if snapshot.index >= self.store.snapshot().index and snapshot.index > 0:
            self.log.restore(snapshot)
            self._snapshot_to_install, self._last_index_sent_to_apply = snapshot, snapshot.index
            self.log.applied = min(self.log.applied, snapshot.index)
        self._acknowledge_append(message.src, self.log.commit)

    def take_any_chunk(self: SnapshotExchange, message: InstallSnapshot) -> None:
        if message.term >= self._raft.term:
            held, whole = receive_chunk(self._snapshots, message)
            self._raft.snapshot_chunk_received(message, held)
            if whole is not None:
                self._raft.step(message)

    patch.setattr(Raft, "_on_snapshot", mutant)
    patch.setattr(SnapshotExchange, "on_chunk", take_any_chunk)


# --- reads ------------------------------------------------------------------------------------------------------------


def read_without_a_quorum(patch: Patch) -> None:
    """A leader answers reads without asking a quorum whether it still leads.

    After it is deposed, it returns old values.
    """
    patch.setattr(LeaderRole, "_confirm_reads", core.answer_without_asking)


def a_new_leader_serves_at_once(patch: Patch) -> None:
    """A new leader serves reads and commands before its no-op is committed.

    It may not know the newest commit index yet (§8).
    """
    patch.setattr(Raft, "become_leader", core.answer_before_the_noop)


def late_heartbeat_answers_confirm_reads(patch: Patch) -> None:
    """An answer to an earlier heartbeat confirms reads that arrived after that heartbeat was sent."""
    on_response = LeaderRole.on_heartbeat_response

    def mutant(self: LeaderRole, message: HeartbeatResponse) -> None:
        late = msgspec.structs.replace(message, read_id=self.read_rounds.pending_round_id)
        on_response(self, late)

    patch.setattr(LeaderRole, "on_heartbeat_response", mutant)


@detected(simulate, "log time")
def time_stands_still_between_leaders(patch: Patch) -> None:
    """A new leader goes on from the newest time in the log. What ends by that time lives longer after each election."""
    patch.setattr(LogTime, "on_heartbeat", lambda self, time: None)
