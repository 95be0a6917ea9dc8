"""The workload section combines properties with options, and runs and verifies workload files."""

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.bench.sections.workloads import check_workloads, prepare_runs, ycsb
from rayraft.errors import BadConfiguration
from tests.bench.support import Call, Store

MIXED = """recordcount=60
operationcount=300
threadcount=3
readproportion=1
updateproportion=1
insertproportion=1
scanproportion=1
readmodifywriteproportion=1
fieldlengthdistribution=uniform
exporter=json
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "mixed").write_text(MIXED)
    return tmp_path / "mixed"


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    store = Store()
    monkeypatch.setattr(Plan, "start_group", lambda *_: nullcontext(store))
    yield store
    store.pool.shutdown()


def run(file: Path) -> Results:
    return ycsb(Plan.from_options(workload=[file]), ProgressDisplay(Console(quiet=True)))


def test_workload_file_runs_every_operation_type(file: Path, store: Store) -> None:
    results = run(file)
    measured = results.details["rows"]["mixed"]
    assert results.intact
    assert (measured.operations, measured.width, measured.errors) == (300, 3, {})
    assert {row.name.strip() for row in results.rows} >= {"read", "update", "insert", "scan", "read-modify-write"}
    assert len(store.data) == 60 + measured.latency["insert"].count
    assert "user6284781860667377211" in store.data
    assert len({*map(len, store.data.values())}) > 10


def test_a_scan_that_misses_its_first_record_is_detected(file: Path, store: Store) -> None:
    store.scan_range = Call(lambda *_: [], store.pool)
    assert not run(file).intact


def test_benchmark_options_override_workload_file_properties(file: Path) -> None:
    (prepared,) = prepare_runs(Plan.from_options(workload=[file], clients=5, value_size=64))
    assert (prepared.load.style, prepared.load.width, prepared.record_sizes) == (ClientStyle.CLOSED, 5, [64])
    assert (prepared.load.operations, prepared.load.seconds) == (300, None)


def test_ycsb_target_property_sets_the_request_rate_unless_the_rate_option_is_given(file: Path) -> None:
    for rate, expected in ((None, 50), (70, 70)):
        (prepared,) = prepare_runs(Plan.from_options(workload=[file], properties="target=50", rate=rate))
        assert prepared.plan.rate == expected
        assert "threadcount is ignored" in prepared.warnings[-1]


def test_ignored_properties_and_options_are_logged_before_the_run(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    check_workloads(Plan.from_options(workload=[file], records=9, seconds=1))
    for warning in ("'exporter' is not supported", "--records is ignored", "--seconds is ignored"):
        assert warning in caplog.text


@pytest.mark.parametrize(
    ("properties", "message"),
    [({"threadcount": 61}, "at least 61 records"), ({"fieldlength": 9_000_000}, "at most 16")],
)
def test_workload_with_too_many_threads_or_oversized_records_is_rejected(
    file: Path, properties: dict[str, Any], message: str
) -> None:
    with pytest.raises(BadConfiguration, match=message):
        check_workloads(Plan.from_options(workload=[file], properties=properties))
