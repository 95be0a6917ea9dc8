"""What the nodes use: memory and disk, the bytes that they write for a command, and what groups cost at rest."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Final

import ray

from rayraft.client.handle import Handle
from rayraft.lab.bench.faults import wait_until_whole
from rayraft.lab.bench.figures import amount, cost, part, rate, size
from rayraft.lab.bench.load import Style
from rayraft.lab.bench.plan import Plan
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.results import Results, Row
from rayraft.lab.bench.sections.spread import SPREAD
from rayraft.lab.bench.session import on_host_of, reports_of, task_at
from rayraft.lab.bench.ycsb import key_name
from rayraft.ray.names import find_supervisor
from rayraft.ray.placement import MACHINE_LABEL, machines_of
from rayraft.ray.spec import NodeReport

STEPS: Final = 8
SETTLE_SECONDS: Final = 20.0  # after their start groups still compare states, and count as idle some seconds later
LEAST_SECONDS: Final = 30.0  # for what happens only now and then
OURS: Final = ("ray::Host", "ray::Node", "ray::Supervisor")  # the names of the actors' processes


@dataclass(frozen=True, slots=True)
class Sample:
    commands: int
    rss_bytes: dict[int, int]
    disk_bytes: int
    log_entries: int

    @classmethod
    def of(cls, handle: Handle, commands: int) -> Sample:
        reports = reports_of(handle)
        return cls(
            commands,
            {report.node_id: report.rss_bytes for report in reports},
            sum(report.disk_bytes for report in reports),
            max(report.replica.last_index - report.replica.first_index + 1 for report in reports if report.replica),
        )


def memory(plan: Plan, stage: Stage) -> Results:
    """Memory and disk of the nodes as the commands go through."""
    each = max(1, plan.memory_commands // STEPS)
    batch = min(plan.batch, each)
    with plan.group(stage) as target:
        samples = [Sample.of(target.handle, 0)]
        for step in range(1, STEPS + 1):
            load = target.puts(Style.PACKED, plan.in_flight, batch, operations=each, seed=step)
            target.run(f"{each:,} commands, {step} of {STEPS} times", load)
            wait_until_whole(target.handle.cluster)
            samples.append(Sample.of(target.handle, step * each))
        return of_samples(plan.put_bytes, batch, samples, target.verify().intact)


def of_samples(value_size: int, batch: int, samples: Sequence[Sample], intact: bool = True) -> Results:
    """Return the results. Records are overwritten, so only the log grows."""
    rows = []
    for sample in samples:
        highest, disk = ("highest", "disk") if sample is samples[-1] else ("", "")
        nodes = {f"node {node}": size("", used) for node, used in sorted(sample.rss_bytes.items())}
        most, entries = size(highest, max(sample.rss_bytes.values())), amount(sample.log_entries)
        rest = {"highest": most, "log entries": entries, "disk (all)": size(disk, sample.disk_bytes)}
        rows.append(Row(f"{sample.commands:,}", {**nodes, **rest}))
    # By how much a node grew at most. A log that is kept in memory would show here.
    middle, end = samples[len(samples) // 2].rss_bytes, samples[-1].rss_bytes
    growth = max(0, *(end[node] - middle[node] for node in end))
    rows.append(Row("growth in the second half", {"highest": size("growth", growth)}))
    details = {"value_size": value_size, "batch": batch, "samples": samples}
    title = "Memory and disk as the commands go through"
    return Results(title, rows, first="commands", details=details, intact=intact)


# --- bytes written ----------------------------------------------------------------------------------------------------


def writes(plan: Plan, stage: Stage) -> Results:
    """Bytes that each node writes to its disk for a put.

    The kernel counts them for each process: log, tables, compaction and snapshots, whatever reached the disk.
    """
    payload, rows, found = plan.put_bytes + len(key_name(0)), [], []
    with plan.group(stage) as target:
        for shape, style, width in (
            ("sequential", Style.CLOSED, 1),
            ("single", Style.PIPELINED, plan.outstanding),
            ("packed", Style.PACKED, plan.in_flight),
        ):
            wait_until_whole(target.handle.cluster)
            before = _written(target.handle)
            load = target.puts(style, width, plan.batch, seconds=plan.seconds / 2)
            result = target.run(f"Bytes written: {shape} puts", load)
            wait_until_whole(target.handle.cluster)
            after = _written(target.handle)
            each = [(after[node] - before[node]) / max(1, result.commands) for node in before.keys() & after.keys()]
            mean = fmean(each) if each else float("nan")
            amplification = cost(f"{shape}.amplification", mean / payload)
            cells = {"commands": amount(result.commands), "rate": rate("", result.rate), "bytes": amount(mean)}
            rows.append(Row(shape, {**cells, "amplification": amplification}))
            found.append({"shape": shape, "commands": result.commands, "rate": result.rate, "node_bytes": mean,
                          "amplification": amplification.value})  # fmt: skip
        intact = target.verify().intact
    details = {"value_size": plan.put_bytes, "payload": payload, "rows": found}
    return Results(f"Bytes written by each node for a put of {payload} bytes", rows, details=details, intact=intact)


def _written(handle: Handle) -> dict[int, int]:
    """Return how many bytes each node's process has written to its disk, as its machine's kernel counts them."""
    found = {report.node_id: on_host_of(report, _written_by, report.pid) for report in reports_of(handle)}
    return {node: count for node, count in found.items() if count is not None}


def _written_by(pid: int) -> int | None:
    with contextlib.suppress(OSError):
        return _counter(pid, "io", "write_bytes:")
    return None


def _counter(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


# --- at rest ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Cost:
    machine: str
    nodes: int
    cores: float
    memory: int  # bytes; what several processes share counts once


def idle(plan: Plan, stage: Stage) -> Results:
    """Processor and memory of groups that nobody uses."""
    with plan.start(stage, shards=plan.shards, **SPREAD) as handle:
        groups = handle.cluster.status().values()
        reports = [report for group in groups for report in group.values() if isinstance(report, NodeReport)]
        actor = find_supervisor(handle.name)
        assert actor is not None
        supervisor: int = ray.get(actor.pid.remote())
        handle.close()
        with stage.phase("Doing nothing"):
            time.sleep(SETTLE_SECONDS)
            seconds = max(plan.seconds, LEAST_SECONDS)
            tasks = []
            for machine in machines_of(ray.nodes(), MACHINE_LABEL):
                nodes = [report.pid for report in reports if machine.is_at(report.home)]
                tasks.append(task_at(machine.place, _cost_here, machine.name, nodes, supervisor, seconds))
            costs: list[Cost] = ray.get(tasks)
    rows = []
    for one in costs:
        cells = {"nodes": amount(one.nodes), "of one core": part(one.cores), "memory": size("", one.memory)}
        rows.append(Row(one.machine, cells))
    most = (cost("cores", max(one.cores for one in costs)), size("memory", max(one.memory for one in costs)))
    note = "the nodes' processes, their hosts and the supervisor, which is on one machine"
    details = {"groups": plan.shards, "machines": costs}
    return Results(f"Groups that nobody uses: {plan.shards}", rows, (note,), "machine", most, details=details)


def _cost_here(machine: str, nodes: list[int], supervisor: int, seconds: float) -> Cost:
    processes = {supervisor} if _command(supervisor).startswith(OURS[-1]) else set()
    for process in nodes:
        processes |= _up_to_the_actor(process)
    before, begin = sum(map(_processor_time, processes)), time.monotonic()
    time.sleep(seconds)
    cores = (sum(map(_processor_time, processes)) - before) / (time.monotonic() - begin)
    return Cost(machine, len(nodes), cores, sum(_counter(pid, "smaps_rollup", "Pss:") << 10 for pid in processes))


def _up_to_the_actor(process: int) -> set[int]:
    """Return the node's process and those above it, up to that of its actor."""
    found = {process}
    while process > 1 and not _command(process).startswith(OURS):
        process = int(Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[1])
        found.add(process)
    return found


def _command(process: int) -> str:
    try:
        return Path(f"/proc/{process}/cmdline").read_text()
    except OSError:
        return ""


def _processor_time(process: int) -> float:
    """Return the seconds for which a process has had a processor."""
    threads = os.listdir(f"/proc/{process}/task")
    return sum(int(Path(f"/proc/{process}/task/{one}/schedstat").read_text().split()[0]) for one in threads) / 1e9
