"""A node's side of archiving: it feeds `rayraft.archive.upload.writer`, and holds replies until they are archived."""

from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from math import inf
from typing import NamedTuple

from rayraft.archive.upload.source import ArchiveStatus, LogPosition, UploadProgress
from rayraft.errors import ArchiveFenced, ArchiveUnavailable, BadConfiguration
from rayraft.machine.archive_state import (
    Attachment,
    BranchPoint,
    Control,
    Fence,
    RecordProgress,
    encode_control,
)
from rayraft.machine.calls import encode_node_error
from rayraft.machine.sharding.routing_table import decode_table
from rayraft.machine.sharding.shard import Shard
from rayraft.machine.wire.requests import Status, not_leader_reply, reply
from rayraft.raft.types import Entry, SnapshotMeta
from rayraft.replica.admission import ReplyCallback
from rayraft.replica.log_time import LogTime
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction
from rayraft.replica.snapshots.planned_snapshots import PlannedSnapshots

PROGRESS_ENTRIES, PROGRESS_BYTES = 1_000, 16 << 20  # progress is logged after this much, for the followers' compaction
PROGRESS_OVERHEAD_BYTES = 128  # an upper bound for the numbers in a progress entry and for its batch header
DRAIN_SECONDS = 30.0  # after a release, commands wait this long for the shutdown that should follow
_RESULT_STATUSES = (Status.OK, Status.PIECE)
NO_ARCHIVE_MESSAGE = (
    'this group has no archive. Switch one on with rayraft.start(..., archive="s3://bucket/path"), or use '
    'durability="quorum"'
)
HELD_MESSAGE = (
    "the group uploads nothing, because the start that resumed it has not confirmed its archive. Call rayraft.start "
    "again"
)
RECOVERED_MESSAGE = (
    "the group was recovered from a minority of its disks, so its log may not continue this archive. Start it with "
    "another archive=, or move its data_dir away to restore it from this one"
)


class _HeldReply(NamedTuple):
    commit: int
    snapshot_index: int  # that the archive's snapshot must reach
    answer: ReplyCallback
    data: bytes

    def is_covered_by(self, progress: UploadProgress) -> bool:
        return self.commit <= progress.verified_index and self.snapshot_index <= progress.snapshot_index


