"""The latency-throughput curve, and running sections at several group sizes."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

import rayraft
from rayraft.bench.load.bottleneck import check_cpu, collect_warnings
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.open_loop import OfferedLoadResult
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.curve_plot import points_until_saturation
from rayraft.bench.sections.curve import OpenLoop, measure_curves
from rayraft.bench.sections.index import SECTIONS
from rayraft.bench.selection import default_sections
from rayraft.bench.suite import expand_sizes
from rayraft.errors import BadConfiguration
from tests.bench.support import hide_etcd

STAGE = ProgressDisplay(Console(quiet=True))


def system(capacity: float, latency: float = 0.001) -> OpenLoop:
    def run(rate: float, seconds: float, _: object = None) -> CallStats:
        took = max(seconds, rate * seconds / capacity) + latency
        return CallStats.from_latencies([latency] * int(rate * seconds), took, {})

    return run


def test_compared_systems_are_offered_the_same_request_rates_until_each_saturates() -> None:
    curves = measure_curves(Plan(seconds=1), STAGE, {"fast": system(2500), "slow": system(600)}, 3)
    assert [point.offered for point in curves["fast"]] == [200, 500, 1000, 1500, 2000, 3000]
    assert [(one.offered, one.saturated) for one in curves["slow"]] == [(200, False), (500, False), (1000, True)]


def test_points_that_the_load_generator_limits_are_marked_instead_of_warned_of() -> None:
    def cpu_bound(rate: float, seconds: float, _: object) -> CallStats:
        check_cpu(1, 1, "puts")
        return system(2500)(rate, seconds, None)

    with collect_warnings() as warnings:
        [point] = measure_curves(Plan(rate=300), STAGE, {"rayraft": cpu_bound}, 3)["rayraft"]
    assert point.generator_limited
    assert not warnings


def test_fixed_rate_produces_a_curve_with_one_point() -> None:
    [point] = measure_curves(Plan(rate=300), STAGE, {"one": system(2500)}, 3)["one"]
    assert point.offered == 300


def test_offered_load_counts_as_saturating_if_calls_fail_but_not_if_they_are_only_slow() -> None:
    assert not OfferedLoadResult.of(200, 0.5, system(1000, latency=0.2)(200, 0.5, None)).saturated
    assert OfferedLoadResult.of(200, 1, CallStats.from_latencies([0.001] * 100, 1, {"Overloaded": 100})).saturated
    assert OfferedLoadResult.of(200, 1, CallStats.from_latencies([], 1, {"Overloaded": 200})).saturated


def step(achieved: float, latency: float, saturated: bool = False) -> dict[str, Any]:
    measured = CallStats.from_latencies([latency] * 100, 1, {}).latency
    return asdict(OfferedLoadResult(0, achieved, measured, 0, {}, saturated))


def test_latency_curve_stops_at_saturation_and_omits_falling_throughput() -> None:
    collapse = [step(100, 1), step(500, 2), step(300, 9, saturated=True), step(900, 5)]
    assert [point.achieved for point in points_until_saturation([collapse])] == [100, 500]
    plateau = [step(100, 1), step(500, 9, saturated=True), step(600, 20, saturated=True)]
    assert [point.latency["p99"] for point in points_until_saturation([plateau])] == [1, 9]


def test_latency_curve_ends_where_most_repeats_saturate() -> None:
    short, long = [step(100, 1), step(150, 9, True)], [step(100, 3), step(200, 4), step(250, 9, True)]
    points = points_until_saturation([short, short, long])
    assert [(point.achieved, point.samples) for point in points] == [(100, 300), (150, 300)]


@pytest.mark.parametrize("nodes", ["3, 5", [3, 5], (3, 5, 3)])
def test_several_group_sizes_repeat_each_benchmark_section_except_curve_and_peers(nodes: Any) -> None:
    plan = Plan.from_options(nodes=nodes)
    assert (default_sections(plan, ["nodes"]), plan.group_sizes) == (["curve"], (3, 5))
    keys = expand_sizes(plan, {name: SECTIONS[name] for name in ("breakdown", "curve", "peers")})
    assert [*keys] == ["breakdown@3", "breakdown@5", "curve", "peers"]


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"nodes": "3,4"}, "even number"),
        ({"nodes": "3,x"}, "x"),
        ({"rate": 100}, "--rate applies to the sections open-loop, ycsb, curve, not failover"),
        ({"rate": float("inf")}, "rate must be a number"),
        ({"warmup": -1}, "warmup must be a number, 0 or more"),
        ({"delay_ms": 5}, "add --machines"),
        ({"delay_ms": (1, 2), "machines": 3}, "2 values for 3 machines"),
        ({"properties": ["recordcount"]}, "key=value"),
    ],
)
def test_invalid_options_are_rejected_before_ray_starts(options: dict[str, Any], problem: str) -> None:
    with pytest.raises(BadConfiguration, match=problem):
        rayraft.benchmark("failover", **options)


def test_curve_and_ycsb_run_at_a_fixed_rate_and_write_json_and_csv(
    ray_cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_etcd(monkeypatch)
    files = {"json": tmp_path / "a.json", "csv": tmp_path / "a.csv"}
    report = rayraft.benchmark(
        "curve", "ycsb", nodes=1, rate=200, seconds=0.5, warmup=0.1, records=200, workload="F,put", **files
    )
    saved = json.loads(files["json"].read_text())["repeats"][0]
    assert not report.broken
    assert all(one["points"][0]["latency"]["count"] for one in saved["curve"]["curves"])
    rows = saved["ycsb"]["rows"]
    assert {name: {*row["latency"]} for name, row in rows.items()} == {
        "F": {"read", "read-modify-write"},
        "put": {"update"},
    }
    assert [(row["offered"], row["verification"]["lost"]) for row in rows.values()] == [(200, 0)] * 2
    assert "curve.rayraft.1.200.p50" in files["csv"].read_text()
