"""Benchmark metrics, and the environment they depend on: hardware, versions and settings."""

from __future__ import annotations

import enum
import functools
import math
import os
import platform
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any, Final

import ray

from rayraft.bench.report.histogram import Histogram
from rayraft.lab.stats import min_samples, percentile
from rayraft.ray.process.priority import NICENESS
from rayraft.util.console import format_duration, format_rate, format_size

SOURCE_ROOT: Final = Path(__file__).parents[3]
WORKER_NICENESS_ENV_VAR: Final = "RAY_worker_niceness"
RAY_DEFAULT_NICENESS: Final = 15
# The percentiles stored for each latency distribution.
QUANTILES: Final = (0, 1, 5, *range(10, 100, 10), 95, 98, 99, 99.5, 99.9, 99.99, 100)

TYPED_COMMAND_ENV_VAR = "RAYRAFT_BENCH_COMMAND"  # on an emulated machine, the command that started the machines


class Unit(str, enum.Enum):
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

    def __str__(self) -> str:
        return self.unit.display(self.value)


def rate_metric(name: str, per_second: float) -> Metric:
    return Metric(name, per_second, Unit.PER_SECOND, True)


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

    @property
    def median(self) -> float:
        return median(self.values)

    @property
    def formatted_median(self) -> str:
        return self.unit.display(self.median)

    @property
    def sample_note(self) -> str:
        return f"n={sum(self.samples):,}" if self.samples else ""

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
    def from_histogram(cls, buckets: Mapping[int, int], total: float, highest: float) -> Latency:
        """Return the statistics of samples counted by nanoseconds, given their exact sum and maximum in seconds."""
        return cls.of(Histogram(buckets, total, highest))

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


def describe_environment() -> dict[str, Any]:
    """Return the software versions and hardware details that affect the results."""
    is_cli = Path(sys.argv[0]).parts[-3:] == ("rayraft", "cli", "__main__.py")  # `python -m rayraft.cli`
    program = "rayraft" if is_cli else os.path.basename(sys.argv[0])
    return {
        "rayraft": version("rayraft"),
        "ray": version("ray"),
        "rocksdict": version("rocksdict"),
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.release()}",
        "processor": _cpu_model(),
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "load_average": round(os.getloadavg()[0], 2),
        "niceness": node_niceness(),
        WORKER_NICENESS_ENV_VAR: os.environ.get(WORKER_NICENESS_ENV_VAR, f"{RAY_DEFAULT_NICENESS} (Ray's default)"),
        "commit": git_commit(),
        "command": os.environ.get(TYPED_COMMAND_ENV_VAR) or shlex.join([program, *sys.argv[1:]]),
    }


def describe_machines() -> list[str]:
    """Describe the machines in the Ray cluster, omitting their names."""
    if not ray.is_initialized():
        return []
    alive = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    return sorted(f"{each.get('CPU', 0):g} CPUs, {format_size(each.get('memory', 0))} for Ray" for each in alive)


@functools.cache
def node_niceness() -> int:
    """Return the niceness (CPU priority) of node processes. Everything compared with them runs at the same one."""
    tried = subprocess.run(["nice", "-n", str(NICENESS - os.nice(0)), "nice"], capture_output=True, text=True)
    taken = tried.stdout.strip() == str(NICENESS)
    return NICENESS if taken else int(os.environ.get(WORKER_NICENESS_ENV_VAR, RAY_DEFAULT_NICENESS))


def git_commit() -> str:
    """Return rayraft's commit, with a + for uncommitted changes, or "unknown" if it does not run from a clone."""
    # Without --git-dir, git would find the user's own repository above a virtual environment.
    git = ["git", "-C", str(SOURCE_ROOT), "--git-dir=.git"]
    try:
        head = subprocess.run([*git, "rev-parse", "--short=12", "HEAD"], capture_output=True, text=True, timeout=10)
        changed = subprocess.run([*git, "status", "--porcelain", "-uno"], capture_output=True, text=True, timeout=10)
    except (OSError, subprocess.TimeoutExpired):
        return "unknown"
    return head.stdout.strip() + "+" * bool(changed.stdout.strip()) if head.returncode == 0 else "unknown"


def _cpu_model() -> str:
    try:
        with open("/proc/cpuinfo") as file:
            return next(line.partition(":")[2].strip() for line in file if line.startswith("model name"))
    except (OSError, StopIteration):
        return platform.machine()
