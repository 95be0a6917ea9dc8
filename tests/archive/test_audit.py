"""What is acknowledged as archived can be restored, and lost objects cost no history that is still there."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from rayraft.archive.ownership import create_archive
from rayraft.archive.records import encode_record, record_name
from rayraft.archive.restoring import earliest_time, point_at
from rayraft.archive.upload import audit
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import DamagedArchive, WrongArchive
from rayraft.raft.types import Entry
from tests.archive.leader import HOUR, ScriptedLeader


def leader_with_snapshots(count: int, **tuning: float) -> ScriptedLeader:
    leader = ScriptedLeader(tuning=WriterTuning(min_replay_bytes=1, replay_fraction=0.0, **tuning))  # type: ignore[arg-type]
    for _ in range(count):
        leader.run(20, leader.commit)
        leader.request_snapshot()
    leader.run(20, leader.commit)
    leader.run(2)
    assert leader.head.base is not None
    assert leader.head.base.index == leader.snapshot.index
    return leader


def assert_restores_everything(leader: ScriptedLeader) -> None:
    assert leader.restore().last_index() == len(leader.log) + 1


def lose_snapshot(leader: ScriptedLeader) -> None:
    assert leader.head.base is not None
    leader.bucket.delete([leader.head.base.part_names[0]])


LOSSES: dict[str, Callable[[ScriptedLeader], object]] = {
    "part": lose_snapshot,
    "first segment": lambda leader: leader.bucket.delete([record_name(leader.head.first_segment)]),
    "middle segment": lambda leader: leader.bucket.delete([record_name(leader.head.first_segment + 5)]),
    "newest record": lambda leader: leader.bucket.delete([record_name(leader.head.number)]),
}


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("restarts", [False, True])
def test_archive_writer_repairs_a_lost_object_and_earlier_times_stay_restorable(loss: str, restarts: bool) -> None:
    leader = leader_with_snapshots(3)
    early = point_at(leader.chain, leader.head, 1_030.0)
    LOSSES[loss](leader)
    remaining = set(leader.bucket.objects)
    if restarts:
        leader.restart()
    else:
        leader.now += 2 * WriterTuning().base_check_seconds
    assert leader.commit_durably()
    assert_restores_everything(leader)

    leader.restart()
    leader.run(60, leader.commit)
    assert remaining <= set(leader.bucket.objects)
    assert leader.restore(point_at(leader.chain, leader.head, 1_030.0)).last_index() == early.last_index + 1
    assert not leader.progress.error
    if loss != "newest record":
        [(start, end)] = leader.head.gaps
        assert 1_030.0 < start < 1_080.0 < end
        leader.restore(point_at(leader.chain, leader.head, start - 0.01))


def test_durable_call_is_not_acknowledged_until_a_lost_archived_snapshot_is_replaced() -> None:
    leader = leader_with_snapshots(1)
    lose_snapshot(leader)
    leader.restart()
    leader.failing_snapshots = 2
    assert not leader.commit_durably(max_wait=10)
    assert "000000 is missing" in leader.progress.error
    assert leader.commit_durably()
    assert_restores_everything(leader)


def check_rollback(records: int, unchecked: int) -> None:
    leader = leader_with_snapshots(1)
    assert leader.commit_durably()
    leader.run(unchecked, leader.commit)
    leader.bucket.delete([record_name(leader.head.number - back) for back in range(records)])
    leader.now += WriterTuning().check_seconds
    assert leader.commit_durably()
    assert_restores_everything(leader)


@pytest.mark.parametrize("records", [1, 3, 25, 40])
@pytest.mark.parametrize("unchecked", [0, 5])
def test_writer_repairs_a_rolled_back_bucket_before_acknowledging_the_next_durable_call(
    records: int, unchecked: int
) -> None:
    check_rollback(records, unchecked)


def test_planted_bug_skipping_the_bucket_rollback_check_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit.Auditor, "_holds_records_up_to", lambda *_: True)
    with pytest.raises(DamagedArchive, match="is missing"):
        check_rollback(3, 0)


@pytest.mark.parametrize("temporary_seconds", [2, 200], ids=["shorter than the real chain", "longer"])
def test_archive_on_a_volume_that_is_mounted_late_stays_fully_restorable(temporary_seconds: int) -> None:
    leader = ScriptedLeader(30.0)
    leader.run(100, leader.commit)
    leader.run(2)
    assert leader.head.deleted_below > 10
    volume, leader.bucket.objects = leader.bucket.objects, {}
    create_archive(leader.chain, "group", "cluster", leader.now, "Class", None, 2)
    leader.restart()
    leader.run(temporary_seconds, leader.commit)
    leader.bucket.objects, leader.may_fail_cleanup = volume, True
    leader.now += WriterTuning().check_seconds
    assert leader.commit_durably()
    assert_restores_everything(leader)


def test_old_history_is_restorable_after_a_temporarily_empty_volume_returns() -> None:
    leader = leader_with_snapshots(3)
    volume, leader.bucket.objects = leader.bucket.objects, {}
    leader.run(100, leader.commit)
    assert earliest_time(leader.chain, leader.head) > 1_080.0
    leader.bucket.objects = volume
    leader.run(100, leader.commit)
    leader.restart()
    leader.run(100)
    assert_restores_everything(leader)
    leader.restore(point_at(leader.chain, leader.head, 1_030.0))


def test_archive_writer_replaces_a_lost_snapshot_before_it_shuts_down() -> None:
    leader = leader_with_snapshots(1)
    lose_snapshot(leader)
    leader.is_final = True
    leader.run(5)
    assert (leader.progress.is_released, leader.progress.verified_index) == (True, len(leader.log))
    assert_restores_everything(leader)


def test_sequential_durable_calls_cost_about_one_object_store_request_each() -> None:
    leader = ScriptedLeader(HOUR)
    leader.run(5)
    before = leader.bucket.requests
    for _ in range(500):
        leader.now += 0.02
        assert leader.commit_durably()
    assert leader.bucket.requests - before <= 500 * 1.1


def test_restore_to_a_time_in_a_gap_left_by_a_bucket_rollback_is_rejected() -> None:
    leader = leader_with_snapshots(1)
    before = leader.chain.header(leader.head.first_segment + 2)
    header, entries = leader.chain.record(before.number + 1)
    later = [Entry(each.index + 5, each.term, each.kind, each.data) for each in entries]
    orphan = replace(header, last_index=header.last_index + 5, time=header.time + 0.2)
    leader.bucket.objects[record_name(header.number)] = encode_record(orphan, later)
    with pytest.raises(WrongArchive, match="was not kept"):
        point_at(leader.chain, leader.head, header.time + 0.1)
