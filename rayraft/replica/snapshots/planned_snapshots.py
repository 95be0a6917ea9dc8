"""Snapshots that spare a replay: before a planned stop, after a change of packages, and when a small object is idle.

A command may have used something that cannot be observed, such as an environment variable. So the commands of a user's
class are soon followed by a snapshot, which keeps their effect, or by a digest, with which a replay must agree.
"""

from collections.abc import Callable

import msgspec

from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.reads import FOREVER
from rayraft.replica.faults.divergence_check import DivergenceCheck
from rayraft.replica.faults.replay_check import ReplayCheck
from rayraft.replica.shared import Shared
from rayraft.replica.snapshots.compaction import Compaction

TICK_SECONDS = 0.25  # idleness is sampled, so that it costs a command nothing
MAX_IDLE_SNAPSHOT_BYTES = 32 << 20
MAX_IDLE_SNAPSHOT_TIME_SHARE = 0.03
MAX_SAVED_UP_SECONDS = 60.0  # whose unused share later idle snapshots may spend
UPLOADED_SNAPSHOT_INTERVAL_SECONDS = 60.0  # between idle snapshots, if an archive has to upload each one
BUSY_DIGEST_INTERVAL_SECONDS = 1.0
MAX_BUSY_DIGEST_TIME_SHARE = 0.01
LEADER_LAG_SECONDS = 1.0  # the leader goes last, so that the comparison for its snapshot verifies all of them
RETRY_SECONDS = 30.0  # after a snapshot for changed packages has failed
AWAITED_SECONDS = 5.0  # after a call of `advance`, for which its caller counts as waiting
HALTED_MESSAGE = "the node is halted"


class SnapshotProgress(msgspec.Struct, frozen=True):
    """How far a node is with the snapshot that an operator waits for. It is sent by field name."""

    leader_term: int = 0  # 0 unless it leads
    last_index: int = 0
    applied: int = 0
    is_waiting_for_log: bool = False
    unverified_index: int = 0
    is_recorded: bool = False
    error: str = ""  # why waiting longer would not help
    is_working: bool = False  # on a snapshot or a digest, which the node itself abandons if it hangs


