"""Durable actors with large states: saving blocks, saving in the background, and one very large save."""

from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from statistics import fmean, median
from typing import Any, Final

import ray

from rayraft.bench.faults import wait_until_caught_up
from rayraft.bench.harness.runner import compare_in_rounds
from rayraft.bench.harness.table import Figures, paired_results
from rayraft.bench.load.baselines import start_baseline_actor
from rayraft.bench.peers.systems import RAYRAFT
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import duration_metric, latency_ratio, median_metric, size_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.disk.process_memory import read_process_memory
from rayraft.bench.sections.memory import bytes_written
from rayraft.bench.sections.programs.classes import Board
from rayraft.bench.sections.programs.durable.actors import HandSavedBuffer, Model, ReplayBuffer, SeenHashes
from rayraft.bench.sections.programs.durable.calls import (
    PLAIN_ACTOR,
    durable_subclass,
    median_figure,
    time_call,
    time_calls,
)
from rayraft.lab.stats import clock

BY_HAND: Final = "by hand"
# Sizes as fractions of the plan's `state_mb`.
ARRAY_FRACTIONS: Final = (0.001, 0.01, 0.1)
VOLUME_FRACTION: Final = 0.08
MODEL_FRACTION: Final = 0.05
HASHES_PER_MB: Final = 1_000
VOLUME_WRITES: Final = 10
INTERVALS: Final = 2.5  # of `save_every`, for which the actor is called without a break
NEIGHBOR_RECORDS: Final = 10


def changed_blocks(plan: Plan, stage: ProgressDisplay, store: Any) -> list[Results]:
    """Time a write that changes one row of an array, at several sizes."""
    parts = []
    for fraction in ARRAY_FRACTIONS:
        size = plan.state_mb * fraction
        starts = {
            RAYRAFT: start_baseline_actor(durable_subclass(ReplayBuffer, store.name, size), size),
            PLAIN_ACTOR: start_baseline_actor(ReplayBuffer, size),
            BY_HAND: start_baseline_actor(HandSavedBuffer, size, store.name),
        }
        shorter = replace(plan, seconds=plan.seconds / len(ARRAY_FRACTIONS))
        with ExitStack() as stack:
            actors = {name: stack.enter_context(start) for name, start in starts.items()}
            part = _compare_writes(shorter, stage, actors, f"{size:g} MB array", f"array_{fraction * 1000:g}")
        parts.append(part)
    note = (
        f"{BY_HAND}: compares the array with a copy, and puts the changed blocks. It has no fencing or stored results"
    )
    return [*parts, Results("", [], [note])]


def background_saves(plan: Plan, stage: ProgressDisplay, store: Any) -> list[Results]:
    """Time writes with ``save_every``, and find the longest pause and the memory that saving adds."""
    hashes = max(1, round(plan.state_mb * HASHES_PER_MB))
    model_mb = plan.state_mb * MODEL_FRACTION
    parts = []
    for cls, size, title, name in (
        (SeenHashes, hashes, f"{hashes:,} hashes", "hashes"),
        (Model, model_mb, f"{model_mb:g} MB model", "model"),
    ):
        # Alternating rounds would move a part of each save into the plain actor's time.
        with start_baseline_actor(cls, size) as plain, stage.phase(f"Saving {title} in the background"):
            before = _measure_writes(plain, plan.seconds / 4, title, name)
            with start_baseline_actor(durable_subclass(cls, store.name, size, plan.seconds), size) as saving:
                during = _measure_writes(saving, INTERVALS * plan.seconds, title, name)
            after = _measure_writes(plain, plan.seconds / 4, title, name)
        parts.append(paired_results("", {RAYRAFT: [during, during], PLAIN_ACTOR: [before, after]}, (), True))
    note = (
        f"save_every is {plan.seconds:g} s, and that actor is called for {INTERVALS:g} intervals. The plain actor is "
        "measured before and after. Peak memory is that of the actor's process"
    )
    return [*parts, Results("", [], [note])]


