"""The `curve` section: a summary of each group size, and its latency against throughput beside etcd's."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from itertools import count
from typing import Final

from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.open_loop import OPEN_LOOP_FOOTNOTES, OfferedLoadResult, open_loop_puts
from rayraft.bench.peers.systems import ETCD, LoadShape, PeerSystem, Systems, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import Phase, ProgressDisplay
from rayraft.bench.report.answer import answer_table
from rayraft.bench.report.curve_plot import describe_size, is_generator_limited
from rayraft.bench.report.metrics import Metric, percentile_metric, rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.peak import ROUND_FRACTION
from rayraft.bench.sections.size_summary import MIN_LATENCY_FRACTION, SizeSummary, add_peak, measure_one_caller
from rayraft.util.console import format_duration, format_rate
from rayraft.util.text import counted

RATES_PER_DECADE: Final = (1, 1.5, 2, 3, 5, 7)
LOW_RATES: Final = (200.0, 500.0)  # latency changes little here, so the steps are wider
POINTS_PER_DURATION: Final = 4  # each rate is offered for `Plan.seconds` divided by this
DEFAULT_POINT_SECONDS: Final = 0.75  # without --seconds; long enough for a p99 at the lowest rate
ETCD_CONNECTIONS: Final = 8
# For the estimate of the time left.
USUAL_POINTS: Final = 14
USUAL_PEAK_ROUNDS: Final = 2
USUAL_SETUP_SECONDS: Final = 12.0
USUAL_SECONDS_PER_RECORD: Final = 0.0002  # for all the passes that load the records and read them back
type OpenLoop = Callable[[float, float, Phase], CallStats]  # takes the rate and the duration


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
    """Latency and peak throughput for each of --nodes, beside etcd."""
    comparison = Comparison(plan, stage)
    sizes = plan.sizes_to_measure
    with stage.countdown(len(sizes), _expected_seconds_per_size(plan)) as countdown:
        for nodes in sizes:
            comparison.measure(replace(plan, nodes=nodes))
            countdown.finish_step()
    return comparison.results()


class Comparison:
    """The results of the sizes so far. The display learns of each at once, so an interrupted run keeps it."""

    def __init__(self, plan: Plan, stage: ProgressDisplay) -> None:
        self._plan = plan
        self._stage = stage
        self._sizes: list[SizeSummary] = []
        self._curves: list[Curve] = []
        self._started: list[PeerSystem] = []
        self._left_out = {} if plan.settings.fsync else {ETCD: "it always runs with fsync"}
        self._intact = True
        self._is_checked = False  # whether the puts of the latest size have been read back

    def measure(self, plan: Plan) -> None:
        """Measure a group of ``plan.nodes``. With a given rate, the group gets no heavier load than that."""
        stage = self._stage
        self._is_checked = False
        with plan.preloaded_group(stage) as target:
            summary = measure_one_caller(plan, stage, target)
            if not plan.rate:
                summary, intact = add_peak(plan, stage, target, summary)
                self._intact &= intact
                self._add_size(summary)
            measured = self._measure_curves(plan, target, summary)
            self._curves += [Curve(name, plan.nodes, points, summary.machines) for name, points in measured.items()]
            if plan.rate:
                [point] = measured["rayraft"]
                self._add_size(replace(summary, peak=point.achieved, at_peak=point.latency))
            stage.keep(self.results())
            self._intact &= target.verify().intact
            self._is_checked = True
            stage.keep(self.results())

    def results(self) -> Results:
        peers = Systems([*self._started], {**self._left_out})
        results = curve_results(self._plan.put_value_bytes, _seconds_per_point(self._plan), [*self._curves], peers)
        hidden = [*results.hidden, *(metric for size in self._sizes for metric in _size_metrics(size))]
        details = {"sizes": [*map(asdict, self._sizes)], **results.details}
        intact = None if self._intact and not self._is_checked else self._intact
        notes = [*map(_explain_size, self._sizes), *results.notes]
        return replace(results, notes=notes, hidden=hidden, details=details, intact=intact)

    def _add_size(self, summary: SizeSummary) -> None:
        self._sizes.append(summary)
        results = self.results()
        self._stage.keep(results)
        self._stage.preview(answer_table([{"curve": results}], summary.nodes).table())

    def _measure_curves(self, plan: Plan, target: GroupUnderTest, summary: SizeSummary) -> dict[str, list[CurvePoint]]:
        names = [ETCD] if plan.settings.fsync else []
        with start_peers(target.handle, plan, self._stage, *names, size=plan.nodes) as peers:
            for peer in peers:
                peer.move_leader(summary.leader_address)
            measured = measure_curves(plan, self._stage, _open_loops(plan, target, peers), plan.nodes)
        self._started += peers
        self._left_out |= peers.left_out
        return measured


def _size_metrics(size: SizeSummary) -> Iterator[Metric]:
    for name, percentile, seconds in (("p50", 50, size.p50), ("p99", 99, size.p99)):
        if seconds is not None:
            yield percentile_metric(f"sizes.{size.nodes}.{name}", seconds, percentile, size.puts)
    yield rate_metric(f"sizes.{size.nodes}.peak", size.peak, is_lower_bound=size.is_lower_bound)
    for name, latency in (("read", size.read), ("at_peak", size.at_peak)):
        if latency is not None:
            yield percentile_metric(f"sizes.{size.nodes}.{name}.p50", latency.p50, 50, latency.count)
            yield percentile_metric(f"sizes.{size.nodes}.{name}.p99", latency.p99, 99, latency.count)


def _explain_size(size: SizeSummary) -> str:
    beside = ", the caller's machine" * size.leader_is_with_client
    waits = {"quorum round trip": size.quorum_round_trip, "sync": size.sync}
    parts = [f"peak limited by {size.limit}", f"leader on {size.leader}{beside}"]
    parts += [f"{name} {format_duration(seconds)}" for name, seconds in waits.items() if seconds is not None]
    return f"{counted(size.nodes, 'node')}: {'; '.join(parts)}"


def _expected_seconds_per_size(plan: Plan) -> float:
    """Return a first estimate, which the duration of the first size replaces."""
    systems = 2 if plan.settings.fsync else 1
    points = systems * (1 if plan.rate else USUAL_POINTS)
    rounds = 0 if plan.rate else USUAL_PEAK_ROUNDS
    loads = plan.seconds * (2 * MIN_LATENCY_FRACTION + rounds * ROUND_FRACTION) + points * _seconds_per_point(plan)
    setup = USUAL_SETUP_SECONDS + USUAL_SECONDS_PER_RECORD * plan.record_count
    return setup + loads + plan.warmup * (1 + rounds + points)


def _open_loops(plan: Plan, target: GroupUnderTest, peers: Systems) -> dict[str, OpenLoop]:
    def on_peer(peer: PeerSystem) -> OpenLoop:
        return lambda rate, seconds, _: peer.run_load(
            LoadShape(ETCD_CONNECTIONS, rate=rate), plan.put_value_bytes, target.records, seconds
        )

    return {"rayraft": lambda *load: open_loop_puts(target, *load), **{peer.name: on_peer(peer) for peer in peers}}


def _seconds_per_point(plan: Plan) -> float:
    if plan.rate:
        return plan.seconds
    seconds = plan.seconds / POINTS_PER_DURATION
    return seconds if "seconds" in plan.given else min(seconds, DEFAULT_POINT_SECONDS)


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
                point = _attempt(systems[name], rate, seconds, phase)
                if point.saturated and not plan.rate:  # one stall must not end the curve
                    point = _attempt(systems[name], rate, seconds, phase)
            curves[name].append(point)
    return curves


def _attempt(system: OpenLoop, rate: float, seconds: float, phase: Phase) -> CurvePoint:
    """Return a point. Its load generator's warnings become a mark, which one note explains for all points."""
    with collect_warnings() as warnings:
        result = OfferedLoadResult.of(rate, seconds, system(rate, seconds, phase))
    values = {one.name: getattr(result, one.name) for one in fields(result)}
    return CurvePoint(**values, generator_limited=bool(warnings))


