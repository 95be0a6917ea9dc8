"""Alternating rounds, and the ratios between them."""

import io
import math
from itertools import count

import pytest
from rich.console import Console

from rayraft.bench.harness.runner import alternate
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import median_ratio


@pytest.mark.parametrize(("swap", "first", "second"), [(False, [0, 2, 4], [1, 3, 5]), (True, [0, 3, 4], [1, 2, 5])])
def test_alternating_rounds_measure_each_system_once_per_round(swap: bool, first: list[int], second: list[int]) -> None:
    stage, turns = ProgressDisplay(Console(file=io.StringIO())), count()
    results = alternate(stage, "Puts", "ab", 3, lambda _, number: (number, next(turns)), swap=swap)
    assert results == {"a": [*enumerate(first)], "b": [*enumerate(second)]}


def test_median_ratio_pairs_rounds_and_skips_those_without_a_result() -> None:
    assert median_ratio([2, 30, 400, math.nan, 5], [1, 10, 100, 1, 0]) == 3
    assert math.isnan(median_ratio([1.0], [math.nan]))
