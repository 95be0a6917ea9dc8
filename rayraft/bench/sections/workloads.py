"""The `ycsb` section: built-in YCSB workloads and YCSB workload files."""

import contextlib
import logging
import random
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.verifier import HISTORY_SAMPLE_INTERVAL, WriteVerifier
from rayraft.bench.load.ycsb import ALL_WORKLOADS, PUT_ONLY_WORKLOAD, VALUE_SIZE, key_namer
from rayraft.bench.load.ycsb_config import WorkloadConfig, configure_workloads
from rayraft.bench.plan import DEFAULT_PUT_VALUE_BYTES, GroupUnderTest, Plan, SharedGroup
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import rate_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.throughput import ThroughputResult, measure_throughput
from rayraft.errors import BadConfiguration
from rayraft.util.console import format_size

MAX_SCAN_BYTES_IN_FLIGHT: Final = 16 << 20
MAX_RECORD_BYTES: Final = 16 << 20
LARGE_STORE_BYTES: Final = 512 << 20  # warn above this size, because every node holds the records in memory
MIN_RECORD_BYTES: Final = 16  # the verifier stores the key and version in each value
SIZE_SAMPLES: Final = 1021  # a prime, so that every key cycles through all of them


@dataclass(frozen=True, slots=True)
class WorkloadRun:
    """A workload's properties combined with the benchmark's options."""

    config: WorkloadConfig
    plan: Plan  # with the workload's mean value size and its rate
    load: Load
    record_sizes: list[int]
    warnings: list[str]


def _verdict(result: ThroughputResult) -> str:
    history = result.verification.history
    return str(history) if history.omitted else history.verdict.value


def check_workloads(plan: Plan) -> None:
    """Raise BadConfiguration if the plan's workloads or properties are invalid. Runs before Ray starts."""
    for warning in _warnings(prepare_runs(plan)):
        logging.getLogger("rayraft").warning("warning: %s", warning)


def ycsb(plan: Plan, stage: ProgressDisplay) -> Results:
    """YCSB workloads and workload files; see --workload.

    Each built-in workload continues with the previous one's records, so a workload that inserts should run last, as
    YCSB advises. A workload with scans or properties gets its own group.
    """
    runs = prepare_runs(plan)
    with contextlib.nullcontext(plan.shared) if plan.shared else contextlib.closing(SharedGroup()) as shared:
        measured = {run.load.workload.name: _measure(run, replace(run.plan, shared=shared), stage) for run in runs}
    return workload_results(measured, {run.load.workload.name: run.config for run in runs}, _warnings(runs))


def prepare_runs(plan: Plan) -> list[WorkloadRun]:
    """Read and validate the plan's workloads. Raises BadConfiguration."""
    configs = plan.workload_configs or configure_workloads(plan.workloads, plan.properties)
    return [_prepare_run(plan, config) for config in configs]


