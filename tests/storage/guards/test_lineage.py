"""Comparing lineages, and storing them."""

from pathlib import Path

import pytest

from rayraft.errors import DamagedLog
from rayraft.storage.guards.host_watermark import HostWatermark
from rayraft.storage.guards.lineage import MAX_INCARNATIONS, DiskLineage, Position
from rayraft.storage.guards.lineage_store import LINEAGE_FILE, RECENT_LINEAGE_FILE, LineageFiles, LineageRecord
from tests.storage.support import flip

IMAGE = DiskLineage().started(11).advanced(Position(1, 5))
LATER = IMAGE.advanced(Position(1, 9))


def test_log_progress_marker_never_decreases_even_when_a_new_leader_truncates_the_log() -> None:
    steps = [(1, 1, 9, 1), (2, 0, 9, 1), (2, 3, 9, 1), (2, 3, 4, 1), (2, 3, 5, 2)]
    positions = [Position.of_log(*step) for step in steps]
    assert positions == sorted(positions)


def test_restarted_disk_is_recognized_as_a_continuation_of_all_its_earlier_states() -> None:
    assert all(LATER.started(12).extends(earlier) for earlier in (DiskLineage(), IMAGE, LATER))


def test_rolled_back_disk_is_merely_outdated_until_new_writes_make_its_history_conflict() -> None:
    assert not IMAGE.extends(LATER)
    assert not IMAGE.conflicts_with(LATER)
    assert IMAGE.started(12).advanced(Position(7, 100)).conflicts_with(LATER)


def test_two_clones_of_a_disk_started_separately_have_conflicting_histories() -> None:
    assert IMAGE.started(12).conflicts_with(IMAGE.started(13))


def test_diverged_disk_copies_are_classified_by_whether_an_election_may_separate_them() -> None:
    clone = IMAGE.started(12)
    assert not clone.fork_spans_election(LATER)
    assert clone.advanced(Position(2, 0, True)).fork_spans_election(LATER)
    undecided = IMAGE.advanced(Position(2))  # each copy may have voted for another candidate
    assert undecided.started(12).fork_spans_election(undecided.started(13))


def test_disk_restart_history_stays_bounded_in_a_crash_loop_and_still_reveals_a_rollback() -> None:
    current, stale = LATER, IMAGE
    for incarnation in range(100, 100 + 2 * MAX_INCARNATIONS):
        current, stale = current.started(incarnation), stale.started(incarnation)
    current.check()
    assert len(current.incarnations) == MAX_INCARNATIONS
    assert current.extends(LATER)
    assert not stale.extends(LATER)


def test_disk_history_is_loaded_from_the_newest_intact_file_with_a_matching_cluster_id(tmp_path: Path) -> None:
    files = LineageFiles(tmp_path)
    synced = LineageRecord(cluster_id="c", sequence=1, lineages={1: IMAGE})
    recent = LineageRecord(cluster_id="c", sequence=2, lineages={1: LATER})
    files.save(synced, sync=True)
    files.save(recent, sync=False)
    assert files.load("c") == recent
    assert files.load("recovered") == LineageRecord(cluster_id="recovered")
    flip(tmp_path / RECENT_LINEAGE_FILE, 20)
    assert files.load("c") == synced
    flip(tmp_path / LINEAGE_FILE, 20)
    with pytest.raises(DamagedLog, match="cannot prove that its disk is current"):
        files.load("c")


def test_host_watermark_file_keeps_its_values_when_reopened_until_it_is_discarded(tmp_path: Path) -> None:
    first = HostWatermark(tmp_path / "watermark")
    first.counters[0] = 7
    first.record_incarnation(11)
    second = HostWatermark(tmp_path / "watermark")
    assert (second.sequence_number, second.incarnation) == (7, 11)
    second.discard()
    assert HostWatermark(tmp_path / "watermark").incarnation == 0
    assert HostWatermark(tmp_path / "missing" / "watermark").incarnation == 0
