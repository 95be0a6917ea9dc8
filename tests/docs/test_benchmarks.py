"""The walk-through in docs/getting-started/benchmarks.md works at small sizes, and its JSON has the known keys."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import ray

import rayraft
from tests.bench.support import hide_etcd
from tests.docs.pages import ROOT
from tests.docs.session import on_one_node, program, run

PAGE = ROOT / "docs/getting-started/benchmarks.md"
# The page's options, and what replaces them. Only the run with leader kills needs three nodes.
SMALL_OPTIONS = {
    "--seconds 2": "--seconds 0.2 --nodes 1",
    "--processes 1,4": "--processes 1,2 --outstanding 16 --seconds 0.2 --commands 40 --kills 1",
    "--nodes 1,3,5": "--nodes 1,3 --seconds 0.2 --outstanding 100",
    "--repeats 5": "--repeats 1 --seconds 0.2 --nodes 1 --batch 20 --no-fsync",
}


def smaller(text: str) -> str:
    if not text.startswith("rayraft bench --"):
        text = text.replace('"sequential", seconds=1', '"sequential", seconds=0.1, nodes=1, records=200')
        return on_one_node(text.replace("seconds=2", "seconds=0.5"))
    (options,) = [options for options in SMALL_OPTIONS if options in text]
    text = text.replace(options, f"{SMALL_OPTIONS[options]} --records 200")
    if "HEAD:6379" in text:  # it needs a process that is not connected yet
        text = re.sub("^rayraft", "python -m rayraft.cli", text)
    return text.replace("HEAD:6379", ray.get_runtime_context().gcs_address)


@pytest.mark.usefixtures("no_groups")
def test_benchmarks_walk_through_measures_plots_and_compares(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")
    hide_etcd(monkeypatch)
    run(tmp_path / "benchmarks.py", program(PAGE, smaller, skipped=("pip",)), monkeypatch)
    check_cluster_report(tmp_path / "out")
    check_curve(tmp_path / "sizes")
    check_saved_run(tmp_path / "after.json")


def load(file: Path) -> Any:
    saved = json.loads(file.read_text())
    assert (saved["broken"], saved["ended_early"]) == ([], "")
    assert saved["surroundings"]["rayraft"] == rayraft.__version__
    return saved


def check_cluster_report(directory: Path) -> None:
    page, saved = (directory / "report.html").read_text(), load(directory / "report.json")
    assert "relay" in page
    assert "downtime" in page
    assert "--kills 1" in saved["surroundings"]["command"]
    [sections] = saved["repeats"]
    assert [*sections] == ["sequential", "processes", "failover"]
    sequential, kills = sections["sequential"], sections["failover"]
    assert sequential["commit"]["count"] == 40
    ratio = sequential["commit"]["p50"] / sequential["relay"]["p50"]
    assert saved["figures"]["sequential.of_relay.p50"]["values"] == [pytest.approx(ratio)]
    assert len(kills["downtime"]) == 1
    assert kills["commands"] > 0 == kills["verification"]["lost"]


def check_curve(directory: Path) -> None:
    assert (directory / "curve.png").read_bytes().startswith(b"\x89PNG")
    curve = load(directory / "report.json")["repeats"][0]["curve"]
    assert [(each["system"], each["nodes"]) for each in curve["curves"]] == [("rayraft", 1), ("rayraft", 3)]
    one, three = curve["sizes"]
    assert (one["nodes"], one["quorum_round_trip"], three["nodes"]) == (1, None, 3)
    assert min(three[key] for key in ("p50", "peak", "quorum_round_trip", "sync")) > 0
    assert min(three[key]["p50"] for key in ("read", "at_peak")) > 0
    assert three["rounds"][0]["leader_cores"] > 0
    assert "etcd-server" in curve["left_out"]["etcd"]


def check_saved_run(file: Path) -> None:
    saved = load(file)
    assert saved["settings"]["settings"]["fsync"] is False
    assert saved["figures"]["batched.replicated_write"]["median"] > 0
    [sections] = saved["repeats"]
    assert [*sections] == ["batched", "pipelined"]
    assert sections["batched"]["batch"] == 20
    for measured in sections.values():
        assert measured["commands"] > 0 == measured["verification"]["lost"]
