"""The `archive` section: its table, its idle request rate, its synthetic history and its store."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from rayraft.archive.chain import Chain
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import RecordKind, encode_record
from rayraft.archive.restoring import archived_entries
from rayraft.errors import ArchiveUnavailable, BadConfiguration
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.report.metrics import Latency
from rayraft.lab.bench.report.results import Results
from rayraft.lab.bench.report.targets import QUICK_SECTIONS
from rayraft.lab.bench.sections.archive.history import (
    count_restore_requests,
    lengthen_history,
    newest_header,
    newest_point,
)
from rayraft.lab.bench.sections.archive.restore import RestoreTimes
from rayraft.lab.bench.sections.archive.section import (
    HistoryCost,
    RoundSamples,
    WriteCost,
    archive_results,
    idle_requests_per_minute,
)
from rayraft.lab.bench.sections.archive.store import scratch_archive, with_archive_store
from rayraft.raft.types import Entry, EntryKind


def example_results(speed: float = 1.0, size: int = 10**9) -> Results:
    archived, plain = RoundSamples([0.001 / speed], [9e4 * speed], [9.5e4]), RoundSamples([0.001], [1e5], [1e5])
    cost = WriteCost(archived, plain, Latency.from_samples([0.01] * 100), 1.1 / speed, 1.7 / speed)
    history = HistoryCost(10**6, (2.0, 2.0), (25 if speed >= 1 else 26, 25))
    return archive_results("a store", cost, RestoreTimes(size, 12 / speed, (9.0, 11.0), 2.0), history, True)


def verdicts(results: Results) -> list[str]:
    return [target["met"] for target in json.loads(json.dumps(results.as_json()))["targets"].values()]


def test_each_target_is_judged() -> None:
    assert verdicts(example_results()) == ["yes"] * 6
    assert verdicts(example_results(0.5)) == ["no"] * 6
    assert verdicts(example_results(size=10**6)).count("too small") == 1
    figures = {figure.name: figure.value for figure in example_results().figures()}
    assert (figures["restore.of_baseline"], figures["restore.net_of_baseline"]) == (1.2, 1.0)
    assert "archive" not in QUICK_SECTIONS


def idle_rate(request_times: list[float]) -> float:
    clock = [0.0]
    return idle_requests_per_minute(
        lambda: sum(time <= clock[0] for time in request_times),
        lambda: clock[0],
        lambda seconds: clock.__setitem__(0, clock[0] + seconds),
    )


@pytest.mark.parametrize(("first", "period"), [(5, 35), (1, 35), (30, 35), (5, 20), (5, 2)])
def test_the_idle_rate_does_not_depend_on_the_phase(first: int, period: int) -> None:
    assert idle_rate([first + period * count for count in range(100)]) == pytest.approx(60 / period)


def test_an_idle_group_without_heartbeats_is_an_error() -> None:
    with pytest.raises(ArchiveUnavailable, match="no heartbeat"):
        idle_rate([])


def test_a_long_history_restores_the_same_entries(tmp_path: Path) -> None:
    short, long = (Chain(DirectoryBucket(str(tmp_path / name))) for name in ("short", "long"))
    first, entries = create_archive(short, "group", "id", 1.0, "KeyValue", b"class", 7), [Entry(1, 1, EntryKind.NOOP)]
    assert first is not None
    segment = first.successor(RecordKind.SEGMENT, last_index=1, last_term=1, first_segment=1, last_segment=1)
    short.append(1, encode_record(segment, entries))
    lengthen_history(tmp_path / "short", tmp_path / "long", 30)
    assert [header.number for header, _ in long.records(range(32))] == [*range(newest_header(long).number + 1)]
    assert list(archived_entries(long, newest_point(long))) == [entries]
    assert count_restore_requests(tmp_path / "long") == count_restore_requests(tmp_path / "short") == 4


def test_only_the_scratch_prefix_is_deleted(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("data")
    plan = Plan.from_options(archive=tmp_path)
    with with_archive_store(plan, ["archive"], None) as same, scratch_archive(same) as url:
        assert DirectoryBucket(url).create("a/b", b"")
        assert Path(url).parent == tmp_path
    assert [path.name for path in tmp_path.iterdir()] == ["other"]
    with with_archive_store(replace(plan, archive=None), ["archive"], "head:6379") as remote:
        assert remote.archive is None


def test_a_bad_store_is_rejected_before_the_run() -> None:
    with pytest.raises(BadConfiguration, match="not supported"):
        Plan.from_options(archive="ftp://bucket")
