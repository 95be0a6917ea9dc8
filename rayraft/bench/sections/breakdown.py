"""The `breakdown` section: put latency by span, with and without concurrent load, next to etcd's total."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any, Final

from rayraft.bench.harness.runner import alternate
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.loops import measure_interleaved
from rayraft.bench.load.run import run_with_action
from rayraft.bench.peers.systems import LoadShape, start_peers
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, duration_metric, fraction_metric
from rayraft.bench.report.results import Results, Row
from rayraft.client.trace import SPAN_LABELS, STEPS, Trace
from rayraft.lab.stats import clock, min_samples
from rayraft.machine.wire.spans import FOLLOWER_SPANS

# The quantile range of traces that is averaged for each percentile, since a single trace is too noisy.
QUANTILE_RANGES: Final = {"p50": (0.4, 0.6), "p99": (0.98, 1.0)}
MAX_WARM_UP_SECONDS: Final = 1.0  # unless the plan sets the warm-up
INTERLEAVED_BLOCKS: Final = 10  # alternating blocks of traced and untraced puts per round
SPAN_NAMES: Final = {span: label.replace(" ", "_") for span, label in SPAN_LABELS.items()}  # in metrics and the JSON


@dataclass(frozen=True, slots=True)
class SpanBreakdown:
    """The mean time spent in each phase of a put, in seconds, for the puts near one latency percentile."""

    steps: dict[str, float]
    follower: dict[str, float]
    samples: int | None = None  # the number of traces at all percentiles

    @property
    def total(self) -> float:
        return sum(self.steps.values())

    def metric(self, name: str, seconds: float) -> Metric:
        return replace(duration_metric(name, seconds), samples=self.samples)

    def as_json(self) -> dict[str, Any]:
        return {
            "steps": {SPAN_NAMES[span]: seconds for span, seconds in self.steps.items()},
            "follower": {SPAN_NAMES[span]: seconds for span, seconds in self.follower.items()},
            "samples": self.samples,
        }


def span_breakdowns(traces: Sequence[Trace]) -> dict[str, SpanBreakdown]:
    """Return the mean time spent in each phase of a put, for the puts near p50 and those near p99."""
    breakdowns, ordered = {}, sorted(traces, key=lambda trace: trace.total)
    for percentile, ranks in QUANTILE_RANGES.items():
        low, high = (round(rank * len(traces)) for rank in ranks)
        selected = ordered[min(low, len(traces) - 1) : max(high, low + 1)]
        followers = [trace.follower for trace in selected if trace.follower is not None]
        if len(traces) < min_samples(float(percentile[1:])):
            continue
        breakdowns[percentile] = SpanBreakdown(
            {span: fmean(trace.steps[span] for trace in selected) for span in STEPS},
            {span: fmean(getattr(one, span) for one in followers) for span in FOLLOWER_SPANS} if followers else {},
            len(traces),
        )
    return breakdowns


def breakdown(plan: Plan, stage: ProgressDisplay) -> Results:
    """Put latency, broken down by span."""
    size, value, rounds = plan.put_value_bytes, bytes(plan.put_value_bytes), plan.turns
    alone = list[Trace]()
    peer_names = ["etcd"] if plan.settings.fsync else []
    with plan.shared_group(stage) as target, start_peers(target.handle, plan, stage, *peer_names) as peers:
        traced = target.handle.options(trace=alone.append)
        calls = [partial(handle.put, "breakdown", value) for handle in (traced, target.handle)]
        warmup = plan.warmup or min(MAX_WARM_UP_SECONDS, plan.seconds / rounds)
        replace(target, warmup=warmup).warm_up(target.put_only_load(ClientStyle.CLOSED, 1, operations=1))
        sides = {"rayraft": lambda: measure_interleaved(calls, plan.sequential // rounds, INTERLEAVED_BLOCKS)[1]}
        if peers.started:
            run = partial(peers.started[0].run_load, LoadShape(1), size, target.records)
            run(warmup)
            sides["etcd"] = lambda: run(plan.seconds / rounds).latency
        measured = alternate(stage, "Sequential puts", sides, rounds, lambda side, _: sides[side](), swap=True)
        with stage.phase(f"Puts with {plan.callers} concurrent callers"):
            busy = _trace_under_load(plan, target, value)
        intact = target.verify().intact
    plain, theirs = measured["rayraft"], measured.get("etcd")
    why = peers.left_out.get("etcd", "it always runs with fsync")
    etcd, left_out = (Latency.pooled(theirs), "") if theirs else (None, why)
    breakdowns = {"sequential": span_breakdowns(alone), "busy": span_breakdowns(busy)}
    return breakdown_results(size, plan.callers, breakdowns, Latency.pooled(plain), etcd, left_out, intact)


def breakdown_results(
    size: int,
    callers: int,
    breakdowns: Mapping[str, Mapping[str, SpanBreakdown]],
    untraced: Latency,
    etcd: Latency | None,
    left_out: str = "",
    intact: bool = True,
) -> Results:
    """Return the breakdown for sequential and concurrent puts, with untraced puts and etcd for reference."""
    rows = []
    for (name, cuts), title in zip(
        breakdowns.items(), ("sequential", f"with {callers} concurrent callers"), strict=True
    ):
        rows.append(Row(title))
        for span in STEPS:
            cells: dict[str, Metric | str] = {}
            for percentile, cut in cuts.items():
                cells[percentile] = cut.metric(f"{name}.{percentile}.{SPAN_NAMES[span]}", cut.steps[span])
                cells[f"share of {percentile}"] = fraction_metric(cut.steps[span] / cut.total)
            rows.append(Row(f"  {SPAN_LABELS[span]}", cells))
        rows.append(Row("  total", {at: cut.metric(f"{name}.{at}", cut.total) for at, cut in cuts.items()}))
        for span in FOLLOWER_SPANS if all(cut.follower for cut in cuts.values()) else ():
            times = {percentile: cut.metric("", cut.follower[span]) for percentile, cut in cuts.items()}
            rows.append(Row(f"  follower, in parallel: {SPAN_LABELS[span]}", times))
    if etcd is not None:
        rows.append(Row("etcd, sequential", etcd.compact_cells("etcd")))
    else:
        rows.append(Row(f"etcd was not measured: {left_out}"))
    rows.append(Row("rayraft, untraced", untraced.compact_cells("untraced")))
    raw = {name: {at: cut.as_json() for at, cut in cuts.items()} for name, cuts in breakdowns.items()}
    details = dict(value_size=size, callers=callers, **raw, untraced=untraced, etcd=etcd, left_out=left_out)
    notes = [f"{SPAN_LABELS[span]}: {what}" for span, what in STEPS.items()]
    return Results(f"Put latency breakdown, {size}-byte values", rows, notes, details=details, intact=intact)


def _trace_under_load(plan: Plan, target: GroupUnderTest, value: bytes) -> list[Trace]:
    """Trace one caller's puts while `Plan.callers` coroutines write concurrently."""
    traces: list[Trace] = []
    traced = target.handle.options(trace=traces.append)
    load = target.put_only_load(ClientStyle.AWAITED, plan.callers, seconds=3600.0)

    def put() -> None:
        end = clock() + plan.seconds
        while clock() < end or not traces:
            traced.put("breakdown", value)

    run_with_action(target.handle, load, target.verifier, put)
    return traces