def _measure_writes(actor: Any, seconds: float, title: str, name: str) -> Figures:
    ray.get(actor.count.remote())  # waits for the constructor
    latencies = time_calls(actor.write, seconds)
    peak = ray.get(actor.__ray_call__.remote(_peak_memory))
    return {
        f"write p50, save_every, {title}": duration_metric(f"{name}.median", median(latencies)),
        f"mean write, {title}": duration_metric(f"{name}.mean", fmean(latencies)),
        f"longest write, {title}": duration_metric(f"{name}.longest", max(latencies)),
        f"peak memory, {title}": size_metric(f"{name}.memory", peak),
    }


def _peak_memory(actor: Any) -> int:
    return read_process_memory(actor.pid()).high_water_mark


def _compare_writes(plan: Plan, stage: ProgressDisplay, actors: dict[str, Any], title: str, name: str) -> Results:
    writes = Counter[str]()

    def run(system: str, seconds: float) -> Figures:
        latencies = time_calls(actors[system].write, seconds)
        writes[system] += len(latencies)
        return median_figure(latencies, f"write p50, {title}", name)

    ray.get([actor.count.remote() for actor in actors.values()])  # waits for the constructors
    rounds = compare_in_rounds(plan, stage, title, {system: partial(run, system) for system in actors})
    is_intact = all(ray.get(actor.count.remote()) == writes[system] for system, actor in actors.items())
    return paired_results("", rounds, (), is_intact)


def write_volume(plan: Plan, stage: ProgressDisplay) -> Results:
    """Count the bytes that the nodes write for a few small changes of a large state."""
    size = plan.state_mb * VOLUME_FRACTION
    with (
        plan.start_group(stage) as store,
        start_baseline_actor(durable_subclass(ReplayBuffer, store.name, size), size) as actor,
    ):
        ray.get(actor.count.remote())
        store.cluster.take_snapshot()  # otherwise one for the first save could run during the count
        before = bytes_written(store)
        for _ in range(VOLUME_WRITES):
            ray.get(actor.write.remote())
        wait_until_caught_up(store.cluster)
        after = bytes_written(store)
    total = sum(after[node] - before[node] for node in before) if before else float("nan")
    label = f"written by all nodes for {VOLUME_WRITES} writes, {size:g} MB array"
    return Results("", [Row(label, {RAYRAFT: size_metric("volume", total)})])


def largest_save(plan: Plan, stage: ProgressDisplay) -> Results:
    """Save a very large state while a small actor uses the same store. Then kill its actor, and load it."""
    title = f"{plan.state_mb:g} MB array"
    with ExitStack() as stack:
        store = stack.enter_context(plan.start_group(stage))
        small_class = durable_subclass(Board, store.name, NEIGHBOR_RECORDS)
        small = stack.enter_context(start_baseline_actor(small_class, NEIGHBOR_RECORDS))
        large_class = durable_subclass(ReplayBuffer, store.name, plan.state_mb)
        with start_baseline_actor(large_class, 0) as large, stage.phase(f"Saving a {title}"):
            ray.get([small.tries.remote(), large.count.remote()])
            usual = time_calls(small.retry, plan.seconds / 4)
            began = clock()
            filling = large.fill.remote(plan.state_mb).future()
            during = [time_call(small.retry)]
            while not filling.done():
                during.append(time_call(small.retry))
            filling.result()
            saving = clock() - began
            checksum = ray.get(large.checksum.remote())
        with start_baseline_actor(large_class, 0) as successor, stage.phase(f"Loading a {title}"):
            loading = time_call(successor.count)
            is_intact = ray.get(successor.checksum.remote()) == checksum
        is_intact &= ray.get(small.tries.remote()) == len(usual) + len(during)
    usual_p50 = median_metric("neighbor.usual", usual)
    during_p50 = median_metric("neighbor.during", during)
    slowdown = latency_ratio("neighbor.slowdown", during_p50.value / usual_p50.value)
    rows = [
        Row(f"fill and save, {title}", {RAYRAFT: duration_metric("largest.save", saving)}),
        Row("start and load it after a kill", {RAYRAFT: duration_metric("largest.load", loading)}),
        Row("a small actor's write p50, before that save", {RAYRAFT: usual_p50}),
        Row("a small actor's write p50, during it", {RAYRAFT: during_p50}),
        Row("during / before", {RAYRAFT: slowdown}),
        Row("a small actor's longest write during it", {RAYRAFT: duration_metric("", max(during))}),
    ]
    return Results("", rows, intact=is_intact)
