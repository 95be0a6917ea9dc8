"""The rules of every comparison with another system: equal warm-up, alternating order and pooled percentiles."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final, TypeVar

from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.load.rounds import alternate
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, latency_ratio

Side = TypeVar("Side")
T = TypeVar("T")
LATENCY_FIELDS: Final = {"p50": "p50", "p99": "p99", "p99.9": "p999", "max": "max"}  # by column
ROUNDS_FOOTNOTE: Final = (
    "latencies and their ratios cover all samples of all rounds; ops/s and its ratio are medians over the rounds"
)


def compare_in_rounds(
    plan: Plan,
    stage: ProgressDisplay,
    title: str,
    loads: Mapping[Side, Callable[[float], T]],
    round_seconds: float,
) -> dict[Side, list[T]]:
    """Warm up each load, and run them in rounds that add up to the plan's seconds. A load takes its duration.

    The warm-up lasts one round unless the plan sets it. The order is reversed in every other round.
    """
    count = max(plan.turns, round(plan.seconds / round_seconds))
    with collect_warnings():
        for load in stage.track("Warming up", [*loads.values()]):
            load(plan.warmup or plan.seconds / count)
    return alternate(stage, title, loads, count, lambda side, _: loads[side](plan.seconds / count), swap=True)


def latency_ratios(ours: Latency, theirs: Latency, prefix: str) -> dict[str, Metric | str]:
    """Return the ratio of each latency column. The name of its metric is ``prefix`` and the field's name."""
    return {
        column: latency_ratio(prefix + field, getattr(ours, field) / (getattr(theirs, field) or math.nan))
        for column, field in LATENCY_FIELDS.items()
    }
