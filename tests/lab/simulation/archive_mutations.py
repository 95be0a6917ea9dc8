"""Planted bugs in the archive. Each is listed with the runs and the invariant that must detect it."""

from functools import partial
from math import inf

import pytest

from rayraft.archive import ownership, start_decision, timeline
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.upload import retention
from rayraft.archive.upload.audit import Auditor
from rayraft.archive.upload.snapshot_policy import SnapshotPolicy
from rayraft.archive.upload.writer import WriterSession
from rayraft.lab.simulation.archiving import scenario
from rayraft.lab.simulation.archiving.invariants import (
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
from rayraft.replica.archiving import Archiving
from rayraft.replica.proposing import Proposer
from tests.lab.simulation import archive_scenarios as scenarios
from tests.lab.simulation.support import detected, edit_method


@detected(scenarios.RANDOM_DISASTERS, RETENTION)
def retention_deletes_a_needed_segment(patch: pytest.MonkeyPatch) -> None:
    """Segments expire by their age, although the oldest restorable point replays them."""
    patch.setattr(retention, "first_needed_record", lambda oldest: oldest.number)


@detected(scenarios.RANDOM_DISASTERS, PREFIX)
def a_snapshot_forgets_the_segments_after_it(patch: pytest.MonkeyPatch) -> None:
    on_uploaded = SnapshotPolicy.on_uploaded
    patch.setattr(SnapshotPolicy, "on_uploaded", lambda self, upload: 0 * on_uploaded(self, upload))


@detected(scenarios.shards_lose_their_disks, "aligned shards", first_seed=14)
def resharding_does_not_wait_for_the_archive(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardSession, "archived_share", property(lambda self: 0.0, lambda self, share: None), raising=False)


@detected(scenarios.RANDOM_DISASTERS, LOSS_WINDOW)
def an_archived_call_is_answered_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Archiving, "_on_reply", lambda self, answer, data: answer(data))


@detected(scenarios.TAKEOVERS, ONE_WRITER)
def a_leader_ignores_the_epoch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriterSession, "_conflict", lambda self, head, position: "")


@detected(scenarios.OLD_DISKS, NEWEST_TRUTH, first_seed=1)
def stale_disks_count_as_current(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_decision, "lineage_of", lambda head, cluster_id: ownership.Lineage.CURRENT)


@detected(scenarios.RANDOM_DISASTERS, OUTAGE)
def commands_wait_for_the_store(patch: pytest.MonkeyPatch) -> None:
    must_hold = Proposer.must_hold_requests
    patch.setattr(
        Proposer,
        "must_hold_requests",
        lambda self, **options: must_hold(self, **options) or "store is down" in self._archiving._error,
    )


@detected(scenarios.RESTARTS, ORIGINAL, first_seed=1)
def a_resumed_group_uploads_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Archiving, "is_held", False)


@detected(scenarios.DAMAGE, RESTORABLE, first_seed=1)
def a_create_counts_as_proof_of_the_chain(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Auditor, "_holds_records_up_to", lambda self, head, is_just_created: True)


@detected(scenarios.CLOCK_JUMPS, POINT_IN_TIME)
def clock_jumps_are_not_recorded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(timeline, "TOLERANCE_SECONDS", inf)


@detected(scenarios.FAILING_STORE, SLOW_STORE)
def a_restore_gives_up_at_the_first_error(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scenario, "RetryingBucket", partial(RetryingBucket, patience=0.0))


@detected(scenarios.RANDOM_DISASTERS, SNAPSHOT_BUDGET)
def every_snapshot_is_uploaded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotPolicy, "_assess", lambda self, head, base, position: (True, True))


@detected(scenarios.TAKEOVERS, GROWING_TOKENS)
def a_restored_group_trusts_its_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(scenario, "bootstrap_time_after", lambda head, now, *_: int(now))


def reattaching_resets_the_lag(patch: pytest.MonkeyPatch) -> None:
    """Attaching the same archive during an outage hides its lag."""
    reset = "self._caught_up_at = self._clock(); self.wake_writer()"
    edit_method(patch, Archiving, "on_attachment_changed", "self.wake_writer()", reset)
