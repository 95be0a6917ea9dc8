"""The `growth` section: how long a small command waits while another process adds millions of records."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import ray

from rayraft.bench.load.baselines import start_baseline_actor
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    count_metric,
    duration_metric,
    rate_metric,
)
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.programs.classes import JobTable
from rayraft.client.handle import Handle
from rayraft.lab.stats import clock

RECORDS_PER_COMMAND: Final = 500
FILL_INTERVAL_SECONDS: Final = 0.012  # leaves the group spare capacity, so a wait is a pause and not a backlog
PROBE_PAUSE_SECONDS: Final = 0.005
CALL_TIMEOUT_SECONDS: Final = 300.0


class Filler:
    """The actor that adds the records."""

    def __init__(self, table: Handle) -> None:
        self._table = table

    def fill(self, count: int) -> None:
        for first in range(0, count, RECORDS_PER_COMMAND):
            due, numbers = clock() + FILL_INTERVAL_SECONDS, range(first, min(count, first + RECORDS_PER_COMMAND))
            self._table.submit([f"/data/input/{number:012}" for number in numbers])
            time.sleep(max(0.0, due - clock()))


def growth(plan: Plan, stage: ProgressDisplay) -> Results:
    """Pauses while an object grows to 2 million records."""
    with (
        plan.start_group(stage, JobTable, timeout=CALL_TIMEOUT_SECONDS) as table,
        start_baseline_actor(Filler, table) as filler,
    ):
        ray.get(filler.__ray_ready__.remote())
        warm = clock() + plan.warmup
        unmeasured = _probe(table, lambda: clock() >= warm)
        term, began = table.cluster.leader_report()[1].term, clock()
        with stage.phase(f"Adding {plan.growth_records:,} records"):
            filling = filler.fill.remote(plan.growth_records).future()
            waits = _probe(table, filling.done)
            filling.result()
        seconds, new_terms = clock() - began, table.cluster.leader_report()[1].term - term
        intact = table.counts() == (plan.growth_records, len(unmeasured) + len(waits))
    return replace(growth_results(plan.growth_records, seconds, waits, new_terms), intact=intact)


def _probe(table: Handle, is_done: Callable[[], bool]) -> list[float]:
    """Send small commands, at least one, and return their latencies."""
    waits: list[float] = []
    while not (waits and is_done()):
        began = clock()
        table.heartbeat()
        waits.append(clock() - began)
        time.sleep(PROBE_PAUSE_SECONDS)
    return waits


def growth_results(records: int, seconds: float, waits: Sequence[float], new_terms: int) -> Results:
    latency = Latency.from_samples(waits)
    figures = {
        **{label: cell for label, cell in latency.compact_cells("wait", "wait ").items() if label != "wait max"},
        "longest wait": duration_metric("longest_wait", latency.max),
        "leader changes (new terms)": count_metric(new_terms, "leader_changes"),
        "records added": rate_metric("fill.rate", records / seconds),
    }
    rows = [Row(label, {"rayraft": figure}) for label, figure in figures.items()]
    details = {"records": records, "longest_waits": sorted(waits, reverse=True)[:10]}
    return Results(f"Small commands during growth to {records:,} records", rows, details=details)
