"""The `imports` section: how long a new process takes to load rayraft, and a new group to start."""

import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Final

from rayraft.bench.harness.runner import alternate
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Metric, duration_metric, latency_ratio, median_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.util.text import counted

ROUNDS: Final = 7
BASELINE: Final = "ray"
# By metric name: the row's label and the interpreter's arguments.
PROGRAMS: Final = {
    BASELINE: ("import ray", ("-c", "import ray")),
    "import": ("import rayraft", ("-c", "import rayraft")),
    "client": ("from rayraft import connect, Lock", ("-c", "from rayraft import connect, Lock")),
    "help": ("rayraft --help", ("-m", "rayraft.cli", "--help")),
}


def imports(plan: Plan, stage: ProgressDisplay) -> Results:
    """Import time compared with `import ray`, and the time to start a group.

    The programs run in alternating rounds, after one round that warms the caches.
    """
    durations = alternate(stage, "Starting programs", PROGRAMS, 1 + ROUNDS, _time_program)
    results = import_results({name: seconds[1:] for name, seconds in durations.items()})
    starts = [_time_start(plan, stage) for _ in range(plan.turns)]
    row = Row(
        f"rayraft.start, {counted(plan.nodes, 'node')}", {"time": duration_metric("start.seconds", median(starts))}
    )
    note = "rayraft.start: a new, empty KeyValue on a running Ray cluster, until the call returns"
    return replace(results, rows=[*results.rows, row], notes=[*results.notes, note], details={"starts": starts})


def _time_start(plan: Plan, stage: ProgressDisplay) -> float:
    plan.shut_down_shared_group()
    began = time.perf_counter()
    with plan.start_group(stage):
        return time.perf_counter() - began


def _time_program(name: str, _: int) -> float:
    began = time.perf_counter()
    subprocess.run([sys.executable, *PROGRAMS[name][1]], stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - began


def import_results(durations: Mapping[str, Sequence[float]]) -> Results:
    """Return each program's median time, and the median of its ratios to the baseline in the same round."""
    rows = []
    for name, seconds in durations.items():
        cells: dict[str, Metric] = {"time": duration_metric(f"{name}.seconds", median(seconds))}
        if name != BASELINE:
            cells["/ import ray"] = latency_ratio(f"{name}.of_ray", median_ratio(seconds, durations[BASELINE]))
        rows.append(Row(PROGRAMS[name][0], cells))
    return Results("Startup time", rows, ["time: the wall time of a new process, including the interpreter's startup"])
