"""A `DiskKeyValue` with gigabytes of data, beside etcd and an in-memory `KeyValue`."""

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.bench.sections.disk.etcd import growing_etcd
from rayraft.bench.sections.disk.group import GrowingGroup, growing_group
from rayraft.bench.sections.disk.table import DiskColumn, disk_results
from rayraft.errors import BadConfiguration
from rayraft.lab.environment import describe_machines
from rayraft.lab.stats import clock
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue

GB: Final = 10**9
DISK_BYTES_PER_VALUE_BYTE: Final = 1.1  # keys, indexes and the load before the kill
MAX_LOG_BYTES: Final = GB


def disk(plan: Plan, stage: ProgressDisplay) -> Results:
    """State larger than memory, beside etcd."""
    if len(describe_machines()) > 1:
        return Results("State on disk", [], warnings=["Not measured: this section requires a single machine."])
    plan.shut_down_shared_group()
    sizes = sorted({*plan.disk_gb})
    with replace(plan.disks, keep=False).directory() as directory:
        check_disk_space(sizes[-1], plan.nodes, shutil.disk_usage(directory).free)
    deadline = clock() + 60 * plan.disk_minutes
    ours = [DiskColumn(f"{size:g} GB", f"{size:g}gb", stage, has_targets=True) for size in sizes]
    _measure_on_disk(plan, sizes, ours)
    others = []
    for name in plan.disk_references:
        title, measure = {"etcd": ("etcd", _measure_etcd), "memory": ("in memory", _measure_in_memory)}[name]
        others.append(column := DiskColumn(title, name, stage, deadline=deadline))
        with column.tolerating_failure("the comparison"):
            column.check_deadline()
            measure(plan, sizes[0] * GB, column)
        if name == "memory" and column.is_filled:
            for each in ours:
                each.record_ratio("fill_of_memory", each.values.get("fill"), column.values.get("fill"))
    notes = ["memory and disk usage: the largest of any one node"]
    if others:
        notes.append(f"{' and '.join(column.title for column in others)}: at {sizes[0]:g} GB")
    return disk_results([*ours, *others], notes)


def check_disk_space(gigabytes: float, nodes: int, free: int) -> None:
    """Raise BadConfiguration unless the nodes and one replacement fit in ``free`` bytes."""
    size = gigabytes * GB
    needed = (nodes + 1) * (DISK_BYTES_PER_VALUE_BYTE * size + min(MAX_LOG_BYTES, 2 * size))
    if needed > free:
        raise BadConfiguration(
            f"section disk needs {needed / GB:.1f} GB of disk space for {gigabytes:g} GB of data, but only "
            f"{free / GB:.1f} GB is free: lower --disk-gb, or choose another --data-dir"
        )


def run_steps(column: DiskColumn, steps: Mapping[str, Callable[[DiskColumn], None]]) -> None:
    for title, step in steps.items():
        with column.tolerating_failure(title):
            column.check_deadline()
            column.stage.print_line(f"[dim]{column.title}: {title} …[/]")
            step(column)


def _measure_on_disk(plan: Plan, sizes: Sequence[float], columns: Sequence[DiskColumn]) -> None:
    with columns[-1].tolerating_failure("the group"), growing_group(plan, DiskKeyValue) as group:
        with columns[0].tolerating_failure("the empty start"):
            columns[0].stage.print_line("[dim]Restarting an empty group …[/]")
            group.measure_empty_starts(columns)
        for size, column in zip(sizes, columns, strict=True):
            steps: dict[str, Callable[[DiskColumn], None]] = {
                **_fill_and_snapshot_steps(group, size * GB),
                "puts and gets": partial(group.measure_latency, reference_class=KeyValue),
                "replace_node": group.measure_replacement,
                "memory and disk usage": group.measure_usage,
                "cold start after shutdown": group.measure_restart,
                "cold start after a kill": group.measure_crash_restart,
                "verification": group.verify,
                "totals": group.record_totals,
            }
            run_steps(column, steps)


def _fill_and_snapshot_steps(group: GrowingGroup, size: float) -> dict[str, Callable[[DiskColumn], None]]:
    return {
        "fill": partial(group.measure_fill, size=size),
        "take_snapshot": group.measure_snapshot,
        "wait_until_equal": group.measure_comparison,
    }


def _measure_in_memory(plan: Plan, size: float, column: DiskColumn) -> None:
    with growing_group(plan, KeyValue) as group:
        steps = {
            **_fill_and_snapshot_steps(group, size),
            "memory and disk usage": group.measure_usage,
            "cold start after shutdown": group.measure_restart,
            "verification": group.verify,
        }
        run_steps(column, steps)
        group.record_totals(column)


def _measure_etcd(plan: Plan, size: float, column: DiskColumn) -> None:
    with growing_etcd(plan, size) as cluster:
        cluster.measure_empty_start(column)
        steps = {
            "fill": cluster.measure_fill,
            "puts and gets": cluster.measure_latency,
            "memory and disk usage": cluster.measure_usage,
            "cold start after shutdown": cluster.measure_restart,
        }
        run_steps(column, steps)
        cluster.record_totals(column)
