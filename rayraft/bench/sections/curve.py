"""The `curve` section: latency against throughput for each group size, with etcd under the same open-loop load."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from itertools import count
from typing import Final, TypeAlias

from rayraft.bench.load.bottleneck import collect_warnings, warn
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.open_loop import OPEN_LOOP_FOOTNOTES, OfferedLoadResult, open_loop_puts
from rayraft.bench.peers.systems import ETCD, LoadShape, PeerSystem, Systems, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.report.curve_plot import describe_size, is_generator_limited
from rayraft.bench.report.metrics import rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.wording import counted
from rayraft.bench.session import machine_count
from rayraft.util.console import format_rate

RATES_PER_DECADE: Final = (1, 1.5, 2, 3, 5, 7)
LOW_RATES: Final = (200.0, 500.0)  # latency changes little here, so the steps are wider
POINTS_PER_DURATION: Final = 4  # each rate is offered for `Plan.seconds` divided by this
ETCD_CONNECTIONS: Final = 8
OpenLoop: TypeAlias = Callable[[float, float, Phase], CallStats]  # takes the rate and the duration


@dataclass(frozen=True, slots=True)
class CurvePoint(OfferedLoadResult):
    generator_limited: bool = False  # the load generator was the bottleneck, so this does not describe the system


@dataclass(frozen=True, slots=True)
class Curve:
    """One system's results at one group size, in order of offered load."""

    system: str
    nodes: int
    points: Sequence[OfferedLoadResult]
    machines: int = 0  # that the nodes ran on; 0 if unknown


def curve(plan: Plan, stage: ProgressDisplay) -> Results:
    """Latency against throughput for each of --nodes, beside etcd."""
    names, left_out = ([ETCD], {}) if plan.settings.fsync else ([], {ETCD: "it always runs with fsync"})
    curves, started, intact = list[Curve](), list[PeerSystem](), True
    for nodes in plan.sizes_to_measure:
        with (
            replace(plan, nodes=nodes).preloaded_group(stage) as target,
            start_peers(target.handle, plan, stage, *names, size=nodes) as peers,
        ):
            measured = measure_curves(plan, stage, _open_loops(plan, target, peers), nodes)
            curves += [
                Curve(system, nodes, points, machine_count(target.handle)) for system, points in measured.items()
            ]
            intact &= target.verify().intact
        started += peers
        left_out |= peers.left_out
    results = curve_results(plan.put_value_bytes, _seconds_per_point(plan), curves, Systems(started, left_out))
    return replace(results, intact=intact)


def _open_loops(plan: Plan, target: GroupUnderTest, peers: Systems) -> dict[str, OpenLoop]:
    def on_peer(peer: PeerSystem) -> OpenLoop:
        return lambda rate, seconds, _: peer.run_load(
            LoadShape(ETCD_CONNECTIONS, rate=rate), plan.put_value_bytes, target.records, seconds
        )

    return {"rayraft": lambda *load: open_loop_puts(target, *load), **{peer.name: on_peer(peer) for peer in peers}}


def _seconds_per_point(plan: Plan) -> float:
    return plan.seconds if plan.rate else plan.seconds / POINTS_PER_DURATION


def _rising_rates() -> Iterator[float]:
    yield from LOW_RATES
    for exponent in count(3):
        yield from (step * 10.0**exponent for step in RATES_PER_DECADE)


def measure_curves(
    plan: Plan, stage: ProgressDisplay, systems: Mapping[str, OpenLoop], nodes: int
) -> dict[str, list[CurvePoint]]:
    """Offer the same rising rates to the systems in turn, until each is saturated. The order alternates."""
    seconds, curves = _seconds_per_point(plan), {name: list[CurvePoint]() for name in systems}
    for step, rate in enumerate([plan.rate] if plan.rate else _rising_rates(), plan.repeat):
        rising = [name for name, points in curves.items() if not (points and points[-1].saturated)]
        if not rising:
            break
        for name in rising[:: -1 if step % 2 else 1]:
            label = f"{name}, {counted(nodes, 'node')}"
            with stage.phase(f"{label}: offering {format_rate(rate)}", seconds) as phase:
                if warmup := plan.warmup or (0 if curves[name] else seconds / 2):
                    with collect_warnings():
                        systems[name](rate, warmup, phase)
                point, warnings = _attempt(systems[name], rate, seconds, phase)
                if point.saturated and not plan.rate:  # one stall must not end the curve
                    point, warnings = _attempt(systems[name], rate, seconds, phase)
            for cause, message in warnings.items():
                warn(f"{label}: {cause}", f"{label}: {message}")
            curves[name].append(point)
    return curves


def _attempt(system: OpenLoop, rate: float, seconds: float, phase: Phase) -> tuple[CurvePoint, dict[str, str]]:
    """Return a point and its load generator's warnings, which count only if the point is kept."""
    with collect_warnings() as warnings:
        result = OfferedLoadResult.of(rate, seconds, system(rate, seconds, phase))
    values = {one.name: getattr(result, one.name) for one in fields(result)}
    return CurvePoint(**values, generator_limited=bool(warnings)), warnings


def curve_results(size: int, seconds: float, curves: Sequence[Curve], peers: Systems) -> Results:
    rows, peaks = [], []
    for one in curves:
        rows.append(Row(f"{one.system}, {describe_size(one.nodes, one.machines)}"))
        for point in one.points:
            name = f"{one.system}.{one.nodes}.{point.offered:.0f}"
            cells = {"achieved": rate_metric(f"{name}.rate", point.achieved), **point.latency.compact_cells(name)}
            marks = ", saturated" * point.saturated + " *" * is_generator_limited(asdict(point))
            rows.append(Row(f"  {format_rate(point.offered)}{marks}", {**cells, **point.problem_cells()}))
        peaks.append(rate_metric(f"{one.system}.{one.nodes}.peak", max(point.achieved for point in one.points)))
    notes = (
        *OPEN_LOOP_FOOTNOTES,
        f"each rate is offered for {seconds:g} s; saturated: the system fell behind, or over 1% of the calls failed",
        "*: the load generator was the bottleneck; the plot leaves these points out",
        *peers.notes(),
    )
    details = {"value_size": size, "seconds": seconds, "curves": curves, **peers.details()}
    title = f"Latency against throughput: open-loop puts, {size}-byte values"
    return Results(title, rows, notes, "offered", peaks, details=details)