def _prepare_run(plan: Plan, config: WorkloadConfig) -> WorkloadRun:
    chosen, warnings, defaults = config.workload, [*config.warnings], Plan()
    name = f"workload {chosen.name}"
    sizes = [plan.value_size] if plan.value_size else sample_record_sizes(config, plan.seed)
    sizes = sizes or [DEFAULT_PUT_VALUE_BYTES if chosen.name == PUT_ONLY_WORKLOAD.name else VALUE_SIZE]
    if max(sizes) > MAX_RECORD_BYTES and not plan.value_size:
        raise BadConfiguration(
            f"{name}: a record can have at most {format_size(MAX_RECORD_BYTES)}, not {format_size(max(sizes))}: reduce "
            "fieldcount or fieldlength"
        )
    if min(sizes) < MIN_RECORD_BYTES:
        warnings.append(f"{name}: shorter records are padded to {MIN_RECORD_BYTES} bytes")
        sizes = [max(size, MIN_RECORD_BYTES) for size in sizes]
    plan = replace(plan, value_size=round(fmean(sizes)), rate=plan.rate or config.target)

    records = config.records or plan.record_count
    seconds = config.seconds or (None if config.operations else plan.seconds)
    if config.records and (plan.records != defaults.records or "records" in plan.given):
        warnings.append(f"{name}: --records is ignored because recordcount is set; use -p recordcount={plan.records}")
    if seconds != plan.seconds and (plan.seconds != defaults.seconds or "seconds" in plan.given):
        warnings.append(
            f"{name}: --seconds is ignored because operationcount or maxexecutiontime is set; use -p operationcount=0 "
            "-p maxexecutiontime=0"
        )
    if (stored := records * plan.put_value_bytes) > LARGE_STORE_BYTES:
        warnings.append(f"{name}: each node needs more than {format_size(stored)} of memory for {records:,} records")

    threads = None if plan.rate else plan.clients or config.threads
    if plan.rate and "threadcount" in config.properties:
        warnings.append(f"{name}: threadcount is ignored, because target and --rate run an open loop")
    if plan.rate and plan.clients:
        warnings.append(f"{name}: --clients is ignored, because target and --rate run an open loop")
    if threads and "outstanding" in plan.given:
        warnings.append(f"{name}: --outstanding is ignored, because each thread has one call in flight")
    if threads and threads > records:
        raise BadConfiguration(f"{name}: {threads} threads need at least {threads} records, not {records}")
    style, width = (ClientStyle.CLOSED, threads) if threads else (ClientStyle.PIPELINED, plan.outstanding)
    if chosen.scan and not threads:
        scan_bytes = min(records, chosen.scan_lengths.values[-1]) * plan.put_value_bytes
        width = max(1, min(width, MAX_SCAN_BYTES_IN_FLIGHT // scan_bytes))
        if width < plan.outstanding and "outstanding" in plan.given:
            limit = format_size(MAX_SCAN_BYTES_IN_FLIGHT)
            warnings.append(f"{name}: --outstanding is {width:,} here, which keeps the scans in flight within {limit}")
    load = Load(chosen, records, style, width, seconds=seconds, operations=config.operations, seed=plan.seed)
    return WorkloadRun(config, plan, replace(load, rate=plan.rate or None), sizes, warnings)


def sample_record_sizes(config: WorkloadConfig, seed: int) -> list[int]:
    """Return record sizes, each the sum of its field lengths. The list is empty if the workload defines no fields."""
    lengths, rng = config.field_lengths, random.Random(seed)
    if lengths is None:
        return []
    samples = 1 if len(lengths.values) == 1 else SIZE_SAMPLES
    return [sum(lengths.sample(rng, config.field_count)) for _ in range(samples)]


def record_verifier(config: WorkloadConfig, sizes: list[int], seed: int) -> WriteVerifier:
    """Return a verifier that uses the workload's key names, and values of the given sizes."""
    verifier = WriteVerifier(max(sizes), seed, HISTORY_SAMPLE_INTERVAL)
    verifier.key_name = key_namer(hashed=config.hashed_keys, zero_padding=config.zero_padding)
    if len(sizes) > 1:
        # The size depends only on the key and version, so the verifier can still recompute every value.
        longest = verifier.make_value
        verifier.make_value = lambda key, version: longest(key, version)[: sizes[(key + 31 * version) % len(sizes)]]
    return verifier


def _warnings(runs: Sequence[WorkloadRun]) -> list[str]:
    return [*dict.fromkeys(warning for run in runs for warning in run.warnings)]


def _measure(run: WorkloadRun, plan: Plan, stage: ProgressDisplay) -> ThroughputResult:
    load = run.load
    group: AbstractContextManager[GroupUnderTest]
    if run.config.properties or load.workload.scan:
        group = plan.preloaded_group(stage, load.records, record_verifier(run.config, run.record_sizes, plan.seed))
    else:
        group = plan.shared_group(stage)
    with group as target:
        return measure_throughput(plan, target, load, f"Workload {load.workload.name}: {load.workload.description}")


def workload_results(
    measured: dict[str, ThroughputResult],
    configs: Mapping[str, WorkloadConfig] | None = None,
    warnings: Sequence[str] = (),
) -> Results:
    configs, rows, notes = configs or {}, list[Row](), list[str]()
    setups = {name: f"{one.records:,} records: {one.client_description}" for name, one in measured.items()}
    common, *other_setups = {*setups.values()}
    for name, one in measured.items():
        config = configs.get(name)
        description = (config.workload if config else ALL_WORKLOADS[name]).description
        about = f"{name} ({description}), {one.value_size} bytes"
        rows += [Row(about, {"ops/s": rate_metric(f"{name}.rate", one.rate)}), *one.operation_rows(f"{name}.")]
        if other_setups:
            notes.append(f"{name}: {setups[name]}")
    notes += [
        f"acknowledged writes lost: {', '.join(f'{name} {one.lost_write_count}' for name, one in measured.items())}",
        "history linearizable: " + ", ".join(f"{name} {_verdict(one)}" for name, one in measured.items()),
    ]
    details = {"rows": measured, "properties": {name: config.properties for name, config in configs.items()}}
    intact = all(one.data_intact for one in measured.values())
    title = "YCSB" if other_setups else f"YCSB, {common}"
    return Results(title, rows, notes, details=details, intact=intact, warnings=warnings)
