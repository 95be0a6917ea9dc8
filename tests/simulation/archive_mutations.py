"""Planted bugs in the archive. Each is listed with the runs and the invariant that must detect it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from math import inf
from typing import Any

import pytest
from msgspec.structs import replace

from rayraft.archive import audit, ownership, restoring, retention, start_decision, timeline, writer
from rayraft.archive.audit import Auditor, AuditResult
from rayraft.archive.background import BackgroundLane, run_inline
from rayraft.archive.chain import Chain
from rayraft.archive.records import RecordHeader, record_name
from rayraft.archive.restoring import point_of
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.snapshot_policy import SnapshotPolicy
from rayraft.archive.writer import WriterSession
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.simulation import archive, archive_resume
from rayraft.lab.simulation.archive_invariants import (
    GROWING_TOKENS,
    LOSS_WINDOW,
    NEWEST_TRUTH,
    ONE_WRITER,
    ORIGINAL,
    OUTAGE,
    POINT_IN_TIME,
    PREFIX,
    RESTORABLE,
    RETENTION,
    SLOW_STORE,
    SNAPSHOT_BUDGET,
)
from rayraft.lab.simulation.resharding import ShardSession
from rayraft.machine.objects import ObjectMachine
from rayraft.raft.types import Configuration
from rayraft.replica.archiving import Archiving
from rayraft.replica.compaction import Compaction
from rayraft.replica.replica import Replica
from tests.simulation import archive_scenarios as scenarios
from tests.simulation.support import planted


@planted(scenarios.RANDOM_DISASTERS, RETENTION)
def retention_deletes_a_needed_segment(patch: pytest.MonkeyPatch) -> None:
    """Segments expire by their age, although the oldest restorable point replays them."""
    patch.setattr(retention, "first_needed_record", lambda oldest: oldest.number)


@planted(scenarios.RANDOM_DISASTERS, RETENTION)
def retention_deletes_a_needed_snapshot(patch: pytest.MonkeyPatch) -> None:
    expired = retention.expired_objects
    patch.setattr(
        retention, "expired_objects", lambda chain, head, oldest: expired(chain, head, replace(oldest, base=head.base))
    )


@planted(scenarios.RANDOM_DISASTERS, PREFIX)
def a_snapshot_forgets_the_segments_after_it(patch: pytest.MonkeyPatch) -> None:
    on_uploaded = SnapshotPolicy.on_uploaded
    patch.setattr(SnapshotPolicy, "on_uploaded", lambda self, upload: 0 * on_uploaded(self, upload))


@planted(scenarios.poison_commands_in_a_row, PREFIX)
def a_stuck_leader_archives_a_poison_command_without_its_repair(patch: pytest.MonkeyPatch) -> None:
    last_index = Archiving._last_archivable_index
    patch.setattr(
        Archiving,
        "_last_archivable_index",
        lambda self: last_index(self) if self._health.stuck is None else self._health.stuck.index - 1,
    )


@planted(scenarios.restart_during_an_outage, PREFIX)
def repairs_before_the_snapshot_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Archiving, "last_repair", lambda self, index: self._raft.log.repairs.last_repair_up_to(index))


@planted(scenarios.shards_lose_their_disks, "aligned shards", "one owner")
def resharding_does_not_wait_for_the_archive(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardSession, "archived_share", property(lambda self: 0.0, lambda self, share: None), raising=False)


@planted(scenarios.RANDOM_DISASTERS, LOSS_WINDOW)
def an_archived_call_is_answered_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Archiving, "_on_reply", lambda self, answer, data: answer(data))


@planted(scenarios.RANDOM_DISASTERS, LOSS_WINDOW)
def the_status_hides_the_lag(patch: pytest.MonkeyPatch) -> None:
    status = Archiving.status

    def without_lag(self: Archiving) -> Any:
        self._caught_up_at = self._clock()
        return status(self)

    patch.setattr(Archiving, "status", without_lag)


@planted(scenarios.RANDOM_DISASTERS, LOSS_WINDOW)
def segments_wait_for_five_intervals(patch: pytest.MonkeyPatch) -> None:
    step = WriterSession.step

    def slow_step(self: WriterSession, position: Any) -> float:
        settings = replace(position.attachment.settings, interval=5 * position.attachment.settings.interval)
        return step(self, position._replace(attachment=replace(position.attachment, settings=settings)))

    patch.setattr(WriterSession, "step", slow_step)


@planted(scenarios.deposed_leader_wakes_up, LOSS_WINDOW)
def a_deposed_leader_vouches_for_the_present(patch: pytest.MonkeyPatch) -> None:
    step = WriterSession.step
    patch.setattr(WriterSession, "step", lambda self, now: step(self, now._replace(confirmed_time=now.time)))


@planted(scenarios.TAKEOVERS, ONE_WRITER)
def a_lost_race_counts_as_a_successful_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Chain, "append", lambda self, number, record: self.bucket.create(record_name(number), record) or True)


@planted(scenarios.TAKEOVERS, ONE_WRITER)
def a_leader_ignores_the_epoch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriterSession, "_conflict", lambda self, head, position: "")


@planted(scenarios.RANDOM_DISASTERS, ONE_WRITER)
def retention_deletes_claims(patch: pytest.MonkeyPatch) -> None:
    def expired(chain: Chain, head: RecordHeader, oldest: RecordHeader) -> Iterator[list[str]]:
        yield [*map(record_name, range(head.deleted_below, retention.first_needed_record(oldest)))]

    patch.setattr(retention, "expired_objects", expired)


@planted(scenarios.TAKEOVERS, "exactly once", "linearizable reads", "stale reads")
def a_fenced_group_executes_commands(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ObjectMachine, "reject_calls", lambda self, fenced: None)


@planted(scenarios.TAKEOVERS, NEWEST_TRUTH)
def a_restore_picks_the_wrong_generation(patch: pytest.MonkeyPatch) -> None:
    """It uses the end of the previous epoch."""
    restore = archive.ArchivedDeployment._restore

    def restore_older(self: archive.ArchivedDeployment, claim: RecordHeader, image: Any) -> Any:
        older = [header for header in self.rules.headers if header.epoch < claim.epoch - 1] or [claim]
        patch.setattr(archive, "point_of", lambda url, header: point_of(url, older[-1]))
        return restore(self, claim, image)

    patch.setattr(archive.ArchivedDeployment, "_restore", restore_older)


@planted(scenarios.FAILING_STORE, NEWEST_TRUTH)
def an_unreachable_archive_looks_empty(patch: pytest.MonkeyPatch) -> None:
    newest_object = Chain.newest_object

    def forgiving(self: Chain) -> Any:
        try:
            return newest_object(self)
        except ArchiveUnavailable:
            return None

    patch.setattr(Chain, "newest_object", forgiving)


@planted(scenarios.OLD_DISKS, NEWEST_TRUTH)
def stale_disks_count_as_current(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_decision, "lineage_of", lambda head, cluster_id: ownership.Lineage.CURRENT)


@planted(scenarios.RESTARTS, NEWEST_TRUTH)
def the_archive_wins_over_newer_disks(patch: pytest.MonkeyPatch) -> None:
    _decide_with(patch, disks=())


@planted(scenarios.clone_during_an_outage, NEWEST_TRUTH)
def a_compacted_copy_is_taken_for_the_original(patch: pytest.MonkeyPatch) -> None:
    is_in_log = WriterSession._is_in_log
    patch.setattr(
        WriterSession, "_is_in_log", lambda self, head, now: is_in_log(self, head, now._replace(branch_points=()))
    )


@planted(scenarios.RANDOM_DISASTERS, OUTAGE)
def compaction_ignores_the_archive(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Compaction,
        "_compact",
        lambda self, snapshot, keep_from: self._store.compact(snapshot, max(self._store.first_index(), keep_from)),
    )


@planted(scenarios.RANDOM_DISASTERS, OUTAGE)
def the_backlog_has_no_limit(patch: pytest.MonkeyPatch) -> None:
    compact = Compaction._compact
    patch.setattr(
        Compaction,
        "_compact",
        lambda self, snapshot, first: compact(self, snapshot, min(first, self._machine.archive.archived_index + 1)),
    )


@planted(scenarios.RANDOM_DISASTERS, OUTAGE)
def a_gap_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    append = WriterSession._append
    patch.setattr(
        WriterSession,
        "_append",
        lambda self, head, position, changes, *rest: append(self, head, position, changes | {"gaps": ()}, *rest),
    )


@planted(scenarios.RANDOM_DISASTERS, OUTAGE)
def commands_wait_for_the_store(patch: pytest.MonkeyPatch) -> None:
    must_hold = Replica._must_hold_requests
    patch.setattr(
        Replica,
        "_must_hold_requests",
        lambda self, **options: must_hold(self, **options) or "store is down" in self.archiving._error,
    )


def _decide_with(patch: pytest.MonkeyPatch, **changes: Any) -> None:
    patch.setattr(archive, "decide_start", lambda facts: start_decision.decide_start(facts._replace(**changes)))


def _judge_without(patch: pytest.MonkeyPatch, **facts: object) -> None:
    patch.setattr(
        archive_resume,
        "judge_resumed",
        lambda head, group, takeover: ownership.judge_resumed(head, group._replace(**facts), takeover=takeover),
    )


@planted(scenarios.RESTARTS, ORIGINAL)
def a_resumed_group_uploads_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Archiving, "is_held", False)


@planted(scenarios.CLONES, ORIGINAL)
def a_copy_inherits_the_archive(patch: pytest.MonkeyPatch) -> None:
    _judge_without(patch, is_copy=False)


@planted(scenarios.CLONES, ORIGINAL)
def start_does_not_wait_for_the_original(patch: pytest.MonkeyPatch) -> None:
    _judge_without(patch, may_have_twin=False)


@planted(scenarios.RESTARTS, NEWEST_TRUTH)
def intact_disks_look_stale(patch: pytest.MonkeyPatch) -> None:
    _judge_without(patch, commit=0)


@planted(scenarios.takeover_after_replacements, NEWEST_TRUTH)
def the_initial_members_decide_the_quorum(patch: pytest.MonkeyPatch) -> None:
    _decide_with(patch, configuration=Configuration((1, 2, 3)))


@planted(scenarios.DAMAGE, RESTORABLE)
def a_create_counts_as_proof_of_the_chain(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Auditor, "_holds_records_up_to", lambda self, head, is_just_created: True)


@planted(scenarios.RANDOM_DISASTERS, RESTORABLE)
def the_audit_finds_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(audit, "audit", lambda chain, head: AuditResult())


@planted(scenarios.DAMAGE, RESTORABLE)
def a_shutdown_relies_on_an_earlier_audit(patch: pytest.MonkeyPatch) -> None:
    start = Auditor.start_if_due
    patch.setattr(Auditor, "start_if_due", lambda self, head, now: start(self, head, now._replace(is_final=False)))


@planted(scenarios.RANDOM_DISASTERS, RETENTION)
def a_lost_object_ends_the_history(patch: pytest.MonkeyPatch) -> None:
    continue_from = WriterSession._continue_from_snapshot

    def give_up_history(self: WriterSession, upload: Any, head: RecordHeader, position: Any) -> None:
        if self._auditor.damage is not None:
            self._changes["oldest"] = head.number + 1
        continue_from(self, upload, head, position)

    patch.setattr(WriterSession, "_continue_from_snapshot", give_up_history)


@planted(scenarios.CLOCK_JUMPS, RETENTION)
def the_wall_clock_expires_history(patch: pytest.MonkeyPatch) -> None:
    step = WriterSession.step

    def step_by_wall_clock(self: WriterSession, position: Any) -> float:
        self._elapsed_offset = position.time - self._writer.clock()
        return step(self, position)

    patch.setattr(WriterSession, "step", step_by_wall_clock)


@planted(scenarios.RANDOM_DISASTERS, RETENTION)
def an_expired_point_looks_damaged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restoring, "unless_expired", lambda chain, record: nullcontext())


@planted(scenarios.CLOCK_JUMPS, POINT_IN_TIME)
def clock_jumps_are_not_recorded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(timeline, "TOLERANCE_SECONDS", inf)


@planted(scenarios.downtime_during_an_outage, POINT_IN_TIME)
def a_backlog_is_dated_by_its_upload(patch: pytest.MonkeyPatch) -> None:
    """Entries carry only log time, which pauses while the group is down."""
    for module in (timeline, writer):
        patch.setattr(module, "reading_of", lambda entry: None)


@planted(scenarios.RANDOM_DISASTERS, POINT_IN_TIME)
def a_time_past_the_end_restores_the_latest_state(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restoring, "clock_periods", lambda head: timeline.clock_periods(replace(head, lease=0.0)))


@planted(scenarios.FAILING_STORE, SLOW_STORE)
def a_restore_gives_up_at_the_first_error(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(archive, "RetryingBucket", partial(RetryingBucket, patience=0.0))


@planted(scenarios.RANDOM_DISASTERS, SLOW_STORE)
def a_snapshot_part_blocks_the_records(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writer, "BackgroundLane", lambda run, *rest: BackgroundLane(run_inline, *rest))


@planted(scenarios.RANDOM_DISASTERS, SLOW_STORE)
def a_cleanup_error_stays(patch: pytest.MonkeyPatch) -> None:
    record = Archiving.record_cleanup_error
    patch.setattr(Archiving, "record_cleanup_error", lambda self, error: error and record(self, error))


@planted(scenarios.RANDOM_DISASTERS, SNAPSHOT_BUDGET)
def every_snapshot_is_uploaded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotPolicy, "_assess", lambda self, head, base, position: (True, True))


@planted(scenarios.TAKEOVERS, GROWING_TOKENS)
def a_restored_group_trusts_its_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(archive, "bootstrap_time_after", lambda head, now, *_: int(now))
