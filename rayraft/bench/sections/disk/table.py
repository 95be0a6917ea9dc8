"""The table of the `disk` section. Each value is printed as it is measured, and a failed step loses only its own."""

import contextlib
import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from rich.markup import escape

from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Metric, Unit
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.targets import TARGETS_FOOTNOTE, Bound
from rayraft.bench.sections.disk.process_memory import MemorySampler
from rayraft.lab.stats import clock

DISK_VALUE_BYTES: Final = 1000
STEP_TIMEOUT_SECONDS: Final = 600.0
MAX_NODE_MEMORY_BYTES: Final = 500e6


class DiskRow(NamedTuple):
    """A row. Its ``bound`` is a minimum if more is better, and otherwise a maximum."""

    label: str
    unit: Unit
    bound: float | None = None
    more_is_better: bool = False


DISK_ROWS: Final = {
    "keys": DiskRow("keys", Unit.COUNT),
    "fill": DiskRow("fill rate", Unit.PER_SECOND, more_is_better=True),
    "fill_of_memory": DiskRow("fill rate / in memory", Unit.RATIO, 1, more_is_better=True),
    "memory_loaded": DiskRow("memory after the fill", Unit.BYTES, MAX_NODE_MEMORY_BYTES),
    "memory_anonymous": DiskRow("the same without mapped files", Unit.BYTES),
    "memory_snapshot": DiskRow("memory during take_snapshot", Unit.BYTES, MAX_NODE_MEMORY_BYTES),
    "memory_final": DiskRow("final memory", Unit.BYTES, MAX_NODE_MEMORY_BYTES),
    "memory_peak": DiskRow("peak memory", Unit.BYTES, MAX_NODE_MEMORY_BYTES),
    "snapshot": DiskRow("take_snapshot", Unit.SECONDS, 2),
    "equal": DiskRow("wait_until_equal", Unit.SECONDS, 2),
    "empty_start": DiskRow("cold start when empty", Unit.SECONDS),
    "empty_crash_start": DiskRow("the same after a kill", Unit.SECONDS),
    "shutdown": DiskRow("shutdown", Unit.SECONDS),
    "start": DiskRow("cold start after shutdown", Unit.SECONDS),
    "start_of_empty": DiskRow("after shutdown / empty", Unit.RATIO, 1.5),
    "crash_start": DiskRow("cold start after a kill", Unit.SECONDS),
    "crash_start_of_empty": DiskRow("after a kill / empty", Unit.RATIO, 1.5),
    "replace": DiskRow("replace_node", Unit.SECONDS),
    "replace_put": DiskRow("longest put meanwhile", Unit.SECONDS, 0.3),
    "put": DiskRow("put, p50", Unit.SECONDS),
    "put_of_memory": DiskRow("put / in memory", Unit.RATIO, 1.15),
    "get": DiskRow("get, p50", Unit.SECONDS),
    "get_of_memory": DiskRow("get / in memory", Unit.RATIO, 1.15),
    "cached_get": DiskRow("get of a cached key, p50", Unit.SECONDS),
    "cached_get_of_memory": DiskRow("cached get / in memory", Unit.RATIO, 1.15),
    "disk": DiskRow("disk usage", Unit.BYTES),
    "elections": DiskRow("leader changes", Unit.COUNT, 0),
    "slow_transfers": DiskRow("transfers by a slow leader", Unit.COUNT),
}


@dataclass(slots=True)
class DiskColumn:
    """The measurements of one system at one size."""

    title: str
    name: str  # the prefix of its metric names
    stage: ProgressDisplay
    has_targets: bool = False
    deadline: float = math.inf  # on `clock`; no step starts later
    values: dict[str, float] = field(default_factory=dict)  # by the keys of `DISK_ROWS`
    problems: list[str] = field(default_factory=list)
    is_filled: bool = False  # whether it reached its size
    intact: bool = True

    @property
    def timeout(self) -> float:
        return max(1.0, min(STEP_TIMEOUT_SECONDS, self.deadline - clock()))

    def record(self, key: str, value: float) -> None:
        self.values[key] = value
        self.stage.print_line(escape(f"= {self.title}: {DISK_ROWS[key].label}: {self.metric(key)}"))

    def record_ratio(self, key: str, value: float | None, reference: float | None) -> None:
        if value is not None and reference:
            self.record(key, value / reference)

    def record_fill(self, total: int, added: int, seconds: float, sampler: MemorySampler) -> None:
        memory = sampler.sample()
        self.record("keys", total)
        if added:
            self.record("fill", added / seconds)
        self.record("memory_loaded", memory.resident)
        self.record("memory_anonymous", memory.anonymous)

    def metric(self, key: str) -> Metric:
        return Metric(f"{self.name}.{key}", self.values[key], DISK_ROWS[key].unit, DISK_ROWS[key].more_is_better)

    def warn(self, problem: str) -> None:
        self.problems.append(f"{self.title}: {problem}")
        self.stage.print_line(f"[yellow]{escape(self.problems[-1])}[/]")

    @contextlib.contextmanager
    def tolerating_failure(self, step: str) -> Iterator[None]:
        """Turn an exception into a warning, so that the following steps still run."""
        try:
            yield
        except Exception as error:
            self.warn(f"{step} failed: {type(error).__name__}: {error}")

    def check_deadline(self) -> None:
        if clock() > self.deadline:
            raise TimeoutError("the time limit has passed; raise --disk-minutes")


def allocated_bytes(directory: Path) -> int:
    """Return the disk space that the files below ``directory`` use, counting hard links once."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # deleted by a compaction
                status = os.stat(os.path.join(parent, name))
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def disk_results(columns: Sequence[DiskColumn], notes: Sequence[str] = ()) -> Results:
    rows, targets, judged = [], {}, [column for column in columns if column.has_targets]
    for key, row in DISK_ROWS.items():
        cells: dict[str, Metric | str] = {one.title: one.metric(key) if key in one.values else "" for one in columns}
        if row.bound is not None:
            measured = [column.values[key] for column in judged if key in column.values]
            is_complete = all(key in column.values and column.is_filled for column in judged)
            targets[key] = Bound(row.bound, row.unit, row.more_is_better).cells(*measured, is_complete=is_complete)
            cells |= targets[key]
        rows.append(Row(row.label, cells))
    return Results(
        "State on disk",
        rows,
        [TARGETS_FOOTNOTE, *notes],
        details={"targets": targets, "columns": {column.name: column.values for column in columns}},
        intact=all(column.intact for column in columns),
        warnings=[problem for column in columns for problem in column.problems],
    )
