"""The writer's request budget, the cost of a restore, and the writer's bugs that need an exact sequence of events."""

from functools import partial

import pytest

from rayraft.archive.records import RecordKind, record_name
from rayraft.archive.restoring import chosen_point, point_at
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import DamagedArchive, WrongArchive
from tests.archive.leader import DAY, HOUR, ScriptedLeader


def requests_during(leader: ScriptedLeader, seconds: float, command_bytes: int = 0) -> int:
    before = leader.bucket.requests
    leader.run(seconds, partial(leader.commit, command_bytes) if command_bytes else None)
    return leader.bucket.requests - before


@pytest.mark.long
@pytest.mark.parametrize("min_replay_bytes", [1, WriterTuning().min_replay_bytes], ids=["many snapshots", "default"])
def test_busy_group_sends_at_most_two_object_store_requests_per_second(min_replay_bytes: int) -> None:
    leader = ScriptedLeader(HOUR / 2, WriterTuning(part_bytes=64, min_replay_bytes=min_replay_bytes), state_bytes=500)
    for _ in range(24):
        assert requests_during(leader, 300.0, command_bytes=100) <= 2 * 300
    head = leader.head
    assert head.deleted_below > 0
    assert head.base is not None
    assert len(head.base.part_names) > 5


@pytest.mark.long
@pytest.mark.parametrize("retention", [600.0, HOUR, 7 * DAY])
def test_idle_group_sends_at_most_two_object_store_requests_per_minute(retention: float) -> None:
    leader = ScriptedLeader(retention)
    leader.run(60.0, leader.commit)
    for _ in range(3):
        assert requests_during(leader, 4 * HOUR) <= 2 * 4 * 60
    assert (leader.head.deleted_below > 0) == (retention < DAY)


@pytest.mark.long
def test_object_store_requests_per_restore_do_not_grow_with_the_archive_length() -> None:
    tuning, counts = WriterTuning(snapshot_records=20), []
    leader = ScriptedLeader(tuning=tuning)
    for seconds in (50.0, 500.0, 5_000.0):
        leader.run(seconds, leader.commit)
        leader.run(2.0)
        before = leader.bucket.requests
        assert leader.restore().last_index() == len(leader.log) + 1
        counts.append(leader.bucket.requests - before)
    assert len(leader.bucket.objects) > 5_000
    assert max(counts) <= tuning.snapshot_records + 5


def test_a_point_in_time_restore_has_exactly_the_commands_up_to_that_time() -> None:
    leader, times = ScriptedLeader(tuning=WriterTuning(snapshot_records=3)), {}
    leader.run(1.0)
    for _ in range(10):
        for _ in range(3):
            leader.now += 0.25
            leader.commit()
            times[len(leader.log)] = leader.now
        leader.run(1.0)
    leader.run(6.0)  # for a heartbeat after the last command
    for index, time in times.items():
        assert leader.restore(point_at(leader.chain, leader.head, time + 0.1)).last_index() == index + 1
        assert point_at(leader.chain, leader.head, time - 0.1).last_index == index - 1
    with pytest.raises(WrongArchive, match="its history starts at"):
        point_at(leader.chain, leader.head, 999.0)


def test_leader_that_briefly_stops_serving_resumes_archiving_without_being_fenced() -> None:
    leader = ScriptedLeader()
    for leader.is_serving in (True, False, True):
        leader.run(3.0, leader.commit)
    leader.run(2.0)
    assert (leader.fenced, leader.head.last_index) == ("", len(leader.log))


def test_the_writer_continues_after_an_unexpected_error(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = ScriptedLeader()
    leader.run(3.0, leader.commit)
    with monkeypatch.context() as patch:
        patch.setattr(leader.bucket, "create", lambda name, data: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            leader.run(3.0)
    leader.run(3.0)
    assert (leader.fenced, leader.head.last_index) == ("", len(leader.log))


def test_archive_added_to_an_existing_group_is_restorable_only_once_it_has_caught_up() -> None:
    leader = ScriptedLeader(is_new=False)
    leader.commit()
    leader.run(3.0)
    headers = map(leader.chain.header, range(leader.head.number + 1))
    assert {header.last_index for header in headers if header.base is not None} == {len(leader.log)}


def test_archive_writer_requests_another_snapshot_after_one_fails() -> None:
    leader = ScriptedLeader(is_new=False)
    leader.failing_snapshots = 2
    leader.run(60.0)
    assert leader.head.base is not None


def test_writer_uploads_its_backlog_without_pausing_after_compaction_leaves_a_log_gap() -> None:
    leader = ScriptedLeader(tuning=WriterTuning(segment_bytes=100))
    leader.run(2.0)
    leader.commit()
    leader.request_snapshot()
    leader.first_index = leader.snapshot.index + 1
    for _ in range(20):
        leader.commit(100)
    leader.run(0.5)
    assert (leader.head.kind, leader.head.last_index, len(leader.head.gaps)) == (RecordKind.SEGMENT, len(leader.log), 1)


@pytest.mark.long
@pytest.mark.parametrize("is_busy", [False, True])
def test_writer_rebuilds_a_deleted_archive_from_a_snapshot(is_busy: bool) -> None:
    leader = ScriptedLeader(HOUR)
    leader.run(20, leader.commit)
    leader.run(10)
    leader.bucket.objects.clear()
    leader.may_fail_cleanup = True
    leader.run(60 if is_busy else 2 * HOUR, leader.commit if is_busy else None)
    leader.run(8 * HOUR)
    assert not leader.cleanup_error
    assert leader.restore().last_index() == len(leader.log) + 1


def test_corrupt_newest_record_does_not_prevent_a_restore_to_an_earlier_time() -> None:
    leader = ScriptedLeader()
    leader.run(10, leader.commit)
    earlier = leader.head
    leader.run(10, leader.commit)
    leader.bucket.objects[record_name(leader.head.number)] = b"damaged"
    assert chosen_point(leader.chain, earlier.time)[1].last_index == earlier.last_index
    for time in (None, leader.now):
        with pytest.raises(DamagedArchive, match="is truncated"):
            chosen_point(leader.chain, time)
