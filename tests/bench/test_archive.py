"""The `archive` section: its table, its idle request rate, its synthetic history and its store."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from rayraft.archive.chain import Chain
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import RecordKind, encode_record
from rayraft.archive.restoring import archived_entries
from rayraft.bench.plan import Plan
from rayraft.bench.quick import QUICK_SECTIONS
from rayraft.bench.report.results import Results
from rayraft.bench.sections.archive.history import (
    count_restore_requests,
    lengthen_history,
    newest_header,
    newest_point,
)
from rayraft.bench.sections.archive.section import (
    idle_requests_per_minute,
)
from rayraft.bench.sections.archive.store import scratch_archive, with_archive_store
from rayraft.errors import ArchiveUnavailable, BadConfiguration
from rayraft.raft.types import Entry, EntryKind
from tests.bench.support import example_archive_results


def verdicts(results: Results) -> list[str]:
    return [target["met"] for target in json.loads(json.dumps(results.as_json()))["targets"].values()]


def test_archive_benchmark_reports_whether_each_performance_target_is_met() -> None:
    assert verdicts(example_archive_results()) == ["yes"] * 6
    assert verdicts(example_archive_results(0.5)) == ["no"] * 6
    assert verdicts(example_archive_results(size=10**6)).count("too small") == 1
    figures = {figure.name: figure.value for figure in example_archive_results().figures()}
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
def test_idle_request_rate_does_not_depend_on_when_sampling_starts(first: int, period: int) -> None:
    assert idle_rate([first + period * count for count in range(100)]) == pytest.approx(60 / period)


def test_idle_rate_measurement_raises_if_the_archive_gets_no_heartbeat() -> None:
    with pytest.raises(ArchiveUnavailable, match="no heartbeat"):
        idle_rate([])


def test_padding_an_archive_changes_neither_the_restored_entries_nor_the_request_count(tmp_path: Path) -> None:
    short, long = (Chain(DirectoryBucket(str(tmp_path / name))) for name in ("short", "long"))
    first, entries = create_archive(short, "group", "id", 1.0, "KeyValue", b"class", 7), [Entry(1, 1, EntryKind.NOOP)]
    assert first is not None
    segment = first.successor(RecordKind.SEGMENT, last_index=1, last_term=1, first_segment=1, last_segment=1)
    short.append(1, encode_record(segment, entries))
    lengthen_history(tmp_path / "short", tmp_path / "long", 30)
    assert [header.number for header, _ in long.records(range(32))] == [*range(newest_header(long).number + 1)]
    assert list(archived_entries(long, newest_point(long))) == [entries]
    assert count_restore_requests(tmp_path / "long") == count_restore_requests(tmp_path / "short") == 4


def test_scratch_archive_cleanup_deletes_only_its_own_prefix(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("data")
    plan = Plan.from_options(archive=tmp_path)
    with with_archive_store(plan, ["archive"], None) as same, scratch_archive(same) as url:
        assert DirectoryBucket(url).create("a/b", b"")
        assert Path(url).parent == tmp_path
    assert [path.name for path in tmp_path.iterdir()] == ["other"]
    with with_archive_store(replace(plan, archive=None), ["archive"], "head:6379") as remote:
        assert remote.archive is None


def test_unsupported_archive_url_is_rejected_before_the_run() -> None:
    with pytest.raises(BadConfiguration, match="not supported"):
        Plan.from_options(archive="ftp://bucket")
