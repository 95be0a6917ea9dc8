"""Programs read CSV files, histogram logs and `Report.rows()`, so a change to their names is a break.

`released_exports.json` holds what rayraft exports for the example results.
"""

import csv
import json
from functools import cache
from pathlib import Path

import pytest

from rayraft.bench.peers.systems import Systems
from rayraft.bench.plan import Plan
from rayraft.bench.report.exports import _distributions
from rayraft.bench.report.report import Report
from rayraft.bench.report.results import Results
from rayraft.bench.sections.peer_comparison import peer_results, scenarios
from tests.bench.support import everything, rounds_of

RELEASED = json.loads(Path(__file__).with_name("released_exports.json").read_text())
examples = cache(everything)


def csv_lines(results: Results, directory: Path) -> list[dict[str, str]]:
    Report({}, {}, [{"section": results}]).save_csv(directory / "results.csv")
    return [*csv.DictReader((directory / "results.csv").read_text(encoding="utf-8").splitlines())]


def exported_names(results: Results, directory: Path) -> dict[str, object]:
    columns: dict[str, list[str]] = {}
    for line in csv_lines(results, directory):
        columns.setdefault(line["row"], []).append(line["column"])
    return {
        "csv": [" | ".join([row, *own]) for row, own in columns.items()],
        "hdr": " ".join(_distributions(results)),
        "rows": " ".join(row["figure"] for row in Report({}, {}, [{"section": results}]).rows()),
    }


@pytest.mark.parametrize("section", RELEASED)
def test_exports_have_the_released_names_in_the_released_order(section: str, tmp_path: Path) -> None:
    assert exported_names(examples(1.0)[section], tmp_path) == RELEASED[section]


def test_csv_has_the_rate_in_the_row_of_the_printed_table(tmp_path: Path) -> None:
    lines = [(one["row"], one["metric"], one["value"]) for one in csv_lines(examples(1.0)["batched"], tmp_path)]
    assert lines[0] == ("put", "section.rate", "90000.0")


def test_csv_has_the_failed_calls_of_a_peer(tmp_path: Path) -> None:
    rounds = {("sequential", "rayraft"): rounds_of(0.001), ("sequential", "etcd"): rounds_of(0.002, errors=3)}
    lines = csv_lines(peer_results(256, scenarios(Plan()), rounds, Systems()), tmp_path)
    failed = [(one["row"], one["column"], one["value"]) for one in lines if "failed" in one["row"] + one["column"]]
    assert failed == [("sequential puts: etcd", "failed", "3")]