class Archiving:
    """The `LogSource` of a node. Everything runs on the node thread, and nothing here touches the store.

    1. A held reply is sent only once the archive verifiably has every entry that was committed when it was produced,
       and a snapshot after the last nondeterministic command, which a restore could not replay.
    2. Every held reply is eventually sent or replaced by a rejection.
    3. Only a group with the ``cluster_id`` in its attachment uploads anything, and only until it is fenced.
    4. A resumed group uploads nothing, and is not fenced, until `start` has confirmed or changed its archive.
    """

    def __init__(
        self, shared: Shared, compaction: Compaction, planned_snapshots: PlannedSnapshots, log_time: LogTime
    ) -> None:
        self._raft = shared.raft
        self._archive = shared.machine.archive
        self._instance = shared.machine.instance
        self._sessions = shared.machine.sessions
        self._results = shared.machine.observer.results
        self._store = shared.log_store
        self._snapshots = shared.snapshot_store
        self._compaction = compaction
        self._planned_snapshots = planned_snapshots
        self._health = shared.health
        self._log_time = log_time
        self._clock = shared.clock
        self._wall_clock = shared.wall_clock
        self._cluster_id = shared.cluster_id
        self._submit = shared.submit
        self.attachment: Attachment | None = None  # as of the last `on_attachment_changed`
        self.wake_writer: Callable[[], None] = lambda: None
        self.launch = ""  # the `Attachment.launch` that this node waits for, if any
        self.seed_number = 1  # of this process's hash seed (`rayraft.ray.process.hash_seed`)
        self.store_requests = 0
        self.is_draining = False  # no more commands are accepted, because the group is shutting down
        self._drain_until = 0.0
        self._wanted_snapshot_index = 0
        self._planned_snapshots.on_goal_reached = lambda: self.wake_writer()  # it is replaced later
        self._release_callbacks: list[ReplyCallback] = []
        self._held_replies: deque[_HeldReply] = deque()
        self._progress = UploadProgress("", 0, 0, 0.0, (), is_released=False)
        self._caught_up_at = inf  # by ``clock``: when the archive was last known to have every entry
        self._error = self._cleanup_error = ""

    @property
    def is_held(self) -> bool:
        attachment = self._archive.attachment
        return attachment is not None and self.launch not in ("", attachment.launch)

    @property
    def branch_points(self) -> tuple[BranchPoint, ...]:
        return self._archive.branch_points

    # --- notifications from the replica -------------------------------------------------------------------------------

    def on_attachment_changed(self) -> None:
        new = self.attachment = self._archive.attachment
        if new is None or new.settings.url != self._progress.url:
            self._progress = UploadProgress("", 0, 0, 0.0, (), is_released=False)
            # New settings for the same archive must hide neither its lag nor its error.
            self._caught_up_at = self._clock()
            self._error = ""
        if (refusal := self._refusal()) is not None:
            self.reject_all(refusal)
        self.wake_writer()

    def on_role_change(self) -> None:
        self.is_draining, self._caught_up_at = False, self._clock()
        self._compaction.pinned_snapshot, self._error, self._cleanup_error = None, "", ""
        self.wake_writer()

    def reject_all(self, data: bytes) -> None:
        answers = [*(held.answer for held in self._held_replies), *self._release_callbacks]
        self._held_replies, self._release_callbacks = deque(), []
        for answer in answers:
            answer(data)

    def status(self) -> ArchiveStatus | None:
        state, progress = self._archive, self._progress
        if (attachment := state.attachment) is None:
            return None
        settings, leads = attachment.settings, self._raft.is_leader and not attachment.fenced
        is_behind = leads and self._last_archivable_index() > progress.last_index
        held_error = HELD_MESSAGE if leads and self.is_held else ""
        return ArchiveStatus(
            url=settings.url,
            epoch=attachment.epoch,
            retention=settings.retention,
            max_backlog_bytes=settings.max_backlog_bytes,
            interval=settings.interval,
            archived_index=max(progress.last_index, state.archived_index),
            archived_until=progress.time,
            lag=max(0.0, self._clock() - self._caught_up_at) if is_behind else 0.0,
            backlog_bytes=max(0, state.log_bytes - max(progress.log_bytes, state.archived_bytes)) if is_behind else 0,
            requests=self.store_requests,
            error=RECOVERED_MESSAGE if self._is_recovered() else held_error or self._error or self._cleanup_error,
            fenced=attachment.fenced,
            gaps=progress.gaps,
        )

    # --- archived calls (`machine.wire.archived_calls`) ------------------------------------------------------------

    def hold_reply(self, answer: ReplyCallback) -> ReplyCallback | None:
        """Return the callback for a call whose reply must wait for the archive, or reject the call and return None."""
        raft = self._raft
        if not raft.is_leader:
            raft.wake()
            answer(not_leader_reply(raft.leader, raft.term))
        elif not raft.serves:
            answer(reply(Status.BUSY))
        elif (refusal := self._refusal()) is not None:
            answer(refusal)
        else:
            return partial(self._on_reply, answer)
        return None

    def _on_reply(self, answer: ReplyCallback, data: bytes) -> None:
        raft = self._raft
        held = _HeldReply(raft.log.commit, self._recorded_salt_index(), answer, data)
        if data[0] not in _RESULT_STATUSES or held.is_covered_by(self._progress):
            answer(data)
        elif not raft.is_leader:
            answer(not_leader_reply(raft.leader, raft.term))
        elif (refusal := self._refusal()) is not None:
            answer(refusal)
        else:
            self._held_replies.append(held)
            self.wake_writer()

    def _recorded_salt_index(self) -> int:
        """Return the index of the last change that no replay repeats, or of this node's snapshot if that is older."""
        index = max(self._results.salted_at, self._compaction.reloaded_index)
        return index and min(index, self._store.snapshot().index)

    def release(self, answer: ReplyCallback) -> None:
        """Stop accepting commands, and reply once the archive is complete and free for another cluster."""
        if self.is_held and self._raft.serves and self._refusal() is None:
            answer(reply(Status.REFUSED, encode_node_error(ArchiveUnavailable(HELD_MESSAGE))))
        elif self.hold_reply(answer) is not None:
            self.is_draining, self._drain_until = True, self._clock() + DRAIN_SECONDS
            self._release_callbacks.append(answer)
            self.wake_writer()

    def upload_snapshot(self, index: int) -> str | None:
        """Have a snapshot at ``index`` or later uploaded. Return None meanwhile, and then "" or why it failed."""
        if self._progress.snapshot_index >= index:
            return ""
        if (status := self.status()) is None or not self._raft.is_leader:
            return "the node no longer writes the archive"
        if index != self._wanted_snapshot_index:
            self._wanted_snapshot_index = index
            self.wake_writer()
        return status.fenced or (status.error if status.error != self._cleanup_error else "") or None

    @property
    def release_awaits_verdict(self) -> bool:
        """Whether a release may need a snapshot that cannot be verified without further entries."""
        return bool(self._release_callbacks and self._compaction.unverified_snapshot_index)

    def fenced_reply(self) -> bytes:
        return reply(Status.REFUSED, encode_node_error(ArchiveFenced(self._archive.fenced)))

    def _refusal(self) -> bytes | None:
        attachment = self._archive.attachment
        if attachment is None or self._is_recovered():
            message = NO_ARCHIVE_MESSAGE if attachment is None else RECOVERED_MESSAGE
            return reply(Status.REFUSED, encode_node_error(BadConfiguration(message)))
        return self.fenced_reply() if attachment.fenced else None

    def _is_recovered(self) -> bool:
        attachment = self._archive.attachment
        return self._raft.serves and attachment is not None and attachment.cluster_id != self._cluster_id

    # --- `LogSource` --------------------------------------------------------------------------------------------------

    def _last_archivable_index(self) -> int:
        """Return the last index that may be archived.

        A poison command is left out until it is repaired, so that a restored group does not get stuck on it.
        """
        log, stuck = self._raft.log, self._health.stuck
        last = log.applied
        if self._health.halted is not None:
            last = 0 if stuck is None else stuck.index - 1
        while (safe := log.repairs.safe_commit_index(last, last)) < last:
            last = safe
        return last

    def position(self) -> LogPosition | None:
        raft, state = self._raft, self._archive
        self.is_draining = self.is_draining and self._clock() < self._drain_until
        last = self._last_archivable_index()
        if not raft.serves or not last or self.is_held or self._refusal() is not None:
            return None
        assert state.attachment is not None
        assert raft.leading is not None
        if last <= self._progress.last_index:
            self._caught_up_at = self._clock()
        snapshot, clock, now = self._store.snapshot(), self._clock(), self._wall_clock()
        log_time = self._log_time.read(clock)
        snapshot_goal = self._planned_snapshots.archive_goal(self._progress.snapshot_term)
        return LogPosition(
            attachment=state.attachment,
            term=raft.term,
            time=now,
            confirmed_time=now - (clock - raft.leading.lease_start()),
            clock_offset=now - (log_time or self._sessions.time) / 1000,
            first_index=raft.log.first_index(),
            last_index=last,
            commit=raft.log.commit,
            log_bytes=state.log_bytes,
            archived_bytes=state.archived_bytes,
            branch_points=state.branch_points,
            snapshot=snapshot,
            snapshot_bytes=self._snapshots.size(snapshot) if snapshot.index else 0,
            snapshot_has_files=self._snapshots.has_files(snapshot),
            shard_count=_shard_count(self._instance.services.shard),
            is_halted=not log_time,
            machine_name=self._instance.cls.__name__,
            machine_version=self._instance.version,
            last_token=self._instance.services.last_token,
            is_awaited=bool(self._held_replies),
            is_final=self.is_draining and last == raft.log.last,
            wanted_snapshot_index=max(self._wanted_snapshot_index, snapshot_goal, self._recorded_salt_index()),
            seed_number=self.seed_number if self._compaction.has_lone_snapshot else 1,
        )

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        log = self._raft.log
        return log.entries(low, max_bytes, min(high, log.commit) + 1) if low >= log.first_index() else []

    def last_repair(self, index: int) -> int:
        applied = [repair for repair, target in self._archive.repairs if target <= index]
        return max([self._raft.log.repairs.last_repair_up_to(index), *applied])

    def request_snapshot(self) -> None:
        if not (self._compaction.is_saving_snapshot or self._compaction.unverified_snapshot_index):
            self._compaction.request_snapshot()

    def pin_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        self._compaction.pinned_snapshot = snapshot if self._raft.is_leader else None

    def record_progress(self, progress: UploadProgress) -> None:
        state = self._archive
        if state.attachment is None or state.attachment.settings.url != progress.url:
            return
        self._progress, self._error = progress, progress.error
        self._caught_up_at = self._clock() - max(0.0, self._wall_clock() - progress.time)  # this clock may be behind
        while self._held_replies and self._held_replies[0].is_covered_by(progress):
            held = self._held_replies.popleft()
            held.answer(held.data)
        while progress.is_released and self._release_callbacks and progress.verified_index == self._raft.log.last:
            self._release_callbacks.pop()(reply(Status.OK))
        # The entry that records the progress must not make the next one due.
        own_bytes = len(encode_control(RecordProgress(progress.url, 0, 0), 0)) + PROGRESS_OVERHEAD_BYTES
        enough_bytes = max(own_bytes, min(PROGRESS_BYTES, state.attachment.settings.max_backlog_bytes // 4))
        is_due = progress.last_index - state.archived_index >= PROGRESS_ENTRIES
        if (is_due or progress.log_bytes - state.archived_bytes >= enough_bytes) and not self.is_draining:
            self._propose(RecordProgress(progress.url, progress.last_index, progress.log_bytes))

    def record_error(self, error: str) -> None:
        self._error = error
        if error:
            self.is_draining = False
            self.reject_all(reply(Status.FAILED, encode_node_error(ArchiveUnavailable(error))))

    def record_cleanup_error(self, error: str) -> None:
        self._cleanup_error = error and f"expired objects cannot be deleted: {error}"

    def fence(self, term: int, reason: str) -> None:
        attachment = self._archive.attachment
        if self._raft.term == term and attachment is not None:
            self.is_draining = False
            self._planned_snapshots.hold_commands(0.0)  # the fence is a request too
            self._propose(Fence(attachment.settings.url, reason))

    def _propose(self, control: Control) -> None:
        if self._raft.is_leader:
            self._submit(encode_control(control, self._raft.log.last), lambda _: None)

    def check(self) -> None:
        assert self._raft.is_leader or not self._held_replies, "2: only a leader holds replies"
        assert not any(held.is_covered_by(self._progress) for held in self._held_replies), (
            "2: an archived reply is held"
        )


def _shard_count(shard: Shard) -> int:
    """Return the number of shards if this is the first shard, and otherwise 0."""
    if shard.number:
        return 0
    return _shards_in(shard.table) if shard.table else shard.initial_shard_count


@lru_cache(maxsize=1)
def _shards_in(table: bytes) -> int:
    return len(decode_table(table).joined)
