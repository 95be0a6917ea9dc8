"""The pure rules for when a snapshot is due and which entries the log keeps."""

from types import SimpleNamespace
from typing import Any

import pytest

import rayraft.replica.snapshots.compaction_policy as policy
from rayraft.raft.quorum import UNBOUNDED_INDEX
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import SnapshotMeta
from rayraft.replica import ReplicaConfig

CONFIG = ReplicaConfig(RaftConfig(1), snapshot_entries=90, snapshot_bytes=900, snapshot_trailing_bytes=100)


def test_first_snapshot_intervals_are_staggered_across_members() -> None:
    intervals = [policy.first_interval(CONFIG, node, {7, 2, 5}, 10) for node in (2, 5, 7, 8)]
    assert [(each.max_entries, each.log_bytes) for each in intervals] == [(90, 0), (60, 300), (30, 600), (90, 0)]


@pytest.mark.parametrize(
    ("entries", "log_bytes", "is_due"), [(89, 899, False), (90, 0, True), (1, 900, True), (0, 900, False)]
)
def test_snapshot_is_due_when_new_log_entries_reach_the_count_or_byte_limit(
    entries: int, log_bytes: int, is_due: bool
) -> None:
    assert policy.is_snapshot_due(policy.Interval(10, 90, 900, log_bytes), 10 + entries) is is_due


@pytest.mark.parametrize(
    ("settings", "snapshot_mib", "free_mib", "limit_mib"),
    [
        pytest.param({}, 100, 100_000, 256, id="small state"),
        pytest.param({}, 1000, 100_000, 2000, id="large state"),
        pytest.param({}, 1000, 32_000, 1000, id="less space"),
        pytest.param({}, 1000, 5000, 256, id="scarce space"),
        pytest.param({"snapshot_bytes": 64 << 20}, 1000, 100_000, 64, id="short log"),
        pytest.param({"snapshot_bytes": 4000 << 20}, 1000, 100_000, 4000, id="long log"),
        pytest.param({"max_replay_time": None}, 1000, 100_000, 256, id="no bound on the replay"),
    ],
)
def test_log_may_grow_to_twice_the_snapshot(
    settings: dict[str, Any], snapshot_mib: int, free_mib: int, limit_mib: int
) -> None:
    config = ReplicaConfig(RaftConfig(1), **{"max_replay_time": 1.0} | settings)
    assert policy.log_limit(config, snapshot_mib << 20, free_mib << 20) == limit_mib << 20


@pytest.mark.parametrize(("sizes", "count"), [([], 0), ([1, 50, 50], 2), ([1, 101], 0), ([1, 200, 1], 1)])
def test_compaction_keeps_the_trailing_entries_that_fit_the_byte_limit(sizes: list[int], count: int) -> None:
    assert policy.trailing_entry_count(CONFIG, sizes) == count


@pytest.mark.parametrize(
    ("backlog", "uploading", "fenced", "first"),
    [
        (100, None, False, 21),
        (100, 10, False, 11),
        (101, None, False, UNBOUNDED_INDEX),
        (101, 30, False, 31),
        (100, 10, True, UNBOUNDED_INDEX),
    ],
)
def test_compaction_keeps_the_entries_that_the_archive_still_needs(
    backlog: int, uploading: int | None, fenced: bool, first: int
) -> None:
    attachment = SimpleNamespace(settings=SimpleNamespace(max_backlog_bytes=100))
    archive: Any = SimpleNamespace(
        attachment=attachment, fenced=fenced, archived_index=20, archived_bytes=5, log_bytes=5 + backlog
    )
    assert policy.first_index_for_archive(archive, SnapshotMeta(uploading, 1) if uploading else None) == first


@pytest.mark.parametrize(
    ("match", "next_index", "receiving", "witness", "first"),
    [
        pytest.param(25, 26, {}, False, 26, id="lagging"),
        pytest.param(15, 16, {}, False, UNBOUNDED_INDEX, id="needs more than the limit"),
        pytest.param(3, 4, {}, False, UNBOUNDED_INDEX, id="behind the log"),
        pytest.param(3, 4, {2: 20}, False, 21, id="receiving a snapshot"),
        pytest.param(3, 21, {}, False, 21, id="installing a snapshot"),
        pytest.param(25, 26, {}, True, UNBOUNDED_INDEX, id="witness"),
    ],
)
def test_compaction_keeps_entries_for_a_lagging_follower_up_to_a_limit(
    match: int, next_index: int, receiving: dict[int, int], witness: bool, first: int
) -> None:
    follower: Any = SimpleNamespace(match=match, next=next_index, witness=witness)
    assert policy.first_index_for_followers({2: follower}, receiving, 10, {20: 60, 30: 60}, limit=100) == first
