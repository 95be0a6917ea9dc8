"""Benchmark metrics: single values, their series over the repeats, and latency distributions."""

import enum
import functools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any, Final

from rayraft.bench.report.histogram import Histogram
from rayraft.lab.stats import min_samples, percentile
from rayraft.util.console import format_duration, format_rate, format_size

# The percentiles stored for each latency distribution.
QUANTILES: Final = (0, 1, 5, *range(10, 100, 10), 95, 98, 99, 99.5, 99.9, 99.99, 100)

LOWER_BOUND_MARK: Final = "≥"


class Unit(enum.StrEnum):
    PER_SECOND = "1/s"
    PER_MINUTE = "1/min"
    SECONDS = "s"
    BYTES = "B"
    RATIO = "x"
    FRACTION = "%"
    COUNT = ""

    def display(self, value: float) -> str:
        return "-" if value != value else UNIT_FORMATTERS[self](value)


UNIT_FORMATTERS: Final[dict[Unit, Callable[[float], str]]] = {
    Unit.PER_SECOND: format_rate,
    Unit.PER_MINUTE: "{:.2f}/min".format,
    Unit.SECONDS: format_duration,
    Unit.BYTES: format_size,
    Unit.RATIO: "{:.2f} x".format,
    Unit.FRACTION: "{:.1%}".format,
    Unit.COUNT: "{:,.0f}".format,
}


@dataclass(frozen=True, slots=True)
class Metric:
    """One measured value. Two runs are compared by metric name; a metric without a name is only displayed."""

    name: str
    value: float
    unit: Unit
    more_is_better: bool
    samples: int | None = None  # for a percentile; its value is NaN if there are too few
    source: Latency | None = field(default=None, compare=False, repr=False)  # the distribution behind a percentile
    is_lower_bound: bool = False  # the load, and not the group, limited it

    def __str__(self) -> str:
        return f"{LOWER_BOUND_MARK} " * self.is_lower_bound + self.unit.display(self.value)


def rate_metric(name: str, per_second: float, *, is_lower_bound: bool = False) -> Metric:
    return Metric(name, per_second, Unit.PER_SECOND, True, is_lower_bound=is_lower_bound)


def duration_metric(name: str, duration: float) -> Metric:
    return Metric(name, duration, Unit.SECONDS, False)


def percentile_metric(name: str, duration: float, p: float, samples: int, source: Latency | None = None) -> Metric:
    """Return percentile ``p`` of ``samples`` durations. The value is left out if there are too few."""
    return Metric(name, duration if samples >= min_samples(p) else math.nan, Unit.SECONDS, False, samples, source)


def median_metric(name: str, durations: Sequence[float]) -> Metric:
    return percentile_metric(name, median(durations), 50, len(durations), Latency.from_samples(durations))


def size_metric(name: str, in_bytes: float) -> Metric:
    return Metric(name, in_bytes, Unit.BYTES, False)


def latency_ratio(name: str, times: float) -> Metric:
    """Return a ratio to a baseline or another metric, where lower is better."""
    return Metric(name, times, Unit.RATIO, False)


def throughput_ratio(name: str, times: float) -> Metric:
    """Return a ratio to a baseline or another system, where higher is better."""
    return Metric(name, times, Unit.RATIO, True)


def median_ratio(ours: Iterable[float], theirs: Iterable[float]) -> float:
    """Return the median of the per-round ratios, or NaN if no round has a result for both sides."""
    return median([mine / their for mine, their in zip(ours, theirs, strict=True) if mine >= 0 < their] or [math.nan])


def fraction_metric(value: float) -> Metric:
    return Metric("", value, Unit.FRACTION, False)


def count_metric(number: float, name: str = "") -> Metric:
    return Metric(name, number, Unit.COUNT, False)


