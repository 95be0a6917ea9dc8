"""Each section still writes the `--json` keys of earlier results, so that saved runs stay comparable."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rayraft.bench.load.verifier import Verification
from rayraft.bench.plan import Plan
from rayraft.bench.report.compare import SavedRun
from rayraft.bench.report.metrics import Metric
from rayraft.bench.report.paths import CallPath
from rayraft.bench.report.results import Results
from rayraft.bench.sections import curve, imports
from rayraft.bench.sections.disk.table import disk_results
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.sections.processes import CombinedResult, process_results
from tests.bench.fake_cluster import FakeCluster
from tests.bench.saved_runs import SAVED_RUNS
from tests.bench.support import GAPS, column_of, everything, example_archive_results, latency, quiet_stage

ROOT = Path(__file__).parents[2]
# By name. The first run whole on a fake cluster, and the others build their results from example measurements.
COMPARISONS = "gateway handles imports links locality network-5ms peers slow-disk steady-state workers workers-no-links"
OTHERS = "archive breakdown clients coordination disk growth kills large-calls reshard tls workflows"


def load(file: str) -> tuple[str, Any]:
    """Return the section in a stored run, and the run."""
    stored = SavedRun.read(SAVED_RUNS[file], file).content
    [section] = stored["repeats"][0]
    return section, stored


def key_paths(value: Any, path: str = "") -> set[str]:
    if isinstance(value, dict):
        return {path}.union(*(key_paths(each, f"{path}/{key}") for key, each in value.items()))
    if isinstance(value, list):
        return {path}.union(*(key_paths(each, path) for each in value))
    return {path}


def check_keys(section: str, stored: Any, results: Results) -> None:
    cells = [*(cell for row in results.rows for cell in row.cells.values()), *results.hidden]
    written = {(f"{section}.{m.name}", m.unit.value, m.more_is_better) for m in cells if isinstance(m, Metric)}
    assert not {(name, one["unit"], one["more_is_better"]) for name, one in stored["figures"].items()} - written
    results = replace(results, paths=[CallPath(3, ("m1",), ("m1",))])  # the suite adds those that it has observed
    details = json.loads(json.dumps(results.as_json(), default=str))
    assert not key_paths([repeat[section] for repeat in stored["repeats"]]) - key_paths(details)


@pytest.mark.parametrize("file", COMPARISONS.split())
def test_comparison_writes_the_stored_keys(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    section, stored = load(file)
    FakeCluster(monkeypatch)
    monkeypatch.setattr(imports, "_time_program", lambda *_: 0.1)
    check_keys(section, stored, SECTIONS[section](Plan(seconds=1), quiet_stage()))


def test_curve_writes_the_stored_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    section, stored = load("curve")
    rates = {point["offered"] for run in stored["repeats"] for one in run[section]["curves"] for point in one["points"]}
    points = [curve.CurvePoint(rate, rate, latency(0.01), 0, {}) for rate in rates]
    FakeCluster(monkeypatch)
    monkeypatch.setattr(curve, "measure_curves", lambda _plan, _stage, systems, _: dict.fromkeys(systems, points))
    check_keys(section, stored, SECTIONS[section](Plan(node_counts=(3, 5, 7)), quiet_stage()))


@pytest.mark.parametrize("file", OTHERS.split())
def test_results_have_the_stored_keys(file: str) -> None:
    section, stored = load(file)
    crowd = CombinedResult(4, 1, 100, 1e4, 9e3, latency(0.01), 0)
    examples = everything(1.0) | {
        "archive": example_archive_results(size=250_000_000),
        "disk": disk_results([column_of("2gb", **load("disk")[1]["repeats"][0]["disk"]["columns"]["2gb"])]),
        "failover": replace(GAPS, actor_back=[1.0] * 3).results(Verification()),
        "processes": process_results(256, [crowd, replace(crowd, clients=2000)]),
    }
    check_keys(section, stored, examples[section])


def test_example_for_contributors_writes_the_documented_names(monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs" / "contributing" / "adding-a-benchmark.md").read_text()
    example: dict[str, Any] = {}
    exec(page.split("```python")[1].split("```")[0], example)
    FakeCluster(monkeypatch)
    names = {metric.name for metric in example["depths"](Plan(seconds=1), quiet_stage()).figures()}
    assert {"10.etcd.p99", "10.over_etcd.rate"} <= names
