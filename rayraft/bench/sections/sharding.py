"""Sharded objects: scaling with the number of machines, and resharding under load."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import ray

from rayraft.bench.emulated import measured_round_trips
from rayraft.bench.group_watch import record_group
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.loops import measure_in_threads
from rayraft.bench.load.run import run_with_action
from rayraft.bench.load.verifier import Verification
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, count_metric, duration_metric, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.lab.stats import clock
from rayraft.machine.sharding.routes import initial_shard_for_key
from rayraft.ray.machines.placement import MACHINE_LABEL, machines_of

MACHINE_COUNTS: Final = (3, 6, 12, 24, 48, 96)
KEYS_PER_CALL: Final = 250  # puts or keys per call
CALLERS_PER_SHARD: Final = 4
RESHARDING_WRITER_THREADS: Final = 8  # closed-loop threads during resharding
PRELOAD_BATCH_SIZE: Final = 5_000  # keys per call while loading the store
SHARDED_TIMEOUTS: Final[dict[str, Any]] = {"start_timeout": 600, "timeout": 120}  # for many shards on slow machines
EMULATION_NOTE: Final = (
    "These machines are emulated on one host, so the speedup is not evidence of scaling. With CPU quotas (--cores), "
    "each machine only adds its quota of the same cores. To measure scaling, use --address with separate machines."
)


# --- scaling out ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ScalingPoint:
    machines: int
    groups: int
    puts: float  # per second
    reads: float
    latency: Latency  # per call
    verification: Verification
    keys_per_call: int = KEYS_PER_CALL


def sharding(plan: Plan, stage: ProgressDisplay) -> Results:
    """A sharded store on 3, 6, 12 or more machines."""
    available = machines_of(ray.nodes(), MACHINE_LABEL)
    machines = [machine.name for machine in available]
    if len(machines) > MACHINE_COUNTS[0]:  # reserve this machine for the clients
        machines = [machine.name for machine in available if machine.host != os.uname().nodename]
    counts = [count for count in MACHINE_COUNTS if count <= len(machines)] or [len(machines)]
    # Run the largest configuration first: Ray is still starting processes on new machines, which would distort the
    # smallest one most.
    points = [
        _measure_scaling(plan, stage, machines[:count], max(1, plan.shards * count // counts[-1]))
        for count in counts[::-1]
    ]
    return scaling_results(plan.put_value_bytes, points[::-1], is_emulated=measured_round_trips() is not None)


def scaling_results(value_size: int, points: Sequence[ScalingPoint], *, is_emulated: bool = False) -> Results:
    first, rows = points[0], []
    for point in points:
        cells: dict[str, Metric | str] = {"shards": count_metric(point.groups)}
        for what in ("puts", "reads"):
            name, ratio = f"{point.machines}.{what}", getattr(point, what) / getattr(first, what)
            cells[what] = rate_metric(name, getattr(point, what))
            cells[f"{what} speedup"] = throughput_ratio(
                f"{name}_of_{first.machines}" if point is not first else "", ratio
            )
        rows.append(Row(f"{point.machines}", {**cells, **point.latency.compact_cells()}))
    sizes = ", then ".join(dict.fromkeys(str(point.keys_per_call) for point in points))
    notes = (
        f"puts, reads: keys/s, with up to {CALLERS_PER_SHARD} callers per shard and {sizes} keys per call; "
        "speedup: over the first row",
        "p50 to max: latency of one batch of puts",
        *[EMULATION_NOTE] * is_emulated,
        f"acknowledged writes lost: {sum(point.verification.lost for point in points)}",
    )
    details = {"value_size": value_size, "steps": points, "emulated": is_emulated}
    intact = all(point.verification.intact for point in points)
    subject = "A sharded store on emulated machines" if is_emulated else "Scaling a sharded store"
    title = f"{subject}, {value_size}-byte values"
    return Results(title, rows, notes, "machines", details=details, intact=intact)


def _measure_scaling(plan: Plan, stage: ProgressDisplay, machines: list[str], groups: int) -> ScalingPoint:
    where: dict[str, Any] = {"placement": machines, "allow_colocated": len(machines) < plan.nodes}
    with plan.preloaded_group(stage, shards=groups, supervise=False, **where, **SHARDED_TIMEOUTS) as target:
        callers = keys_per_caller(target.records, groups)
        size = len(callers[0])
        puts = [lambda keys=keys: target.verifier.put_many(target.handle, keys)() for keys in callers]
        gets = [partial(target.handle.get_many, [key_name(key) for key in keys]) for keys in callers]
        with stage.phase("Puts and reads"):
            measure_in_threads(puts, plan.warmup or plan.seconds / 2)  # warm-up: the machines are still starting up
            written, read = measure_in_threads(puts, plan.seconds), measure_in_threads(gets, plan.seconds)
        return ScalingPoint(
            len(machines),
            groups,
            size * written.rate,
            size * read.rate,
            written.latency,
            target.verify(),
            size,
        )


def keys_per_caller(records: int, groups: int) -> list[list[int]]:
    """Assign each caller the same number of keys, up to `KEYS_PER_CALL`, from a single shard."""
    by_group: dict[int, list[int]] = {}
    for key in range(records):
        by_group.setdefault(initial_shard_for_key(key_name(key), groups), []).append(key)
    size = max(1, min(KEYS_PER_CALL, min(map(len, by_group.values())) // CALLERS_PER_SHARD))
    chunks = (keys[at : at + size] for keys in by_group.values() for at in range(0, CALLERS_PER_SHARD * size, size))
    return [keys for keys in chunks if keys]


# --- resharding -------------------------------------------------------------------------------------------------------


def reshard(plan: Plan, stage: ProgressDisplay) -> Results:
    """Doubling the number of shards under write load."""
    groups = plan.adjust("shards", 2 * max(1, plan.shards // 2), "doubling gives an even number") // 2
    keys = plan.adjust("snapshot_keys", max(plan.snapshot_keys, plan.record_count), "the keys include --records")
    with plan.preloaded_group(stage, shards=groups, supervise=False, **SHARDED_TIMEOUTS) as target:
        handle: Any = target.handle
        parts = handle.options(chunked=True)
        for first in stage.track(f"Loading {keys:,} keys", range(target.records, keys, PRELOAD_BATCH_SIZE)):
            parts.put_many(
                {f"other-{number}": number for number in range(first, min(first + PRELOAD_BATCH_SIZE, keys))}
            )
        load = target.put_only_load(ClientStyle.CLOSED, RESHARDING_WRITER_THREADS, seconds=plan.seconds)
        before = target.run("Puts", load)

        def move() -> float:
            begun = clock()
            handle.cluster.reshard(2 * groups)
            return clock() - begun

        with stage.phase("Puts during resharding"):
            during, took = run_with_action(handle, replace(load, seconds=3600.0), target.verifier, move)
        missing, verification = keys - handle.count(), target.verify()
        record_group(handle)
    waits = [Latency.of(result.latencies()) for result in (before, during)]
    results = resharding_results(groups, keys, took, (before.rate, during.rate), waits, missing, verification)
    values = f"{target.records:,} keys hold {plan.put_value_bytes}-byte values, and any others small integers"
    return replace(results, notes=(values, *results.notes))


def resharding_results(
    groups: int,
    keys: int,
    took: float,
    rates: tuple[float, float],
    waits: Sequence[Latency],
    missing: int,
    verification: Verification,
) -> Results:
    """Build the results from put throughput and latency before and during resharding."""
    rows = []
    for name, rate, latency in zip(("before", "during"), rates, waits, strict=True):
        longest = duration_metric("longest" if name == "during" else "", latency.max)
        rows.append(Row(name, {"ops/s": rate_metric(name, rate), **latency.compact_cells(), "max": longest}))
    rows.append(Row("resharding", {"duration": duration_metric("took", took)}))
    lost = f"acknowledged writes lost: {verification.lost}; keys missing: {missing}"
    notes = (f"ops/s: puts from {RESHARDING_WRITER_THREADS} closed-loop threads", lost)
    details: dict[str, Any] = {"groups": groups, "keys": keys, "seconds": took, "before": rates[0], "during": rates[1]}
    details |= {
        "latency_before": waits[0],
        "latency_during": waits[1],
        "missing": missing,
        "verification": verification,
    }
    title = f"Resharding {keys:,} keys from {groups} to {2 * groups} shards"
    intact = verification.intact and not missing
    return Results(title, rows, notes, details=details, intact=intact)
