"""Sample counts in every output, CSV files and HdrHistogram logs."""

import csv
import json
import math
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from rayraft.bench.plan import Plan
from rayraft.bench.report.metrics import Latency
from rayraft.bench.report.report import Report, plan_settings_as_json
from rayraft.bench.report.results import TOO_FEW_SAMPLES_FOOTNOTE, Results, Row
from tests.bench.support import SURROUNDINGS, everything, text

pytestmark = pytest.mark.long


def milliseconds(count: int) -> Latency:
    return Latency.from_samples(number / 1000 for number in range(1, count + 1))


def report_of(*latencies: Latency) -> Report:
    results = [Results("title", [Row("put", one.table_cells("put"))], details={"put": one}) for one in latencies]
    repeats = [{"test": replace(one, period=(1.7e9 + at, 1.7e9 + at + 1))} for at, one in enumerate(results)]
    return Report(SURROUNDINGS, plan_settings_as_json(Plan()), repeats)


@pytest.mark.parametrize(("name", "needed"), [("p50", 2), ("p95", 20), ("p99", 100)])
def test_percentile_is_nan_with_too_few_samples(name: str, needed: int) -> None:
    assert math.isnan(getattr(milliseconds(needed - 1), name))
    assert getattr(milliseconds(needed), name) < milliseconds(needed).max


def test_exports_show_the_sample_count_and_omit_undersampled_percentiles(tmp_path: Path) -> None:
    report = report_of(milliseconds(57))
    shown = " ".join(text(report.results("test").table()).split())
    assert "- 57.0 ms 57" in shown
    assert TOO_FEW_SAMPLES_FOOTNOTE in shown
    assert [(row["figure"], row["samples"]) for row in report.rows()] == [("put.p50", 57)]
    saved = json.loads(json.dumps(report.as_json(), allow_nan=False))
    assert saved["repeats"][0]["test"]["put"]["p99"] is None
    assert saved["figures"]["test.put.p50"]["samples"] == [57]
    report.save_csv(tmp_path / "a.csv")
    rows = csv.DictReader((tmp_path / "a.csv").read_text().splitlines())
    cells = {row["column"]: (row["value"], row["samples"]) for row in rows}
    assert (cells["p50"], cells["p99"]) == (("0.029", "57"), ("", "57"))


def test_every_latency_percentile_row_has_a_sample_count() -> None:
    for section in (
        "sequential",
        "batched",
        "open-loop",
        "curve",
        "processes",
        "reads",
        "failover",
        "peers",
        "coordination",
    ):
        for row in everything(1.0)[section].rows:
            for column, cell in row.cells.items():
                if column in ("p50", "p99") and getattr(cell, "unit", None) == "s":
                    assert row.percentiles, (section, row.name)


def test_rounds_with_few_samples_are_pooled_to_compute_percentiles() -> None:
    combined = Latency.pooled([milliseconds(60), milliseconds(60)])
    assert (combined.count, combined.p99) == (120, pytest.approx(0.060, rel=1e-3))


def test_hdrhistogram_library_reads_the_exported_log(tmp_path: Path) -> None:
    histograms, log = pytest.importorskip("hdrh.histogram"), pytest.importorskip("hdrh.log")
    report_of(milliseconds(1000), milliseconds(200)).save_histograms(tmp_path)
    reader = log.HistogramLogReader(str(tmp_path / "test.put.hlog"), histograms.HdrHistogram(1, 10**12, 3))
    for count in (1000, 200):
        interval = reader.get_next_interval_histogram()
        assert interval.get_total_count() == count
        assert interval.get_value_at_percentile(99) == pytest.approx(milliseconds(count).p99 * 1e9, rel=2e-3)
    assert reader.get_next_interval_histogram() is None
    reader.close()


@pytest.mark.parametrize("width", [80, 120])
def test_comparison_table_wraps_metric_names_only_after_a_dot(width: int) -> None:
    report = Report(SURROUNDINGS, plan_settings_as_json(Plan()), [{"peers": everything(1.0)["peers"]}] * 2)
    console = Console(width=width)
    with console.capture() as captured:
        report.compare(report).print(console)
    shown = captured.get()
    assert all(part in shown for name in report.figures() for part in name.split("."))
    assert "30,000/s" in shown
