"""A point-in-time restore has exactly the commands up to the requested time, or is refused."""

from types import SimpleNamespace

import pytest

from rayraft.archive import restoring, timeline
from rayraft.archive.records import MAX_CLOCK_STEPS
from rayraft.archive.restoring import chosen_point, point_at
from rayraft.archive.timeline import BatchTimes
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.archive.verification import verify_archive
from rayraft.errors import WrongArchive
from rayraft.machine.wire.requests import CommandBatch
from tests.archive.leader import DAY, HOUR, ScriptedLeader

Moments = list[tuple[float, int]]  # a true time, and the last index at that time


def write(leader: ScriptedLeader, count: int, *, uploads: bool = True) -> Moments:
    moments = []
    for _ in range(count):
        leader.now += 1.0
        leader.commit()
        moments.append((leader.now + 0.25, len(leader.log)))
        if uploads:
            leader.run(1.0)
    leader.now += 1.0
    return moments


def assert_exact(leader: ScriptedLeader, moments: Moments) -> None:
    for time, index in moments:
        point = point_at(leader.chain, leader.head, time)
        commands = [entry.index for entry in leader.log[: point.last_index] if entry.data]
        assert (commands[-1], point.time) == (index, time)


def assert_refused(leader: ScriptedLeader, moments: Moments) -> None:
    for time, _ in moments:
        with pytest.raises(WrongArchive, match="clock jumped"):
            point_at(leader.chain, leader.head, time)


def check_wrong_clock(error: float, changes_leader: bool, uploads: bool, segment_bytes: int = 1 << 20) -> None:
    leader, moments = ScriptedLeader(tuning=WriterTuning(segment_bytes=segment_bytes)), []
    leader.run(1.0)
    for leader.clock_error in (0.0, error, 0.0):
        if changes_leader:
            leader.restart()
        moments.append(write(leader, 5, uploads=uploads))
    if changes_leader:
        leader.restart()
    leader.run(40.0)
    assert_exact(leader, moments[0][:-1] + moments[2])
    assert_refused(leader, moments[1][1:-1])
    assert not verify_archive(leader.chain).damage


@pytest.mark.parametrize("error", [600.0, 400 * DAY, -600.0])
@pytest.mark.parametrize("changes_leader", [False, True])
@pytest.mark.parametrize(("uploads", "segment_bytes"), [(True, 1 << 20), (False, 1 << 20), (False, 100)])
def test_point_in_time_restore_is_rejected_only_for_the_period_when_the_clock_was_wrong(
    error: float, changes_leader: bool, uploads: bool, segment_bytes: int
) -> None:
    check_wrong_clock(error, changes_leader, uploads, segment_bytes)


def test_planted_bug_ignoring_clock_jumps_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeline, "TOLERANCE_SECONDS", DAY)
    with pytest.raises(AssertionError):
        check_wrong_clock(600.0, changes_leader=False, uploads=True)


def test_restore_to_a_time_repeated_by_a_backward_clock_jump_is_rejected() -> None:
    leader = ScriptedLeader()
    first = write(leader, 20)
    leader.clock_error = -10.0
    write(leader, 20)
    leader.run(10)
    assert_exact(leader, first[:10])
    assert_refused(leader, first[-3:])


def test_restore_to_a_time_skipped_by_a_forward_clock_jump_is_rejected() -> None:
    leader = ScriptedLeader()
    before = write(leader, 5)
    leader.clock_error = HOUR
    after = write(leader, 5)
    assert_exact(leader, before)
    assert_refused(leader, after[1:])


@pytest.mark.parametrize("dates_entries", [True, False], ids=["dated", "written by an older version"])
def test_backlog_uploaded_after_downtime_keeps_its_original_timestamps(dates_entries: bool) -> None:
    leader = ScriptedLeader()
    leader.dates_entries = dates_entries
    moments = write(leader, 3) + write(leader, 10, uploads=False)
    moments.append((leader.now + HOUR / 2, len(leader.log)))
    leader.restart(downtime=HOUR)
    leader.run(10)
    assert_exact(leader, moments)


@pytest.mark.parametrize("segment_bytes", [1 << 20, 100])
def test_restore_to_a_time_when_archiving_was_off_is_rejected_if_entries_lack_timestamps(segment_bytes: int) -> None:
    leader = ScriptedLeader(tuning=WriterTuning(segment_bytes=segment_bytes))
    before = write(leader, 3)
    leader.restart(downtime=60)
    leader.dates_entries = False
    unknown = write(leader, 10, uploads=False)
    leader.restart(downtime=60)
    known = write(leader, 10, uploads=False)
    leader.run(10)
    assert_exact(leader, before[:-1] + known)
    for time, _ in unknown:
        with pytest.raises(WrongArchive, match="while the archive was off"):
            point_at(leader.chain, leader.head, time)


def test_restore_to_the_last_archived_time_before_a_log_gap_returns_that_state(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = ScriptedLeader()
    write(leader, 2)
    before = leader.head
    write(leader, 2, uploads=False)
    leader.request_snapshot()
    leader.first_index = leader.snapshot.index + 1
    leader.commit()
    monkeypatch.setattr(leader, "entries", lambda low, high, max_bytes: [])  # as if compacted during the upload
    while not leader.head.gaps:
        leader.writer.step()
    assert point_at(leader.chain, leader.head, before.time).last_index == before.last_index


def test_restore_to_a_time_before_the_oldest_tracked_clock_jump_is_rejected() -> None:
    leader = ScriptedLeader()
    [early] = write(leader, 1)
    for _ in range(MAX_CLOCK_STEPS + 1):
        leader.clock_error += 100
        write(leader, 1)
    assert len(leader.head.clock_steps) == MAX_CLOCK_STEPS
    with pytest.raises(WrongArchive, match="its history starts at"):
        point_at(leader.chain, leader.head, early[0])


def use_clocks_of(leader: ScriptedLeader, monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = SimpleNamespace(time=lambda: leader.now, monotonic=lambda: leader.now, sleep=leader.run)
    monkeypatch.setattr(restoring, "clocks", clocks)


def test_restore_waits_until_a_live_writer_has_archived_the_target_time(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = ScriptedLeader()
    use_clocks_of(leader, monkeypatch)
    leader.run(100)
    leader.commit()
    time = leader.now + 20
    _, point = chosen_point(leader.chain, time)
    assert (point.last_index, point.time) == (len(leader.log), time)


def test_restore_past_the_last_record_of_an_unresponsive_writer_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = ScriptedLeader()
    use_clocks_of(leader, monkeypatch)
    write(leader, 3)
    leader.is_serving = False
    with pytest.raises(WrongArchive, match="it ends at"):
        chosen_point(leader.chain, leader.now + 1)


def test_restore_to_a_time_after_a_clean_shutdown_returns_the_final_state() -> None:
    leader = ScriptedLeader()
    write(leader, 3)
    leader.is_final = True
    leader.run(2)
    head, point = chosen_point(leader.chain, leader.now + DAY)
    assert (point.last_index, point.time) == (len(leader.log), head.time)


def test_batch_times_struct_has_the_same_fields_as_command_batch() -> None:
    assert BatchTimes.__struct_fields__ == CommandBatch.__struct_fields__
