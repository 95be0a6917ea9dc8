"""The durable workflow (`rayraft.Flow`) measurements of the `coordination` section."""

import itertools
import os
import signal
import threading
import time
from itertools import pairwise
from typing import Any, Final

import ray

from rayraft.bench.load.barrier import temporary_actor
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    count_metric,
    duration_metric,
    latency_ratio,
    median_metric,
    median_ratio,
)
from rayraft.bench.report.results import Row
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.client.process.identity import this_process
from rayraft.lab.stats import clock
from rayraft.ray.discovery.names import NAMESPACE
from rayraft.workflows.flow import Flow
from rayraft.workflows.on_ray.actors import live_workers
from rayraft.workflows.steps import step
from rayraft.workflows.waits import sleep

MEASUREMENT_ROUNDS: Final = 10  # alternating rounds of steps and puts
LONG_RUN_STEPS: Final = 10_000  # length of the run that is resumed
STEPS_BEFORE_KILL: Final = 20  # steps before a worker is killed
WORKER_POOL_RESTARTS: Final = 3  # times that the whole worker pool is killed
SLEEPING_RUNS, QUIET_SECONDS = 1000, 2.0


@step
def timestamp_step(_: int) -> float:
    """Do nothing and return the current time."""
    return clock()


@step
def identify_process_step(_: int) -> tuple[str, float]:
    """Return the executing process and the wall-clock time."""
    time.sleep(0.005)
    return this_process(), time.time()


def run_until_takeover() -> float:
    """Run steps until another process takes over. Return the gap between the two processes' steps, in seconds."""
    steps = pairwise(identify_process_step(number) for number in itertools.count())
    return next(later - earlier for (one, earlier), (other, later) in steps if one != other)


def kill_own_process(_: object = None) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class WorkflowWorkerActor:
    """A Ray actor that executes a workflow run until the benchmark kills it."""

    def work(self, coord: Handle, name: str) -> None:
        Flow(coord, name, run_until_takeover).result()


def measure_workflows(coord: Handle, kv: Handle, value: bytes, kills: int, stage: ProgressDisplay) -> list[Row]:
    """Measure step latency, worker failover, and the time to resume a long run."""
    per_turn, steps, puts = LONG_RUN_STEPS // MEASUREMENT_ROUNDS, list[Latency](), list[Latency]()
    for turn in stage.track(
        f"Running {LONG_RUN_STEPS:,} workflow steps, alternating with puts", range(1, MEASUREMENT_ROUNDS + 1)
    ):
        times = _resume_run(coord, turn * per_turn)
        steps.append(Latency.from_samples(later - earlier for earlier, later in pairwise(times)))
        calls = range(per_turn // MEASUREMENT_ROUNDS)
        puts.append(Latency.from_samples(_time_call(lambda: kv.put("alone", value)) for _ in calls))
    gaps = [
        _measure_worker_kill(coord, f"deadly {number}")
        for number in stage.track("Killing workflow workers", range(kills))
    ]
    begin = clock()
    resume = _resume_run(coord, LONG_RUN_STEPS + 1)[-1] - begin
    with stage.phase("Killing the whole worker pool"):
        restarts = [_measure_pool_restart(coord, number) for number in range(min(kills, WORKER_POOL_RESTARTS))]
    with stage.phase(f"Starting {SLEEPING_RUNS:,} sleeping runs"):
        threads, entries = _measure_sleeping_runs(coord)
    return [
        *workflow_rows(steps, puts, gaps, resume, restarts),
        Row(f"{SLEEPING_RUNS:,} sleeping runs: threads", {"value": count_metric(threads)}),
        Row(f"{SLEEPING_RUNS:,} sleeping runs: log entries in {QUIET_SECONDS:g} s", {"value": count_metric(entries)}),
    ]


def workflow_rows(
    steps: list[Latency], puts: list[Latency], gaps: list[float], resume: float, restarts: list[float]
) -> list[Row]:
    """Return the rows for step and put latency, worker failover, and resuming a long run."""
    ratio = latency_ratio("step_of_put.p50", median_ratio((one.p50 for one in steps), (one.p50 for one in puts)))
    dead = {"p50": median_metric("step_after_kill.p50", gaps), "max": duration_metric("", max(gaps))}
    return [
        Row("workflow step", Latency.pooled(steps).table_cells("step")),
        Row("workflow step / put", {"p50": ratio}),
        Row("workflow failover to a running worker", dead),
        Row("workflow failover to a newly started worker", {"p50": median_metric("step_after_restart", restarts)}),
        Row(f"resuming a {LONG_RUN_STEPS:,}-step run", {"value": duration_metric("resume", resume)}),
    ]


def _resume_run(coord: Handle, count: int) -> list[float]:
    """Resume the run up to step ``count``. Return the timestamps of the newly executed steps."""
    begin = clock()
    run = Flow(coord, "long", _run_steps_then_stop, count)
    try:
        run.result()
    except StepLimitReached as enough:
        return [at for at in enough.args[0] if at >= begin]
    raise AssertionError("the run should have raised an exception")


class StepLimitReached(Exception):
    """Stops a run so that it can be resumed later. Its argument holds the timestamps of the steps."""


def _run_steps_then_stop(count: int) -> None:
    raise StepLimitReached([timestamp_step(number) for number in range(count)])


def _time_call(call: Any) -> float:
    begin = clock()
    call()
    return clock() - begin


def _measure_worker_kill(coord: Handle, name: str) -> float:
    """Return the seconds from killing a run's worker until this process has taken over and run the next step."""
    with temporary_actor(WorkflowWorkerActor, max_concurrency=2) as worker:
        worker.work.remote(coord, name)
        _wait_for_steps(run := Flow(coord, name, run_until_takeover))
        threading.Timer(0.1, worker.__ray_call__.remote, [kill_own_process]).start()  # once this process is waiting
        return float(run.result())


def _wait_for_steps(run: Flow) -> None:
    while run.status().get("steps", 0) < STEPS_BEFORE_KILL:
        time.sleep(0.01)


def _call_in_each_worker(coord: Handle, function: Any) -> list[Any]:
    return [ray.get_actor(name, NAMESPACE).__ray_call__.remote(function) for name in live_workers(coord.name)]


def _measure_pool_restart(coord: Handle, number: int) -> float:
    """Return the gap between steps, in seconds, when no other worker is ready to take over."""
    _wait_for_steps(run := Flow(coord, f"kept {number}", run_until_takeover).start())
    while any(call.future().exception() for call in _call_in_each_worker(coord, id)):  # a worker is still starting
        time.sleep(0.1)
    _call_in_each_worker(coord, kill_own_process)
    return float(run.result())


def _measure_sleeping_runs(coord: Handle) -> tuple[int, int]:
    """Return the worker threads used by sleeping runs, and the log entries written while they sleep."""
    for number in range(SLEEPING_RUNS):
        Flow(coord, f"asleep {number}", sleep, days=3).start()
    while any(run["state"] != "resting" for run in coord.runs("asleep", SLEEPING_RUNS).values()):
        time.sleep(0.1)

    def last_index() -> int:
        return max(report.replica.last_index for report in node_reports(coord) if report.replica is not None)

    before = last_index()
    time.sleep(QUIET_SECONDS)
    threads = _call_in_each_worker(coord, lambda _: sum(each.name.startswith("run ") for each in threading.enumerate()))
    return sum(ray.get(threads)), last_index() - before
