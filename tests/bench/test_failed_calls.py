"""A fast result must not hide the calls that failed."""

from dataclasses import replace

from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.run import run_load
from rayraft.bench.load.verifier import WriteVerifier
from rayraft.bench.load.ycsb import PUT_ONLY_WORKLOAD
from rayraft.bench.report.metrics import count_metric
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.throughput import group_size_results
from rayraft.errors import Overloaded
from tests.bench.support import Store, constant, named, plain, throughput


class FullStore(Store):
    def write(self, key: str, value: bytes) -> None:
        raise Overloaded("full")


def test_load_warns_about_its_failed_calls() -> None:
    store = FullStore()
    with store.pool, collect_warnings() as warnings:
        run_load(store, Load(PUT_ONLY_WORKLOAD, 64, ClientStyle.CLOSED, 1, operations=7), WriteVerifier(16))
    assert "7 Overloaded" in warnings["errors"]


def test_sweep_keeps_its_other_rows_if_every_put_of_one_fails() -> None:
    figures = named(group_size_results({3: replace(throughput(0.0), latency={}), 5: throughput(9.0)}))
    assert (figures["3.rate"], figures["5.rate"]) == (0, 9)


def test_summary_totals_the_errors_and_samples_of_all_repeats() -> None:
    rows = [Row("puts", {**constant(0.1).table_cells(), "errors": count_metric(count)}) for count in (0, 60, 1)]
    (merged,) = Results.median([Results("", [row]) for row in rows]).rows
    assert str(merged.cells["errors"]) == "61"
    assert {cell.samples for cell in merged.percentiles} == {300}


def test_report_and_comparison_show_the_warning_of_any_repeat() -> None:
    report = Report(
        {}, {}, [{"links": replace(plain("p50", 1), warnings=[each])} for each in ("95% CPU", "3 failed", "97% CPU")]
    )
    assert [*report.warnings()] == ["links: 95% CPU", "links: 3 failed"]
    assert any(line.endswith("links: 3 failed") for line in report.compare(report).warnings)