def curve_results(size: int, seconds: float, curves: Sequence[Curve], peers: Systems) -> Results:
    rows, peaks = [], []
    for one in curves:
        rows.append(Row(f"{one.system}, {describe_size(one.nodes, one.machines)}"))
        for point in one.points:
            name = f"{one.system}.{one.nodes}.{point.offered:.0f}"
            cells = {"achieved": rate_metric(f"{name}.rate", point.achieved), **point.latency.compact_cells(name)}
            marks = ", saturated" * point.saturated + " *" * is_generator_limited(asdict(point))
            rows.append(Row(f"  {format_rate(point.offered)}{marks}", {**cells, **point.problem_cells()}))
        best = max(one.points, key=lambda point: point.achieved)
        is_limited = is_generator_limited(asdict(best)) or not one.points[-1].saturated
        peaks.append(rate_metric(f"{one.system}.{one.nodes}.peak", best.achieved, is_lower_bound=is_limited))
    notes = (
        *OPEN_LOOP_FOOTNOTES,
        f"each rate is offered for {seconds:g} s; saturated: the system fell behind, or over 1% of the calls failed",
        "*: one process sends these loads, and it could not keep up with this rate; the plot leaves these points out",
        *peers.notes(),
    )
    details = {"value_size": size, "seconds": seconds, "curves": curves, **peers.details()}
    title = f"Latency against throughput: open-loop puts, {size}-byte values"
    return Results(title, rows, notes, "offered", peaks, details=details)
