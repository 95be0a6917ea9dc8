"""Compare systems in short alternating rounds, so that drift in the machine's speed affects them equally."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from statistics import median
from typing import TypeVar

from rayraft.bench.progress import ProgressDisplay

Side = TypeVar("Side")
T = TypeVar("T")


def alternate(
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


def median_ratio(ours: Iterable[float], theirs: Iterable[float]) -> float:
    """Return the median of the per-round ratios, or NaN if no round has a result for both sides."""
    return median([mine / their for mine, their in zip(ours, theirs, strict=True) if mine >= 0 < their] or [math.nan])
