"""Resource usage: memory and disk, write amplification, and the cost of idle groups."""

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Final

import ray

from rayraft.bench.faults import wait_until_caught_up
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.ycsb import key_name
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Metric, count_metric, fraction_metric, latency_ratio, rate_metric, size_metric
from rayraft.bench.report.results import Results, Row
from rayraft.bench.sections.sharding import SHARDED_TIMEOUTS
from rayraft.bench.session import call_on_node_host, node_reports
from rayraft.client.handle import Handle
from rayraft.lab.cpu import process_cpu_seconds
from rayraft.ray.discovery.names import find_supervisor
from rayraft.ray.machines.machine_tasks import submit_on_machine
from rayraft.ray.machines.placement import MACHINE_LABEL, machines_of
from rayraft.ray.spec import NodeReport
from rayraft.util.procfs import read_stat

USAGE_SAMPLE_COUNT: Final = 8
WAIT_UNTIL_IDLE_SECONDS: Final = 20.0  # new groups first compare their states, and become idle a few seconds later
MIN_IDLE_SECONDS: Final = 30.0  # long enough to include periodic work
ACTOR_PROCESS_TITLES: Final = ("ray::Host", "ray::Node", "ray::Supervisor")  # process titles of the actors


@dataclass(frozen=True, slots=True)
class ResourceUsageSample:
    commands: int
    rss_bytes: dict[int, int]
    disk_bytes: int
    log_entries: int

    @classmethod
    def collect(cls, handle: Handle, commands: int) -> ResourceUsageSample:
        reports = node_reports(handle)
        return cls(
            commands,
            {report.node_id: report.rss_bytes for report in reports},
            sum(report.disk_bytes for report in reports),
            max(report.replica.last_index - report.replica.first_index + 1 for report in reports if report.replica),
        )


