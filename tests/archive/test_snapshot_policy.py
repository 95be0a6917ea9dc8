"""The bill follows the change, and the replay after the newest snapshot stays bounded."""

from pathlib import Path

import pytest

from benchmarks.archive_cost import MONTH, monthly_bill
from benchmarks.archive_model import SteadyLeader, SteadyLoad
from benchmarks.archive_replay import archive_until_next_snapshot, time_restore
from rayraft.archive.bundles import parse_bundle_name
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.bench.sections.archive.history import newest_header, newest_point
from rayraft.machine.calls import decode_results
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import Status
from tests.archive.leader import HOUR, ScriptedLeader

GB = 10**9


def snapshot_count(leader: ScriptedLeader) -> int:
    return sum(name.endswith("/class") for name in leader.bucket.objects)


def call_durably(leader: ScriptedLeader, calls: int, per_second: float) -> None:
    for _ in range(calls):
        leader.now += 1 / per_second
        assert leader.commit_durably()
    leader.run(2.0)


@pytest.mark.long
def test_archiving_1_gb_at_one_put_per_second_stays_within_the_monthly_budget() -> None:
    bill = monthly_bill(SteadyLoad(GB, 1.0), scale=300)
    assert 30 * GB < bill.uploaded_bytes <= 50 * GB
    assert 7 * GB < bill.stored_bytes <= 15 * GB
    assert MONTH < bill.requests <= 1.3 * MONTH


@pytest.mark.long
def test_planted_bug_snapshotting_every_ten_minutes_exceeds_the_upload_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WriterTuning, "max_replay_records", lambda self, size: self.snapshot_records)
    assert monthly_bill(SteadyLoad(GB, 1.0), scale=300).uploaded_bytes > 1_000 * GB


@pytest.mark.long
def test_restore_with_the_longest_log_replay_needs_few_requests(tmp_path: Path) -> None:
    leader = archive_until_next_snapshot(tmp_path, state_bytes=3 << 20, value_bytes=10_000, rate=1.0)
    point = newest_point(leader.chain)
    records, bundle_records = point.last_segment - point.first_segment, WriterTuning().bundle_records
    assert records > 2_000
    assert time_restore(leader, point).requests <= 2 * records / bundle_records + bundle_records + 5


@pytest.mark.long
def test_retention_deletes_old_records_and_bundles_of_a_low_traffic_group() -> None:
    leader = SteadyLeader(SteadyLoad(1 << 20, 0.1, HOUR), WriterTuning(snapshot_records=10**6), 10**6)
    while leader.seconds < 5 * HOUR:
        leader.step()
    head = newest_header(leader.chain)
    assert head.deleted_below > 0.6 * head.number
    bundles = [*filter(None, map(parse_bundle_name, leader.bucket.objects))]
    assert min(bundle.last for bundle in bundles) >= head.deleted_below


@pytest.mark.long
def test_frequent_durable_calls_do_not_trigger_extra_snapshot_uploads_of_a_large_state() -> None:
    leader = ScriptedLeader(is_new=False, state_bytes=10 << 20)
    leader.run(5.0)
    call_durably(leader, 4_000, per_second=200)
    assert snapshot_count(leader) == 1


def test_a_tiny_state_gets_at_most_one_snapshot_per_minute() -> None:
    leader = ScriptedLeader(tuning=WriterTuning(snapshot_records=180))  # a tenth, so the minute lasts 6 s
    call_durably(leader, 2_000, per_second=200)
    assert snapshot_count(leader) == 1 + 2


@pytest.mark.parametrize(
    "tuning", [WriterTuning(snapshot_records=50), WriterTuning(min_replay_bytes=500_000, snapshot_request_delay=1.0)]
)
def test_log_growth_under_previous_leaders_counts_toward_the_next_snapshot(tuning: WriterTuning) -> None:
    leader = ScriptedLeader(tuning=tuning)
    for _ in range(8):
        leader.run(10.0, lambda: leader.commit(10_000))
        leader.restart()
    assert snapshot_count(leader) == 1 + 1


@pytest.mark.long
def test_frequent_elections_do_not_keep_old_segments_from_expiring() -> None:
    leader = ScriptedLeader(HOUR)
    for _ in range(20):
        leader.commit()
        leader.run(HOUR / 4)
        leader.restart()
    assert leader.head.deleted_below > leader.head.number / 3


def test_stale_snapshot_that_barely_shortens_replay_is_not_uploaded() -> None:
    leader = ScriptedLeader(tuning=WriterTuning(snapshot_records=50))
    leader.run(5.0, leader.commit)
    leader.request_snapshot()
    stale = leader.snapshot
    leader.run(60.0, leader.commit)
    assert snapshot_count(leader) == 1 + 1
    assert newest_point(leader.chain).base.index > stale.index


def test_cost_model_generates_put_commands_that_apply_successfully() -> None:
    machine, leader = ReplicatedMachine(ObjectMachine(KeyValue)), SteadyLeader(SteadyLoad(0, 1.0), WriterTuning(), 1)
    replies = [data for entry in leader.entries(1, 3, 1 << 20) for _, data in machine.apply(entry)]
    assert [data[0] for data in replies] == [Status.OK] * 3
    assert decode_results(replies[-1][1:]) == [None]


def test_small_snapshot_is_uploaded_only_on_request_and_then_at_once() -> None:
    leader = ScriptedLeader()
    call_durably(leader, 3, 1.0)
    before = snapshot_count(leader)
    leader.request_snapshot()
    leader.run(100.0)
    assert snapshot_count(leader) == before
    assert leader.commit_durably()
    leader.commit()
    leader.request_snapshot()
    leader.wanted_snapshot_index = len(leader.log)
    leader.run(0.001)
    assert leader.progress.snapshot_index == leader.restore().snapshot().index == len(leader.log)
    leader.commit()
    leader.request_snapshot()
    leader.run(100.0)
    assert snapshot_count(leader) == before + 1


def test_snapshot_with_another_hash_seed_is_uploaded_at_once_and_only_once() -> None:
    leader = ScriptedLeader()
    assert leader.commit_durably()
    leader.request_snapshot()
    leader.seed_number = 2
    leader.run(0.001)
    base = leader.head.base
    assert base is not None
    assert (base.index, base.seed_number) == (leader.snapshot.index, 2)
    leader.commit()
    leader.request_snapshot()
    leader.run(10.0)
    assert leader.head.base == base


def test_new_leader_replaces_a_wanted_snapshot_that_predates_its_claim() -> None:
    leader = ScriptedLeader()
    assert leader.commit_durably()
    leader.request_snapshot()
    assert leader.commit_durably()
    leader.restart()
    leader.wanted_snapshot_index = leader.snapshot.index
    leader.run(2.0)
    assert leader.progress.snapshot_index >= leader.wanted_snapshot_index
    assert leader.progress.snapshot_term == leader.term
