"""Write results for other tools: CSV, and latency histograms in HdrHistogram's log format."""

import csv
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from rayraft.bench.report.metrics import Latency, Metric
from rayraft.bench.report.results import Results
from rayraft.errors import BadConfiguration

type Repeats = Sequence[Mapping[str, Results]]
CSV_COLUMNS: Final = ("section", "repeat", "row", "column", "metric", "value", "unit", "samples")
LOWER_BOUND_WARNING: Final = "This is a lower bound: the load limited it, so the group may be faster."
MAX_NANOSECONDS: Final = 24 * 3600 * 10**9
SIGNIFICANT_DIGITS: Final = 3


def write_csv(repeats: Repeats, path: Path) -> None:
    """Write one line for each number in the tables of each repeat. A value with too few samples is empty.

    If a group was disturbed or a value is a lower bound, a last column says so on each affected line.
    """
    lines = [*_csv_lines(repeats)]
    header = [*CSV_COLUMNS, *["warning"] * any(line[-1] for line in lines)]
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([header, *(line[: len(header)] for line in lines)])


def _csv_lines(repeats: Repeats) -> Iterator[tuple[object, ...]]:
    for number, repeat in enumerate(repeats, 1):
        for section, results in repeat.items():
            for row, column, cell in _metrics(results):
                name = cell.name and f"{section}.{cell.name}"
                value = "" if math.isnan(cell.value) else cell.value
                warning = " ".join(filter(None, (results.disturbance, LOWER_BOUND_WARNING * cell.is_lower_bound)))
                yield section, number, row, column, name, value, cell.unit.value, cell.samples, warning


def _metrics(results: Results) -> Iterator[tuple[str, str, Metric]]:
    for label, row in results.labeled_rows():
        for column, cell in row.cells.items():
            if isinstance(cell, Metric):
                yield label, column, cell
    yield from (("", "", metric) for metric in results.hidden)


def require_hdrhistogram() -> None:
    if find_spec("hdrh") is None:
        raise BadConfiguration("--hdr needs the hdrhistogram package: pip install 'rayraft[hdr]', or use --csv")


def write_histogram_logs(repeats: Repeats, directory: Path) -> None:
    """Write one log per latency distribution, with one interval per repeat. Values are in nanoseconds."""
    require_hdrhistogram()
    from hdrh.histogram import HdrHistogram
    from hdrh.log import HistogramLogWriter

    logs: dict[str, list[tuple[tuple[float, float], Latency]]] = {}
    for repeat in repeats:
        for section, results in repeat.items():
            for name, latency in _distributions(results).items():
                logs.setdefault(f"{section}.{name}", []).append((results.period, latency))
    directory.mkdir(parents=True, exist_ok=True)
    for name, intervals in logs.items():
        with (directory / f"{name}.hlog").open("w", encoding="utf-8") as file:
            writer = HistogramLogWriter(file)
            writer.output_log_format_version()
            writer.output_comment(
                "Latency in nanoseconds, including Interval_Max. Each interval is one repeat of the section."
            )
            writer.output_legend()
            for (began, ended), latency in intervals:
                histogram = HdrHistogram(1, MAX_NANOSECONDS, SIGNIFICANT_DIGITS)
                for nanoseconds, count in latency.histogram.items():
                    histogram.record_value(min(nanoseconds, MAX_NANOSECONDS), count)
                writer.output_interval_histogram(histogram, began, ended, max_value_unit_ratio=1)


def _distributions(results: Results) -> dict[str, Latency]:
    """Return the distributions behind a table's percentiles, by a name that is safe in a path."""
    distributions: dict[str, Latency] = {}
    for row, column, cell in _metrics(results):
        if cell.source is not None and cell.source.histogram and column.endswith("p50"):
            label = f"{row.removesuffix(', saturated')} {column.removesuffix('p50')}".replace(",", "")
            distributions[re.sub(r"[^A-Za-z0-9]+", "-", label).strip("-")] = cell.source
    return distributions
