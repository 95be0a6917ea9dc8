"""Run loads on several systems, with the same warm-up for each and in alternating order."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from rayraft.bench.load.bottleneck import collect_warnings
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.systems import LoadShape, PeerSystem
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency

Rounds = dict[tuple[str, str], list[CallStats]]  # by scenario key and system
# Rounds are short because machine speed drifts within minutes. All systems stay up, and are idle between their rounds.
ROUND_SECONDS: Final = 1.0
SEQUENTIAL_ROUND_SECONDS: Final = 0.3


@dataclass(frozen=True, slots=True)
class Scenario:
    """One load, with its shape for each system that runs it."""

    key: str  # appears in metric names and in the JSON
    title: str  # CSV rows and histogram file names omit a part in parentheses
    shapes: Mapping[str, LoadShape]  # by system, with rayraft first
    baseline: str = ""  # the key of the same scenario with one caller, if the table compares them


def warm_up(stage: ProgressDisplay, seconds: float, *loads: Callable[[float], object]) -> None:
    """Run each load for ``seconds``, and discard its results and warnings."""
    with collect_warnings():
        for load in stage.track("Warming up", loads):
            load(seconds)


def alternate[Side, T](
    stage: ProgressDisplay,
    title: str,
    sides: Iterable[Side],
    rounds: int,
    measure: Callable[[Side, int], T],
    *,
    swap: bool = False,
) -> dict[Side, list[T]]:
    """Return each side's results of ``measure(side, round)``. ``swap`` reverses the order in every other round."""
    results: dict[Side, list[T]] = {side: [] for side in sides}
    turns = [(side, number) for number in range(rounds) for side in [*results][:: -1 if swap and number % 2 else 1]]
    for side, number in stage.track(f"{title}, in alternating rounds", turns):
        results[side].append(measure(side, number))
    return results


def compare_in_rounds[Side, T](
    plan: Plan,
    stage: ProgressDisplay,
    title: str,
    loads: Mapping[Side, Callable[[float], T]],
    round_seconds: float = ROUND_SECONDS,
) -> dict[Side, list[T]]:
    """Warm up each load, and run them in rounds that add up to the plan's seconds. A load takes its duration.

    The warm-up lasts one round unless the plan sets it. The order is reversed in every other round.
    """
    count = max(plan.turns, round(plan.seconds / round_seconds))
    warm_up(stage, plan.warmup or plan.seconds / count, *loads.values())
    return alternate(stage, title, loads, count, lambda side, _: loads[side](plan.seconds / count), swap=True)


def run_scenarios(
    plan: Plan,
    stage: ProgressDisplay,
    systems: Iterable[PeerSystem],
    scenarios: Sequence[Scenario],
    records: int,
    round_seconds: float | None = None,
) -> Rounds:
    """Run each scenario on those of its systems that are running. All of these loads alternate with each other.

    Without ``round_seconds``, the length of a round depends on whether the loads are sequential.
    """
    running = {system.name: system for system in systems}
    loads = {
        (scenario.key, name): partial(running[name].run_load, shape, plan.put_value_bytes, records)
        for scenario in scenarios
        for name, shape in scenario.shapes.items()
        if name in running
    }
    if round_seconds is None:
        is_sequential = all(next(iter(scenario.shapes.values())).clients == 1 for scenario in scenarios)
        round_seconds = SEQUENTIAL_ROUND_SECONDS if is_sequential else ROUND_SECONDS
    title = scenarios[0].title.capitalize() if len(scenarios) == 1 else "All loads"
    return compare_in_rounds(plan, stage, title, loads, round_seconds)


def round_details(rounds: Rounds) -> dict[str, list[CallStats]]:
    """Return every round, for the JSON."""
    return {f"{key}.{system}": calls for (key, system), calls in rounds.items()}


def round_summaries(scenarios: Iterable[Scenario], rounds: Rounds) -> list[dict[str, Any]]:
    """Return a summary of each system's rounds in each scenario, for the JSON."""
    shapes = {scenario.key: scenario.shapes for scenario in scenarios}
    return [
        {
            "contest": key,
            "system": system,
            "shape": str(shapes[key][system]),
            "rates": [one.rate for one in calls],
            "latency": Latency.pooled(one.latency for one in calls),
            "errors": sum(one.error_count for one in calls),
            "p50s": [one.latency.p50 for one in calls],
            "p99s": [one.latency.p99 for one in calls],
        }
        for (key, system), calls in rounds.items()
    ]