def memory(plan: Plan, stage: ProgressDisplay) -> Results:
    """Memory and disk usage under sustained writes."""
    each = max(1, plan.memory_commands // USAGE_SAMPLE_COUNT)
    batch = plan.adjust("batch", min(plan.batch, each), "a batch cannot exceed the commands between two samples")
    with plan.preloaded_group(stage) as target:
        samples = [ResourceUsageSample.collect(target.handle, 0)]
        for number in range(1, USAGE_SAMPLE_COUNT + 1):
            load = target.put_only_load(ClientStyle.BATCHED, plan.in_flight, batch, operations=each, turn=number)
            target.run(f"Writing {each:,} commands ({number} of {USAGE_SAMPLE_COUNT})", load)
            wait_until_caught_up(target.handle.cluster)
            samples.append(ResourceUsageSample.collect(target.handle, number * each))
        return memory_results(plan.put_value_bytes, batch, samples, target.verify().intact)


def memory_results(value_size: int, batch: int, samples: Sequence[ResourceUsageSample], intact: bool = True) -> Results:
    """Build the results. Records are overwritten, so only the log grows."""
    rows = [_usage_row(sample, is_last=sample is samples[-1]) for sample in samples]
    # The largest growth of any node. This would reveal a log that is kept in memory.
    middle, end = samples[len(samples) // 2].rss_bytes, samples[-1].rss_bytes
    growth = max(0, *(end[node] - middle[node] for node in end))
    rows.append(Row("growth in the second half", {"max": size_metric("growth", growth)}))
    details = {"value_size": value_size, "batch": batch, "samples": samples}
    title = "Node memory and disk usage under sustained writes"
    return Results(title, rows, first_header="commands", details=details, intact=intact)


def _usage_row(sample: ResourceUsageSample, *, is_last: bool) -> Row:
    """Return the row of a sample. Runs are compared by their named metrics, so only the last row names any."""
    cells: dict[str, Metric | str] = {}
    for node, used in sorted(sample.rss_bytes.items()):
        cells[f"node {node}"] = size_metric("", used)
    cells["max"] = size_metric("highest" if is_last else "", max(sample.rss_bytes.values()))
    cells["log entries"] = count_metric(sample.log_entries)
    cells["total disk"] = size_metric("disk" if is_last else "", sample.disk_bytes)
    return Row(f"{sample.commands:,}", cells)


# --- write amplification ----------------------------------------------------------------------------------------------


def write_amplification(plan: Plan, stage: ProgressDisplay) -> Results:
    """Write amplification: disk bytes per put on each node.

    The kernel's per-process counter covers everything that reaches the disk: log, tables, compaction and snapshots.
    """
    payload, rows, records = plan.put_value_bytes + len(key_name(0)), [], []
    with plan.preloaded_group(stage) as target:
        for shape, style, width in (
            ("sequential", ClientStyle.CLOSED, 1),
            ("pipelined", ClientStyle.PIPELINED, plan.outstanding),
            ("batched", ClientStyle.BATCHED, plan.in_flight),
        ):
            load = target.put_only_load(style, width, plan.batch, seconds=plan.seconds / 2)
            target.warm_up(load)
            wait_until_caught_up(target.handle.cluster)
            before = bytes_written(target.handle)
            result = replace(target, warmup=0).run(f"Bytes written: {shape} puts", load)
            wait_until_caught_up(target.handle.cluster)
            after = bytes_written(target.handle)
            each = [
                (after[node] - before[node]) / max(1, result.command_count) for node in before.keys() & after.keys()
            ]
            mean = fmean(each) if each else float("nan")
            amplification = latency_ratio(f"{shape}.amplification", mean / payload)
            cells = {
                "commands": count_metric(result.command_count),
                "ops/s": rate_metric("", result.rate),
                "bytes/put": count_metric(mean),
            }
            rows.append(Row(shape, {**cells, "amplification": amplification}))
            records.append({"shape": shape, "commands": result.command_count, "rate": result.rate, "node_bytes": mean,
                          "amplification": amplification.value})  # fmt: skip
        intact = target.verify().intact
    details = {"value_size": plan.put_value_bytes, "payload": payload, "rows": records}
    return Results(f"Disk bytes written per node for each {payload}-byte put", rows, details=details, intact=intact)


def bytes_written(handle: Handle) -> dict[int, int]:
    """Return the bytes that each node's process has written to disk, according to its kernel."""
    counts = {
        report.node_id: call_on_node_host(report, _bytes_written_by_process, report.pid)
        for report in node_reports(handle)
    }
    return {node: count for node, count in counts.items() if count is not None}


def _bytes_written_by_process(pid: int) -> int | None:
    with contextlib.suppress(OSError):
        return _read_proc_counter(pid, "io", "write_bytes:")
    return None


def _read_proc_counter(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


# --- idle groups ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MachineResourceUsage:
    machine: str
    nodes: int
    cores: float
    memory: int  # bytes (PSS); shared pages count once


def idle(plan: Plan, stage: ProgressDisplay) -> Results:
    """CPU and memory usage of idle groups."""
    with plan.start_group(stage, shards=plan.shards, **SHARDED_TIMEOUTS) as handle:
        groups = handle.cluster.status().values()
        reports = [report for group in groups for report in group.values() if isinstance(report, NodeReport)]
        actor = find_supervisor(handle.name)
        assert actor is not None
        supervisor: int = ray.get(actor.pid.remote())
        handle.close()
        with stage.phase("Idling"):
            time.sleep(WAIT_UNTIL_IDLE_SECONDS)
            seconds = plan.adjust(
                "seconds", max(plan.seconds, MIN_IDLE_SECONDS), "CPU time is too coarse for a shorter measurement"
            )
            tasks = []
            for machine in machines_of(ray.nodes(), MACHINE_LABEL):
                nodes = [report.pid for report in reports if machine.is_at(report.home)]
                tasks.append(
                    submit_on_machine(
                        machine.place, _measure_local_resource_usage, machine.name, nodes, supervisor, seconds
                    )
                )
            costs: list[MachineResourceUsage] = ray.get(tasks)
    rows = []
    for one in costs:
        cells = {
            "nodes": count_metric(one.nodes),
            "CPU": fraction_metric(one.cores),
            "memory": size_metric("", one.memory),
        }
        rows.append(Row(one.machine, cells))
    maxima = (
        latency_ratio("cores", max(one.cores for one in costs)),
        size_metric("memory", max(one.memory for one in costs)),
    )
    note = "CPU: percentage of one core; includes the node processes, their hosts and the supervisor (on one machine)"
    details = {"groups": plan.shards, "machines": costs}
    return Results(f"Resource usage of {plan.shards} idle groups", rows, (note,), "machine", maxima, details=details)


def _measure_local_resource_usage(
    machine: str, nodes: list[int], supervisor: int, seconds: float
) -> MachineResourceUsage:
    processes = {supervisor} if _cmdline(supervisor).startswith(ACTOR_PROCESS_TITLES[-1]) else set()
    for process in nodes:
        processes |= _process_chain(process)
    before, begin = sum(map(process_cpu_seconds, processes)), time.monotonic()
    time.sleep(seconds)
    cores = (sum(map(process_cpu_seconds, processes)) - before) / (time.monotonic() - begin)
    return MachineResourceUsage(
        machine, len(nodes), cores, sum(_read_proc_counter(pid, "smaps_rollup", "Pss:") << 10 for pid in processes)
    )


def _process_chain(process: int) -> set[int]:
    """Return the node's process and its ancestors up to the actor's process."""
    chain = {process}
    while process > 1 and not _cmdline(process).startswith(ACTOR_PROCESS_TITLES):
        process = read_stat(process).parent
        chain.add(process)
    return chain


def _cmdline(process: int) -> str:
    try:
        return Path(f"/proc/{process}/cmdline").read_text()
    except OSError:
        return ""
