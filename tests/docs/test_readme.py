"""The README's performance tables show the stored results."""

from __future__ import annotations

import json
import re

import pytest

from tests.docs.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
SYSTEMS = {"rayraft, through the handle": "rayraft", "Plain actor": "actor", "Valkey": "valkey", "etcd": "etcd"}


def stored(run: str, metric: str) -> float:
    """Return a metric's median in the README's unit."""
    figures = json.loads((ROOT / f"benchmarks/results/{run}.json").read_text(encoding="utf-8"))["figures"]
    figure = figures[metric]
    return figure["median"] * (1000 if figure["unit"] == "s" else 1)


def shown(title: str) -> dict[str, list[float]]:
    """Return the numbers in each row of the table whose heading starts with ``title``."""
    table = README.split(f"| {title}")[1].split("\n\n")[0]
    numbers = {}
    for row in table.splitlines()[2:]:
        _, label, cells = row.split("|", 2)
        numbers[label.strip()] = [float(text) for text in re.findall(r"[\d.]+", cells.replace(",", ""))]
    return numbers


@pytest.mark.parametrize(
    ("title", "write", "read", "durable_label", "durable_metrics"),
    [
        ("Throughput", "put.rate", "get.rate", "Durable actor (8 processes)", ["async.rate"]),
        ("Median latency", "put_alone.p50", "get_alone.p50", "Durable actor", ["write_10.p50", "query_10000.p50"]),
    ],
)
def test_table_shows_the_stored_medians(
    title: str, write: str, read: str, durable_label: str, durable_metrics: list[str]
) -> None:
    columns = [(run, metric) for metric in (write, read) for run in ("workers", "workers-xeon")]
    expected = {
        label: [stored(run, f"workers.{system}.{metric}") for run, metric in columns]
        for label, system in SYSTEMS.items()
    }
    expected[durable_label] = [stored("durable", f"durable.rayraft.{metric}") for metric in durable_metrics]
    rows = shown(title)
    for label, figures in expected.items():
        assert rows[label] == pytest.approx(figures, rel=0.005, abs=0.005), label  # the README rounds them