@dataclass(frozen=True, slots=True)
class Series:
    """The values of one metric across all repeats of a run."""

    unit: Unit
    more_is_better: bool
    values: list[float]
    samples: list[int] = field(default_factory=list)  # per repeat; only for a percentile
    is_lower_bound: bool = False  # in any repeat

    @property
    def median(self) -> float:
        return median(self.values)

    @property
    def formatted_median(self) -> str:
        return f"{LOWER_BOUND_MARK} " * self.is_lower_bound + self.unit.display(self.median)

    @property
    def sample_note(self) -> str:
        return f"n={sum(self.samples):,}" if self.samples else ""

    def as_json(self) -> dict[str, Any]:
        saved = asdict(self)
        if not self.is_lower_bound:
            del saved["is_lower_bound"]
        return {**saved, "median": self.median, "min": min(self.values), "max": max(self.values)}

    def __str__(self) -> str:
        spread = f"{self.unit.display(min(self.values))} to {self.unit.display(max(self.values))}"
        about = ", ".join(filter(None, (spread if len(self.values) > 1 else "", self.sample_note)))
        return f"{self.formatted_median} ({about})" if about else self.formatted_median


@dataclass(frozen=True)
class Latency:
    """Latency statistics for a set of operations, in seconds. A percentile with too few samples is NaN."""

    count: int
    mean: float
    p50: float
    p95: float
    p99: float
    max: float
    distribution: tuple[tuple[float, float], ...] = ()  # (seconds, percentile) pairs
    p999: float = math.nan

    @functools.cached_property
    def histogram(self) -> Counter[int]:
        """The number of samples by nanoseconds. It is not a field, which keeps it out of the JSON."""
        return Counter()

    @classmethod
    def from_samples(cls, latencies: Iterable[float]) -> Latency:
        """Return the exact statistics of a few samples. A load that runs for a given time fills a `Histogram`."""
        ordered, histogram = sorted(latencies), Histogram()
        histogram.extend(ordered)
        return cls._summarize(histogram, lambda wanted: [percentile(ordered, p) for p in wanted])

    @classmethod
    def of(cls, histogram: Histogram) -> Latency:
        """Return the statistics of a histogram. The percentiles have three significant digits; the rest is exact."""
        return cls._summarize(histogram, histogram.percentiles)

    @classmethod
    def pooled(cls, parts: Iterable[Latency]) -> Latency:
        """Return the statistics of all samples together."""
        measured = [part for part in parts if part.count]
        if len(measured) == 1:
            return measured[0]
        return cls.of(Histogram.merged(Histogram(one.histogram, one.mean * one.count, one.max) for one in measured))

    @classmethod
    def _summarize(cls, histogram: Histogram, percentiles: Callable[[list[float]], list[float]]) -> Latency:
        count = len(histogram)
        if not count:
            return cls(0, math.nan, math.nan, math.nan, math.nan, math.nan)
        wanted = [float(p) for p in QUANTILES if count >= min_samples(p)]
        curve = dict(zip(wanted, percentiles(wanted), strict=True)) | {100.0: histogram.highest}
        p50, p95, p99, p999 = (curve.get(p, math.nan) for p in (50, 95, 99, 99.9))
        pairs = tuple((at, p) for p, at in curve.items())
        latency = cls(count, histogram.total / count, p50, p95, p99, histogram.highest, pairs, p999)
        latency.histogram.update(histogram.buckets)
        return latency

    def table_cells(self, name: str = "") -> dict[str, Metric | str]:
        """Return p50, p95, p99, p99.9 and max as table cells. ``name`` is the prefix of their metric names."""

        def cell(seconds: float, metric: str = "") -> Metric:
            return Metric(name and metric and f"{name}.{metric}", seconds, Unit.SECONDS, False, self.count, self)

        return {
            "p50": cell(self.p50, "p50"),
            "p95": cell(self.p95),
            "p99": cell(self.p99, "p99"),
            "p99.9": cell(self.p999, "p999"),
            "max": cell(self.max),
        }

    def ratios_to(self, other: Latency, name: str) -> dict[str, Metric | str]:
        """Return the ratios of the percentiles to a baseline's. Only the p50 ratio is used to compare runs."""
        return {
            "p50": latency_ratio(f"{name}.p50", self.p50 / other.p50),
            "p99": latency_ratio("", self.p99 / other.p99),
            "p99.9": latency_ratio("", self.p999 / other.p999),
        }

    def compact_cells(self, name: str = "", heading: str = "") -> dict[str, Metric | str]:
        """Return the `table_cells` except p95, with ``heading`` as a prefix of the column names."""
        return {f"{heading}{column}": cell for column, cell in self.table_cells(name).items() if column != "p95"}