class PlannedSnapshots:
    """Requests snapshots from `Compaction`, whose invariants apply to them too.

    1. While ``holds_commands``, a leader proposes no request or timer, but still compares states.
    2. A hold expires, so the group outlives an operator that dies during a stop.
    3. Only a command of a user's class makes an idle snapshot or a digest due, and at most one of each.
    4. A healthy node requests snapshots, whatever their size, until it has one at `ReplayCheck.snapshot_goal`.
    """

    def __init__(
        self, shared: Shared, compaction: Compaction, divergence_check: DivergenceCheck, replay_check: ReplayCheck
    ) -> None:
        self._raft = shared.raft
        self._store = shared.log_store
        self._compaction = compaction
        self._archive = shared.machine.archive
        self._health = shared.health
        self._divergence_check = divergence_check
        self._replay_check = replay_check
        self.holds_commands, self._hold_until = False, 0.0
        self.index_to_verify = 0  # of another node's snapshot, or of the last command
        self._requested_goal, self._awaited_until = 0, -FOREVER
        self._idle_delay = shared.config.idle_snapshot_delay
        self._seen_command_index = 0
        self._idle_at, self._last_idle_at = FOREVER, -FOREVER
        self._spent_until = -FOREVER  # idle snapshots before the last one have used their share up to this time
        self._seen_goal = self._reached_goal = 0
        self._retry_at, self._verify_at = 0.0, FOREVER
        self.on_goal_reached: Callable[[], None] = lambda: None
        self.next_tick = 0.0  # `tick` is called in the first turn after this
        self.next_deadline = FOREVER  # when it needs such a turn

    def tick(self) -> None:
        now = self._raft.now
        self.next_tick, self.next_deadline = now + TICK_SECONDS, FOREVER
        if self.holds_commands and now >= self._hold_until:
            self.hold_commands(0.0)
        self._compaction.request_snapshot_if_left_alone()
        if self._idle_delay is not None:
            self._snapshot_if_idle(now, self._idle_delay)
            self._compare_after_commands(now)
        if self._replay_check.snapshot_goal > self._reached_goal or self._verify_at < FOREVER:
            self._snapshot_for_replay_check(now)

    # --- before a stop ------------------------------------------------------------------------------------------------

    def hold_commands(self, until: float) -> None:
        """Keep commands and timers out of the log until this time, which replaces that of an earlier call."""
        self.holds_commands, self._hold_until = until > self._raft.now, until
        self._divergence_check.staggers = not self.holds_commands  # no command needs a free majority

    @property
    def is_awaited(self) -> bool:
        """Whether an operator or a reply is waiting for a snapshot. An operator waits for this node's digest too."""
        return self._raft.now < self._awaited_until or self._compaction.is_awaited_by_replies

    def advance(self, goal: int, index_to_verify: int) -> SnapshotProgress:
        """Work toward a recorded snapshot at ``goal`` or later, if it is not 0. Call this until it succeeds or fails.

        A leader also starts a comparison that covers ``index_to_verify``.
        """
        raft = self._raft
        self._awaited_until = raft.now + AWAITED_SECONDS
        if raft.leading is not None:
            raft.leading.heartbeat_due = raft.now  # followers learn the commit index from it
            self.index_to_verify = min(index_to_verify, raft.log.applied)
            self._divergence_check.has_work = True
        progress = SnapshotProgress(
            leader_term=raft.term if raft.is_leader else 0,
            last_index=raft.log.last,
            applied=raft.log.applied,
            is_waiting_for_log=raft.log.applied < goal and raft.apply_limit == UNBOUNDED_INDEX,
            unverified_index=self._compaction.unverified_snapshot_index,
            is_recorded=self._store.snapshot().index >= goal,
            is_working=self._compaction.is_writing_snapshot or self._divergence_check.digester.busy,
        )
        if self._health.halted is not None:
            return msgspec.structs.replace(progress, error=HALTED_MESSAGE)
        if progress.is_recorded or raft.log.applied < goal or self._compaction.is_saving_snapshot:
            return progress
        if (error := self._take_failure(goal)) is not None:
            return msgspec.structs.replace(progress, error=error)
        if progress.unverified_index < goal:
            self._requested_goal = goal
            self._compaction.request_snapshot()
        return progress

    def _take_failure(self, goal: int) -> str | None:
        """Return why the snapshot for ``goal`` has failed, if it has. A failed save is reported once, then retried."""
        compaction = self._compaction
        if compaction.unverified_snapshot_index >= goal:
            return "no majority has confirmed its state" if self._has_failed_verification() else None
        if self._requested_goal == goal and compaction.last_snapshot_error:
            self._requested_goal = 0
            return compaction.last_snapshot_error
        return None

    def _has_failed_verification(self) -> bool:
        check, index = self._divergence_check, self._compaction.unverified_snapshot_index
        return check.verified_index < index <= check.last_decided_index and not check.digester.busy

    # --- after a change of packages -----------------------------------------------------------------------------------

    def archive_goal(self, base_term: int) -> int:
        """Return the index that an archive's snapshot, which is now from ``base_term``, must reach."""
        return self._replay_check.archive_goal(base_term)

    def _snapshot_for_replay_check(self, now: float) -> None:
        """The leader does not go last, because the archive needs its snapshot. It compares again for the others."""
        raft, compaction, goal = self._raft, self._compaction, self._replay_check.snapshot_goal
        if self._health.halted is not None or not raft.leader:
            return
        if goal != self._seen_goal:
            self._seen_goal, self._retry_at = goal, now
        if now >= self._verify_at:
            self._verify_at = FOREVER
            if raft.is_leader and len(raft.progress) > 1:
                self.index_to_verify, self._divergence_check.has_work = raft.log.applied, True
        if self._reached_goal < goal <= self._store.snapshot().index:
            self._reached_goal = goal
            self.on_goal_reached()
        is_needed = goal > max(self._reached_goal, compaction.unverified_snapshot_index)
        if is_needed and now >= self._retry_at and not compaction.is_saving_snapshot:
            self._retry_at, self._verify_at = now + RETRY_SECONDS, now + LEADER_LAG_SECONDS
            compaction.request_snapshot()
        if now < self._retry_at:
            self.next_deadline = self.next_tick

    # --- after commands -----------------------------------------------------------------------------------------------

    def _snapshot_if_idle(self, now: float, delay: float) -> None:
        compaction, index = self._compaction, self._replay_check.last_command_index
        if index != self._seen_command_index:
            self._seen_command_index = index
            self._idle_at = max(now + delay, self._earliest_idle_snapshot())
        due = self._idle_at + LEADER_LAG_SECONDS if self._raft.is_leader else self._idle_at
        self.next_deadline = max(due, self.next_tick) if now < due else FOREVER
        if now < due or not self._raft.leader or compaction.is_saving_snapshot or compaction.is_snapshot_in_use:
            return
        if self._divergence_check.digester.busy:  # its duration tells whether the state is small
            self.next_deadline = self.next_tick
            return
        is_needed = index > max(self._store.snapshot().index, compaction.unverified_snapshot_index)
        # Replacing a snapshot that cannot be verified would postpone the compaction forever.
        if is_needed and not self._has_failed_verification() and compaction.is_state_small(MAX_IDLE_SNAPSHOT_BYTES):
            self._spent_until = max(self._earliest_idle_snapshot(), now - MAX_SAVED_UP_SECONDS)
            self._last_idle_at = self._idle_at
            compaction.request_snapshot(is_idle=True)
        self._idle_at = FOREVER

    def _earliest_idle_snapshot(self) -> float:
        """An archive chooses its snapshots itself, but needs every one from which a lone replica has continued."""
        paid_at = self._spent_until + self._compaction.snapshot_seconds / MAX_IDLE_SNAPSHOT_TIME_SHARE
        is_uploaded = self._archive.attachment is not None and self._compaction.reloaded_index > 0
        return max(paid_at, self._last_idle_at + UPLOADED_SNAPSHOT_INTERVAL_SECONDS) if is_uploaded else paid_at

    def _compare_after_commands(self, now: float) -> None:
        """On the leader, ask for a comparison if there has been a command since the last one."""
        check = self._divergence_check
        index = self._replay_check.last_command_index
        if not self._raft.is_leader or index <= check.latest_digest_index:
            return
        due = check.time_for_next_comparison(BUSY_DIGEST_INTERVAL_SECONDS, MAX_BUSY_DIGEST_TIME_SHARE)
        if now < due:
            self.next_deadline = min(self.next_deadline, max(due, self.next_tick))
            return
        self.index_to_verify = max(self.index_to_verify, index)
        check.has_work = True
