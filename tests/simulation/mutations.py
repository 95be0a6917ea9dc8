"""The bugs of the museum: known mistakes in implementations of Raft, each planted in the real code.

A mutation patches as little as it can, usually one method. Its docstring says what goes wrong, also on the page
`tests/museum.md`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, BinaryIO

import msgspec

from rayraft.lab.simulation import disk, node, simulate
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import RequestHeader, request_header
from rayraft.machine.sessions import SessionTable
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
from rayraft.replica.compaction import Compaction
from rayraft.replica.logtime import LogTime
from rayraft.replica.replica import Replica
from rayraft.replica.snapshot_exchange import SnapshotExchange
from rayraft.replica.transfer import receive_chunk
from tests.raft import test_mutations as core
from tests.simulation.support import Patch, planted

mutation = planted(simulate)


# --- durability -------------------------------------------------------------------------------------------------------


@mutation
def answer_before_the_sync(patch: Patch) -> None:
    """A node sends a vote or an acknowledgement before its disk has synced what this promises.

    A crash in between breaks the promise.
    """
    process = Replica._process_ready

    def mutant(self: Replica, ready: Ready, store: Any) -> bool:
        ready.messages, ready.messages_after = ready.messages + ready.messages_after, []
        return process(self, ready, store)

    patch.setattr(Replica, "_process_ready", mutant)


@mutation
def entries_without_a_sync(patch: Patch) -> None:
    """A node acknowledges entries that it has written but not synced. A power loss takes them away."""
    ready = Raft.ready

    def mutant(self: Raft) -> Ready | None:
        work = ready(self)
        if work is not None and work.entries:
            work.must_sync = False
        return work

    patch.setattr(Raft, "ready", mutant)


@mutation
def vote_not_written(patch: Patch) -> None:
    """A node stores its term but not its vote, so after a restart it can vote again in the same term."""
    patch.setattr(Raft, "ready", core.write_no_vote)


@mutation
def log_cut_where_the_guard_ends(patch: Patch) -> None:
    """After a power loss a node keeps only the writes that its guard file calls synced.

    That file is not synced itself, so it may be older than the log.
    """
    patch.setattr(disk, "last_write_to_keep", lambda held, promised, behind: promised)


@mutation
def log_cut_before_the_snapshot_is_saved(patch: Patch) -> None:
    """The log is compacted when a node begins to save a snapshot.

    If it crashes before the snapshot is saved, the entries are lost.
    """
    take = Compaction.begin_snapshot

    def mutant(self: Compaction) -> None:
        index = self._raft.log.applied
        term = self._raft.log.term(index)
        take(self)
        if term is not None and index > self._store.snapshot().index:
            meta = SnapshotMeta(index, term, self._raft.configuration)
            self._store.compact(meta, max(self._store.first_index(), index + 1 - self._config.snapshot_trailing))

    patch.setattr(Compaction, "begin_snapshot", mutant)


@mutation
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


@mutation
def a_wiped_disk_votes_again(patch: Patch) -> None:
    """A node whose disk was wiped starts again under its old id, although it has lost its votes and entries."""
    open_disk = node.Node._open_disk

    def mutant(self: node.Node) -> None:
        if self.identity is not None:
            open_disk(self)

    patch.setattr(node.Node, "_open_disk", mutant)


@mutation
def any_disk_will_do(patch: Patch) -> None:
    """A node does not compare the identity on its disk with its own, so it also starts on the disk of another node."""
    patch.setattr(node, "check_identity", lambda identity, **expected: None)


@mutation
def damage_goes_unnoticed(patch: Patch) -> None:
    """A node reads records of its log without verifying their checksums."""
    patch.setattr(disk, "unpack", lambda key, value: memoryview(value)[4:])


# --- elections --------------------------------------------------------------------------------------------------------


@mutation
def vote_without_the_log_check(patch: Patch) -> None:
    """A voter ignores whether the candidate's log is as up to date as its own (§5.4.1).

    A leader can then lack committed entries.
    """
    patch.setattr(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True)
    patch.setattr(
        Elections, "_is_valid_pre_vote", lambda self, grant: grant.term == self._raft.term + 1
    )  # it looks again


@mutation
def two_votes_in_a_term(patch: Patch) -> None:
    """A node that has voted also votes for the next candidate of the same term."""
    on_request = Elections.on_request_vote

    def mutant(self: Elections, message: RequestVote) -> None:
        if not message.pre_vote and not self._raft.is_leader:
            self._raft.vote = self._raft.leader = NO_NODE
        on_request(self, message)

    patch.setattr(Elections, "on_request_vote", mutant)


@mutation
def late_votes_count(patch: Patch) -> None:
    """A candidate counts votes that it was given in an earlier term."""
    on_response = Elections.on_vote_response

    def mutant(self: Elections, message: VoteResponse) -> None:
        if not message.pre_vote and message.granted and message.term < self._raft.term:
            message = VoteResponse(self._raft.term, message.src, message.dst, True)
        on_response(self, message)

    patch.setattr(Elections, "on_vote_response", mutant)


@mutation
def vote_forgotten_on_stepping_down(patch: Patch) -> None:
    """A candidate that steps down for a leader of its own term forgets that it has voted, and can vote again."""
    become = Raft.become_follower

    def mutant(self: Raft, term: int, leader: int) -> None:
        become(self, term, leader)
        self.vote = NO_NODE

    patch.setattr(Raft, "become_follower", mutant)


@mutation
def a_half_is_a_majority(patch: Patch) -> None:
    """n // 2 of n voters are a quorum, so two quorums need not overlap."""
    patch.setattr(quorum, "majority", lambda n: max(1, n // 2))


@mutation
def pre_vote_bumps_the_term(patch: Patch) -> None:
    """A request for a pre-vote raises the term of the node that receives it, which pre-votes exist to avoid."""
    on_request = Elections.on_request_vote

    def mutant(self: Elections, message: RequestVote) -> None:
        if message.pre_vote and message.term > self._raft.term and not self._has_live_leader():
            self._raft.become_follower(message.term, NO_NODE)
        on_request(self, message)

    patch.setattr(Elections, "on_request_vote", mutant)


@mutation
def pre_votes_count_as_votes(patch: Patch) -> None:
    """A candidate counts answers to its pre-vote as votes, although they do not bind the voter."""
    on_response = Elections.on_vote_response

    def mutant(self: Elections, message: VoteResponse) -> None:
        if message.pre_vote and message.granted and message.term == self._raft.term:
            message = VoteResponse(message.term, message.src, message.dst, True)
        on_response(self, message)

    patch.setattr(Elections, "on_vote_response", mutant)


# --- replication ------------------------------------------------------------------------------------------------------


@mutation
def commit_by_counting_older_terms(patch: Patch) -> None:
    """A leader commits an entry of an earlier term as soon as a quorum holds it.

    A later leader may still replace that entry (§5.4.2, figure 8).
    """
    patch.setattr(LeaderRole, "maybe_commit", core.commit_older_terms)


@mutation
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


@mutation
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


@mutation
def a_notice_without_end(patch: Patch) -> None:
    """A leader forgets that it has told a follower the new commit index, and sends it again and again."""
    send = LeaderRole._send_heartbeat

    def mutant(self: LeaderRole, progress: FollowerProgress, age: float, rest: float = 0.0) -> None:
        before = progress.sent_commit_index
        send(self, progress, age, rest)
        progress.sent_commit_index = before

    patch.setattr(LeaderRole, "_send_heartbeat", mutant)


@mutation
def a_deposed_leader_is_obeyed(patch: Patch) -> None:
    """A follower accepts entries from the leader of an older term."""
    step = Raft.step

    def mutant(self: Raft, message: AnyMessage) -> None:
        if message.term < self.term and type(message).__name__ == "AppendEntries" and not self.is_leader:
            self._step_in_current_term(message)
        else:
            step(self, message)

    patch.setattr(Raft, "step", mutant)


@mutation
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


@mutation
def append_without_the_consistency_check(patch: Patch) -> None:
    """A follower accepts entries without comparing the term of the entry before them (§5.3).

    It can keep a wrong beginning.
    """
    accept = RaftLog.accept_from_leader

    def mutant(self: RaftLog, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        held = self.term(prev_index)
        return accept(self, prev_index, prev_term if held is None else held, entries)

    patch.setattr(RaftLog, "accept_from_leader", mutant)


@mutation
def commit_index_goes_back(patch: Patch) -> None:
    """A late message with a lower commit index sets the commit index of a node back."""

    def mutant(self: RaftLog, index: int) -> bool:
        moved = index != self.commit and self.applied <= index <= self.last_index()
        if moved:
            self.commit = index
        return moved

    patch.setattr(RaftLog, "commit_to", mutant)


@mutation
def match_index_regresses_on_a_late_reply(patch: Patch) -> None:
    """A leader believes the last reply of a follower to arrive, even if an earlier one has acknowledged more."""
    acknowledge = FollowerProgress.acknowledge

    def mutant(self: FollowerProgress, index: int) -> bool:
        news = acknowledge(self, index)
        self.match = index
        return news

    patch.setattr(FollowerProgress, "acknowledge", mutant)


@mutation
def next_index_at_or_below_match(patch: Patch) -> None:
    """After a refusal, the leader goes back as far as the follower asks, even behind entries that it acknowledged."""

    def mutant(self: FollowerProgress, rejected: int, next_index: int) -> bool:
        self.next = max(1, min(rejected, next_index))
        self.probe_sent = False
        return True

    patch.setattr(FollowerProgress, "on_rejection", mutant)


@mutation
def apply_what_is_not_committed(patch: Patch) -> None:
    """A follower applies entries as soon as they are on its disk, before they are committed."""
    ready = Raft.ready

    def mutant(self: Raft) -> Ready | None:
        if not self.is_leader and self.log.durable_index > self.log.commit:
            self.log.commit = self.log.durable_index
        return ready(self)

    patch.setattr(Raft, "ready", mutant)


# --- the machine ------------------------------------------------------------------------------------------------------


@mutation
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


@mutation
def snapshot_without_configuration(patch: Patch) -> None:
    """A snapshot does not contain the members of the group."""
    take = Compaction.begin_snapshot

    def mutant(self: Compaction) -> None:
        begin = self._snapshotter.begin
        self._snapshotter.begin = lambda meta, *rest: begin(SnapshotMeta(meta.index, meta.term), *rest)  # type: ignore
        try:
            take(self)
        finally:
            self._snapshotter.begin = begin  # type: ignore[method-assign]

    patch.setattr(Compaction, "begin_snapshot", mutant)


@mutation
def sessions_expire_by_a_local_clock(patch: Patch) -> None:
    """Each node drops old sessions by how long its own process has run, not by the time in the log.

    The nodes then disagree on what is a retry.
    """
    record = SessionTable.cache_reply
    calls: dict[SessionTable, int] = {}

    def mutant(self: SessionTable, header: RequestHeader, answer: bytes) -> None:
        record(self, header, answer)
        calls[self] = calls.get(self, 0) + 1
        if calls[self] % 50 == 0 and len(self._sessions) > 1:
            del self._sessions[next(iter(self._sessions))]

    patch.setattr(SessionTable, "cache_reply", mutant)


@mutation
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


@mutation
def retry_gets_a_new_answer(patch: Patch) -> None:
    """A node does not keep the reply to a request. A client that asks again is told that its session has expired."""
    record = SessionTable.cache_reply

    def mutant(self: SessionTable, header: RequestHeader, answer: bytes) -> None:
        record(self, header, answer)
        dropped = self._sessions[header.session].replies.pop(header.number - 1, b"")
        self._reply_sizes[header.session] -= len(dropped)
        self._total_reply_bytes -= len(dropped)

    patch.setattr(SessionTable, "cache_reply", mutant)
    patch.setattr(SessionTable, "check", lambda self: None)


@mutation
def apply_skips_an_entry_after_the_snapshot(patch: Patch) -> None:
    """A node that starts from a snapshot skips the first entry after it."""
    init = Raft.__init__

    def mutant(self: Raft, *args: Any) -> None:
        init(self, *args)
        if self.log.applied and self.log.commit > self.log.applied:
            self._last_index_sent_to_apply += 1

    patch.setattr(Raft, "__init__", mutant)


@mutation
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


@mutation
def replicas_disagree(patch: Patch) -> None:
    """The result of a command depends on how many commands the process has run. It differs between nodes."""
    run = ObjectMachine._run
    calls: dict[ObjectMachine, int] = {}

    def mutant(self: ObjectMachine, *args: Any) -> list[Any]:
        results = run(self, *args)
        for place, result in enumerate(results):
            calls[self] = calls.get(self, 0) + 1
            if type(result) is int and calls[self] == 30:
                results[place] = result + 1
        return results

    patch.setattr(ObjectMachine, "_run", mutant)


# --- reads ------------------------------------------------------------------------------------------------------------


@mutation
def read_without_a_quorum(patch: Patch) -> None:
    """A leader answers reads without asking a quorum whether it still leads.

    After it is deposed, it returns old values.
    """
    patch.setattr(LeaderRole, "_confirm_reads", core.answer_without_asking)


@mutation
def a_new_leader_serves_at_once(patch: Patch) -> None:
    """A new leader serves reads and commands before its no-op is committed.

    It may not know the newest commit index yet (§8).
    """
    patch.setattr(Raft, "become_leader", core.answer_before_the_noop)


@mutation
def late_heartbeat_answers_confirm_reads(patch: Patch) -> None:
    """An answer to an earlier heartbeat confirms reads that arrived after that heartbeat was sent."""
    on_response = LeaderRole.on_heartbeat_response

    def mutant(self: LeaderRole, message: HeartbeatResponse) -> None:
        late = msgspec.structs.replace(message, read_id=self.read_rounds.pending_round_id)
        on_response(self, late)

    patch.setattr(LeaderRole, "on_heartbeat_response", mutant)


@mutation
def the_log_follows_the_time_of_day(patch: Patch) -> None:
    """Each leader writes its time of day into the log. If that jumps forward, sessions and leases end too early."""

    def read(self: LogTime, now: float) -> int:
        return int(self._wall_clock() * 1000)

    patch.setattr(LogTime, "read", read)


@mutation
def time_stands_still_between_leaders(patch: Patch) -> None:
    """A new leader goes on from the newest time in the log. What ends by that time lives longer after each election."""
    patch.setattr(LogTime, "on_heartbeat", lambda self, time: None)


@mutation
def the_time_of_a_leader_before_the_last_one(patch: Patch) -> None:
    """A new leader goes on from the last heartbeat that it got, though a later leader has set the log's time back.

    What was ordered under that one ends too early.
    """
    patch.setattr(LogTime, "_has_latest_leader_time", lambda self: True)
