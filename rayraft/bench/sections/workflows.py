"""The `workflows` section: step latency and throughput of durable workflows, in alternating rounds with DBOS."""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Final

from rayraft.bench.harness.runner import alternate
from rayraft.bench.load.loops import WARM_UP_CALLS
from rayraft.bench.peers.dbos_peer import WorkflowEngine, start_dbos
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    Metric,
    Unit,
    latency_ratio,
    median_ratio,
    rate_metric,
    throughput_ratio,
)
from rayraft.bench.report.results import CellsByColumn, Results, Row
from rayraft.bench.sections.workflow_scaling import measure_scaling
from rayraft.client.handle import Handle
from rayraft.errors import RayraftError
from rayraft.lab.stats import clock
from rayraft.ray.typed_handles import Coordinator
from rayraft.workflows.flow import Flow
from rayraft.workflows.steps import step, wait

RAYRAFT, PEER = "rayraft", "DBOS"
STEP_LATENCY_ROUNDS: Final = 10
RUN_THROUGHPUT_ROUNDS: Final = 3
WARM_UP_RUNS: Final = 100
RATIO_ROW_LABEL: Final = f"{RAYRAFT} / {PEER}"


@step
def echo(number: int) -> int:
    return number


def timed_steps(count: int) -> list[float]:
    times = [clock()]
    for number in range(count):
        echo(number)
        times.append(clock())
    return times


def three_steps(number: int) -> int:
    return int(echo(echo(echo(number))))


def _time_steps(coord: Handle, count: int) -> list[float]:
    return list(Flow(coord, f"steps/{secrets.token_hex(8)}", timed_steps, count).result())


def _time_runs(coord: Handle, count: int) -> tuple[float, list[int]]:
    prefix, begin = f"runs/{secrets.token_hex(8)}", clock()
    runs = [Flow(coord, f"{prefix}/{number}", three_steps, number).start() for number in range(count)]
    results = [run.result() for run in runs]
    return clock() - begin, results


def _time_bulk_runs(coord: Handle, count: int) -> tuple[float, list[int]]:
    async def start_all() -> list[Flow]:
        flows = (Flow(coord, f"{prefix}/{number}", three_steps, number) for number in range(count))
        return await asyncio.gather(*(flow.start.remote() for flow in flows))

    prefix, begin = f"bulk/{secrets.token_hex(8)}", clock()
    with ThreadPoolExecutor(1) as pool:  # in a notebook, this thread already has an event loop
        results = wait(pool.submit(asyncio.run, start_all()).result())
    return clock() - begin, results


def workflows(plan: Plan, stage: ProgressDisplay) -> Results:
    """Workflow latency and throughput, next to DBOS on Postgres."""
    with (
        plan.start_group(stage, Coordinator) as coord,
        plan.disks.directory() as directory,
        contextlib.ExitStack() as stack,
    ):
        timers = partial(_time_steps, coord), partial(_time_runs, coord), partial(_time_bulk_runs, coord)
        engines = {RAYRAFT: WorkflowEngine("this", *timers)}
        try:
            engines[PEER] = stack.enter_context(
                stage.enter_with_progress("Starting Postgres and DBOS", start_dbos(directory))
            )
            peer = engines[PEER].version
        except NotInstalled as missing:
            peer = str(missing)

        def step_latency(name: str, _: int) -> Latency:
            times = engines[name].time_steps(WARM_UP_CALLS + plan.sequential // STEP_LATENCY_ROUNDS)[WARM_UP_CALLS:]
            return Latency.from_samples(later - earlier for earlier, later in pairwise(times))

        def run_rates(name: str, _: int) -> list[float]:
            engine = engines[name]
            throughput(name, engine.time_runs, min(plan.runs, WARM_UP_RUNS))  # idle workers may have exited
            return [throughput(name, time_runs, plan.runs) for time_runs in (engine.time_runs, engine.time_bulk_runs)]

        steps = alternate(stage, "Steps of one workflow", engines, STEP_LATENCY_ROUNDS, step_latency)
        rounds = alternate(stage, f"{plan.runs:,} started runs", engines, 1 + RUN_THROUGHPUT_ROUNDS, run_rates)
        # The first round is discarded: one worker can finish a warm-up while the other is still starting.
        rates, bulk_rates = ({name: [pair[at] for pair in rounds[name][1:]] for name in rounds} for at in (0, 1))
        scaling = measure_scaling(coord, plan.runs, RAYRAFT, stage)
    return workflow_results(plan.runs, steps, rates, peer, bulk_rates, scaling)


def throughput(name: str, time_runs: Callable[[int], tuple[float, list[int]]], count: int) -> float:
    """Return the runs/s of ``count`` started runs. Raises RayraftError if a result is wrong."""
    elapsed, results = time_runs(count)
    if results != list(range(count)):
        raise RayraftError(f"{name} returned wrong results for {count:,} started runs")
    return count / elapsed


def workflow_results(
    runs: int,
    steps: Mapping[str, Sequence[Latency]],
    rates: Mapping[str, Sequence[float]],
    peer: str,
    bulk_rates: Mapping[str, Sequence[float]] | None = None,
    scaling: Sequence[Row] = (),
) -> Results:
    """Build the results from each system's per-round step latency and runs/s.

    ``peer`` holds the DBOS and Postgres versions, or the reason they were not measured.
    """
    p50s = {name: [latency.p50 for latency in rounds] for name, rounds in steps.items()}
    pooled = {name: Latency.pooled(rounds) for name, rounds in steps.items()}

    def compared(
        key: str, rounds: Mapping[str, Sequence[float]], ratio: Callable[[str, float], Metric]
    ) -> CellsByColumn:
        if PEER not in rounds:
            return {PEER: "not measured"}
        return {RATIO_ROW_LABEL: ratio(f"of_dbos.{key}", median_ratio(rounds[RAYRAFT], rounds[PEER]))}

    rows = []
    for column, statistic in (("p50", "p50"), ("p99", "p99"), ("p99.9", "p999"), ("max", "max")):
        key = "" if statistic == "max" else f"step_{statistic}"
        cells: dict[str, Metric | str] = {
            name: Metric(key and f"{name}.{key}", getattr(one, statistic), Unit.SECONDS, False, one.count, one)
            for name, one in pooled.items()
        }
        rows.append(
            Row(f"no-op step, {column}", {**cells, **(compared(key, p50s, latency_ratio) if column == "p50" else {})})
        )
    for title, key, rounds in (
        (f"{runs:,} runs of 3 steps, runs/s", "rate", rates),
        ("the same in bulk, runs/s", "bulk_rate", bulk_rates),
    ):
        if rounds is not None:
            cells = {name: rate_metric(f"{name}.{key}", median(rounds[name])) for name in rounds}
            rows.append(Row(title, {**cells, **compared(key, rounds, throughput_ratio)}))
    notes = [peer, f"{RATIO_ROW_LABEL}: the median of the per-round ratios"] if PEER in rates else [peer]
    details = {"runs": runs, "p50s": p50s, "rates": rates, "bulk_rates": bulk_rates, "peer": peer, "steps": pooled}
    return Results(
        "Workflows: rayraft with 3 replicas, DBOS with one Postgres", [*rows, *scaling], notes, details=details
    )
