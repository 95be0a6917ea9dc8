"""The README's performance table shows the stored results."""

import json
import re

import pytest

from tests.docs.pages import ROOT, rows

COLUMNS = ("put_alone.p50", "get_alone.p50", "put.rate", "get.rate", "mixed.rate")
SYSTEMS = {
    "Your class, no decorators": "unmarked",
    "Your class, `get` marked as a query": "own_class",
    "Built-in `KeyValue`": "rayraft",
    "Plain actor": "actor",
    "Valkey": "valkey",
    "etcd": "etcd",
}


def stored(run: str, metric: str) -> float:
    """Return a metric's median in the README's unit."""
    figures = json.loads((ROOT / f"benchmarks/results/{run}.json").read_text(encoding="utf-8"))["figures"]
    figure = figures[metric]
    return figure["median"] * (1000 if figure["unit"] == "s" else 1)


@pytest.mark.parametrize("label", SYSTEMS)
def test_table_shows_the_stored_medians(label: str) -> None:
    (cells,) = [row[1:-1] for row in rows(ROOT / "README.md") if row[0] == label]
    shown = [float(cell.replace(",", "")) for cell in cells]
    expected = [stored("workers", f"workers.{SYSTEMS[label]}.{metric}") for metric in COLUMNS]
    assert shown == pytest.approx(expected, rel=0.005, abs=0.005)  # the README rounds them


def test_array_column_shows_the_stored_medians() -> None:
    text = (ROOT / "benchmarks/results/own-class.txt").read_text(encoding="utf-8")
    lines = [line for line in text.splitlines() if "of a 1 MB array" in line]
    writes, reads = (re.findall(r"([\d.]+) ms \(", line) for line in lines)
    shown = {SYSTEMS[row[0]]: row[-1] for row in rows(ROOT / "README.md") if row[0] in SYSTEMS}
    for position, system in enumerate(("actor", "unmarked", "own_class")):
        assert shown[system] == f"{writes[position]} / {reads[position]}"
