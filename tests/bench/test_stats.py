"""Percentiles, gaps and rates are those of the sorted lists."""

import math
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayraft.bench.report.metrics import Latency
from rayraft.lab.stats import longest_gap, percentile, rates_per_bucket
from rayraft.util.console import format_duration, format_rate, format_size

times = st.lists(st.floats(0, 100), max_size=50)


def test_percentile_uses_the_nearest_rank_method() -> None:
    values = [float(value) for value in range(1, 201)]
    assert [percentile(values, p) for p in (0, 0.5, 50, 99, 99.9, 100)] == [1, 1, 100, 198, 200, 200]
    assert math.isnan(percentile([], 50))


def test_latency_summary_accepts_unsorted_or_empty_samples() -> None:
    found = Latency.from_samples([0.3, 0.1, 0.2])
    assert (found.count, found.p50, found.max) == (3, 0.2, 0.3)
    assert found.mean == pytest.approx(0.2)
    assert found.distribution[0] == (0.1, 0.0)
    never = Latency.from_samples([])
    assert never.count == 0
    assert math.isnan(never.p99)


def test_rates_per_bucket_includes_empty_buckets() -> None:
    assert rates_per_bucket([101.6, 100.0, 100.2, 101.7], 100.0, 0.5) == [
        (0.0, 4.0),
        (0.5, 0.0),
        (1.0, 0.0),
        (1.5, 4.0),
    ]
    assert rates_per_bucket([99.9], 100.0, 0.5) == [(-0.5, 2.0)]
    assert rates_per_bucket([], 0.0, 1.0) == []


def test_longest_gap_is_bounded_by_the_start_and_end_of_the_window() -> None:
    assert longest_gap([], 2.0, 9.0) == (7.0, 2.0)
    assert longest_gap([4.0, 5.0], 0.0, 8.0) == (4.0, 0.0)
    assert longest_gap([5.0, 4.0], 3.5, 20.0) == (15.0, 5.0)
    assert longest_gap([4.0, 5.0], 4.25, 4.75) == (0.5, 4.25)


@given(times, st.floats(0, 50), st.floats(50, 100))
def test_longest_gap_is_the_longest_interval_without_an_event(values: list[float], start: float, end: float) -> None:
    length, begin = longest_gap(values, start, end)
    assert start <= begin <= end
    assert sum(begin < time < end and time - begin < length for time in values) == 0
    marks = sorted([start, end, *(time for time in values if start <= time <= end)])
    assert length == max(later - earlier for earlier, later in pairwise(marks))


# --- figures for people -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rate", "text"), [(0, "0.0/s"), (9.87, "9.9/s"), (99.94, "99.9/s"), (100, "100/s"), (74_000.4, "74,000/s")]
)
def test_format_rate_rounds_and_adds_thousands_separators(rate: float, text: str) -> None:
    assert format_rate(rate) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0.00 µs"),
        (0.00014, "140 µs"),
        (0.0009996, "1.00 ms"),
        (0.00285, "2.85 ms"),
        (0.0301, "30.1 ms"),
        (0.9999, "1.00 s"),
        (12.34, "12.3 s"),
        (59.96, "1 min 00 s"),
        (125, "2 min 05 s"),
    ],
)
def test_format_duration_rounds_and_picks_a_readable_unit(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0 B"), (1000, "1000 B"), (1536, "1.50 KiB"), (64 << 20, "64.0 MiB"), ((1 << 30) - 1, "1.00 GiB")],
)
def test_format_size_uses_binary_units(size: int, text: str) -> None:
    assert format_size(size) == text


def test_nan_is_formatted_as_a_dash() -> None:
    assert format_rate(math.nan) == format_duration(math.nan) == "-"
