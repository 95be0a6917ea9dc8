"""The comparison of group sizes: where its processes run, what limits a peak, and what an interrupted run keeps."""

import contextlib
import io
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

from rayraft.bench import plan as plan_module
from rayraft.bench import suite
from rayraft.bench.leader_placement import machine_order
from rayraft.bench.load.limits import PeakRound, find_limit, needs_more_callers
from rayraft.bench.load.usage import Counters, Usage
from rayraft.bench.outputs import Outputs
from rayraft.bench.plan import Plan
from rayraft.bench.report.answer import TITLE
from rayraft.bench.report.html_report import render_fragment
from rayraft.bench.report.report import Report
from rayraft.bench.sections import curve
from rayraft.bench.sections.peak import caller_places
from rayraft.ray.machines.placement import Machine, Place
from tests.bench.fake_cluster import FakeCluster
from tests.bench.support import latency, quiet_stage

MACHINES = [Machine(Place("", name), name, name, {}, ()) for name in ("client", "m2", "m3", "m4", "m5")]


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_every_size_has_its_leader_on_the_same_machine_and_keeps_it(
    nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = machine_order(MACHINES, "client")
    handle = Mock()
    handle.cluster.found.places = {node: machine.place for node, machine in enumerate(order[:nodes], 1)}
    handle.cluster.leader.return_value = nodes  # of five nodes, the one beside the client has won the election
    start = Mock(return_value=contextlib.nullcontext(handle))
    monkeypatch.setattr(plan_module, "usable_machines", lambda: MACHINES)
    monkeypatch.setattr(plan_module, "client_address", lambda: "client")
    monkeypatch.setattr(plan_module, "temporary_group", start)
    with Plan.from_options(nodes=nodes).start_group(quiet_stage()):
        options = start.call_args.kwargs
    assert options["placement"] == [machine.name for machine in order]
    assert options["placement"][-1] == "client"
    assert not options["settings"].follow_workload
    assert [call.args for call in handle.cluster.transfer_leadership.call_args_list] == [(1,)] * (nodes > 1)


def test_one_machine_needs_no_placement() -> None:
    assert machine_order(MACHINES[:1], "client") == []


@pytest.mark.parametrize(
    ("machines", "nodes", "expected"),
    [(5, "m2 m3 m4", "client m5"), (4, "m2 m3 m4", "client m3 m4"), (2, "m2", "client"), (1, "client", "client")],
)
def test_callers_prefer_machines_without_nodes_and_avoid_the_leader(machines: int, nodes: str, expected: str) -> None:
    homes = [Place("", name) for name in nodes.split()]
    assert [*map(str, caller_places(MACHINES[:machines], "client", homes[0], homes))] == expected.split()


def usage(hardware: str, cores: float = 0.3, machine: float = 1.0, network: float = 0.0) -> Usage:
    return Usage(hardware, 4, cores, machine, network)


def rounds(leader: Usage, callers: Sequence[Usage], gain: float = 1.0, syncing: float = 0.0) -> list[PeakRound]:
    return [PeakRound(rate, leader, [], callers, syncing) for rate in (1000, 1000 * gain)]


@pytest.mark.parametrize(
    ("measured", "words", "is_lower_bound"),
    [
        (rounds(usage("a", 0.98), [usage("b")], syncing=0.9), "the leader's CPU", False),
        (rounds(usage("a"), [usage("b")], syncing=0.95), "the leader's disk", False),
        (rounds(usage("a", network=0.9), [usage("b")]), "the leader's network", False),
        (rounds(usage("a"), [usage("b", network=0.9)]), "the callers' network", True),
        (rounds(usage("a"), [usage("b")], syncing=0.5), "unknown", False),
        (rounds(usage("a", 0.9), [usage("b")], gain=1.8), "the callers", True),
        (rounds(usage("a"), [usage("b", 1.0)] * 2), "the callers", True),
        (rounds(usage("a"), [usage("b", 0.5, 4)] * 8), "the callers", True),
        (rounds(usage("a", 0.9, 4), [usage("a", 0.7, 4)] * 4), "nodes and callers filling one machine's 4 cores", True),
        (rounds(usage("a", 0.3, 4), [usage("a", 0.3, 4)]), "other programs using one machine's 4 cores", True),
    ],
)
def test_limit_follows_from_the_measurements(measured: list[PeakRound], words: str, is_lower_bound: bool) -> None:
    assert find_limit(measured) == (words, is_lower_bound)


def test_callers_double_while_that_helps_and_cores_are_free() -> None:
    rising = rounds(usage("a"), [usage("b")], gain=1.5)
    assert needs_more_callers(rising[:1])
    assert needs_more_callers(rising)
    assert not needs_more_callers(rounds(usage("a"), [usage("b")], gain=1.05))
    assert not needs_more_callers(rounds(usage("a", 0.9, 4), [usage("a", 0.7, 4)] * 4, gain=1.5))


def test_callers_double_on_a_machine_that_other_programs_fill() -> None:
    assert needs_more_callers(rounds(usage("a", machine=4), [usage("a", machine=4)])[:1])


def test_usage_is_the_growth_of_the_counters_per_second_of_load() -> None:
    before = Counters("a", 4, 10, 100, {"eth0 tx": 5, "eth0 rx": 7})
    after = Counters("a", 4, 11, 106, {"eth0 tx": 6.5, "eth0 rx": 7.5})
    assert Usage.between(before, after, 2) == Usage("a", 4, 0.5, 3, 0.75)


def run_curve(
    monkeypatch: pytest.MonkeyPatch, console: Console, report: Report, stop_at: int = 0, **options: Any
) -> None:
    """Compare sizes 1, 3 and 5 on a fake cluster, and press Ctrl-C during the open-loop load of size ``stop_at``."""

    def measure_curves(_plan: Plan, stage: Any, systems: Any, nodes: int) -> Any:
        with stage.phase(f"offering to {nodes}"):
            if nodes == stop_at:
                raise KeyboardInterrupt
        return {name: [curve.CurvePoint(200, 199, latency(0.01), 0, {})] for name in systems}

    FakeCluster(monkeypatch)
    monkeypatch.setattr(curve, "measure_curves", measure_curves)
    monkeypatch.setattr(suite, "reserve_machines", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(suite, "wait_until_idle", lambda _: True)
    suite.run_sections(Plan.from_options(nodes="1,3,5", **options), ["curve"], console, report=report)


@pytest.mark.parametrize("is_terminal", [False, True])
def test_each_size_appears_before_the_next_load(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    printed = io.StringIO()
    monkeypatch.setenv("TERM", "xterm")
    run_curve(monkeypatch, Console(file=printed, force_terminal=is_terminal, width=120), Report.of(Plan()))
    parts = (TITLE, "50,000/s", "offering to 1", "3 nodes", "offering to 3")
    positions = [printed.getvalue().index(part) for part in parts]
    assert positions == sorted(positions)
    assert TITLE in printed.getvalue().rpartition("offering to 5")[2]
    assert " s left" in printed.getvalue()


@pytest.mark.parametrize(("stop_at", "sizes", "curves"), [(1, [1], set()), (3, [1, 3], {1})])
def test_interrupted_comparison_keeps_prints_and_saves_the_finished_sizes(
    stop_at: int, sizes: list[int], curves: set[int], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    printed = io.StringIO()
    report = Report.of(Plan())
    with pytest.raises(KeyboardInterrupt):
        run_curve(monkeypatch, Console(file=printed, width=120), report, stop_at)
    saved = report.as_json()
    assert "KeyboardInterrupt" in saved["ended_early"]
    assert [size["nodes"] for size in saved["repeats"][0]["curve"]["sizes"]] == sizes
    assert {one["nodes"] for one in saved["repeats"][0]["curve"]["curves"]} == curves
    assert TITLE in printed.getvalue().partition(f"offering to {stop_at}")[2]
    assert "ended early" in render_fragment(report)
    report.save_csv(tmp_path / "run.csv")
    assert f"curve.sizes.{stop_at}.peak" in (tmp_path / "run.csv").read_text()


def test_finished_sizes_are_on_disk_before_the_run_ends(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A time limit kills the benchmark together with its Ray, so nothing is saved afterward."""
    outputs = Outputs(json=tmp_path / "run.json", csv=tmp_path / "run.csv", html=tmp_path / "out")
    monkeypatch.setattr(suite, "run_sections", partial(suite.run_sections, save_draft=outputs.save_draft))
    with pytest.raises(KeyboardInterrupt):
        run_curve(monkeypatch, Console(quiet=True), Report.of(Plan()), 3)
    for file in tmp_path / "run.json", tmp_path / "out" / "report.json":
        saved = json.loads(file.read_text())
        assert "was killed" in saved["ended_early"]
        assert [size["nodes"] for size in saved["repeats"][0]["curve"]["sizes"]] == [1, 3]
    assert "curve.sizes.3.peak" in (tmp_path / "run.csv").read_text()


def test_given_rate_is_a_lower_bound_and_no_heavier_load_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    printed = io.StringIO()
    report = Report.of(Plan())
    run_curve(monkeypatch, Console(file=printed, width=120), report, rate=200)
    assert [(size["peak"], size["is_lower_bound"]) for size in report.results("curve").details["sizes"]] == [
        (199, True)
    ] * 3
    assert "limited by the given --rate" in printed.getvalue().rpartition(TITLE)[2]
