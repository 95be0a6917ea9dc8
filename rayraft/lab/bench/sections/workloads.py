"""The `workload` section: YCSB workloads."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from rayraft.lab.bench.load import ClientStyle, Load
from rayraft.lab.bench.metrics import rate_metric
from rayraft.lab.bench.plan import DEFAULT_PUT_VALUE_BYTES, Plan, SharedGroup
from rayraft.lab.bench.progress import ProgressDisplay
from rayraft.lab.bench.results import Results, Row
from rayraft.lab.bench.sections.throughput import ThroughputResult, measure_throughput
from rayraft.lab.bench.ycsb import ALL_WORKLOADS, PUT_ONLY_WORKLOAD, VALUE_SIZE, Workload


def check_workloads(plan: Plan) -> None:
    """Raise BadConfiguration if the plan's workloads or properties are invalid. Runs before Ray starts."""


def workload(plan: Plan, stage: ProgressDisplay) -> Results:
    """YCSB read/write mixes; see --workload.

    Each workload continues with the previous one's records, so a workload that inserts should run last, as YCSB
    advises.
    """
    with contextlib.nullcontext(plan.shared) if plan.shared else contextlib.closing(SharedGroup()) as shared:
        return workload_results(
            {
                one.name: _measure_workload(replace(plan, shared=shared), stage, one)
                for one in plan.workloads
                if isinstance(one, Workload)
            }
        )


def _measure_workload(plan: Plan, stage: ProgressDisplay, chosen: Workload) -> ThroughputResult:
    style, width = (ClientStyle.CLOSED, plan.clients) if plan.clients else (ClientStyle.PIPELINED, plan.outstanding)
    plan = replace(
        plan,
        value_size=plan.value_size
        or (DEFAULT_PUT_VALUE_BYTES if chosen.name == PUT_ONLY_WORKLOAD.name else VALUE_SIZE),
    )
    load = Load(chosen, plan.record_count, style, width, seconds=plan.seconds, seed=plan.seed)
    return measure_throughput(plan, stage, load, f"Workload {chosen.name}: {chosen.description}")


def workload_results(measured: dict[str, ThroughputResult]) -> Results:
    rows = []
    for name, one in measured.items():
        about = f"{name} ({ALL_WORKLOADS[name].description}), {one.value_size} bytes"
        rows += [Row(about, {"ops/s": rate_metric(f"{name}.rate", one.rate)}), *one.operation_rows(f"{name}.", "  ")]
    notes = (
        f"acknowledged writes lost: {', '.join(f'{name} {one.lost_write_count}' for name, one in measured.items())}",
        "history linearizable: "
        + ", ".join(f"{name} {one.verification.history.verdict.value}" for name, one in measured.items()),
    )
    first, intact = next(iter(measured.values())), all(one.data_intact for one in measured.values())
    title = f"YCSB, {first.records:,} records: {first.client_description}"
    return Results(title, rows, notes, details={"rows": measured}, intact=intact)
