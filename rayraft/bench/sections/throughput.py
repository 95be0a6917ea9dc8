"""Throughput sections: puts by client style, value size and group size."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import Final

from rayraft.bench.harness.group_loads import GroupLoads
from rayraft.bench.harness.runner import Scenario, run_scenarios
from rayraft.bench.load import baselines
from rayraft.bench.load.definition import BATCHED_STYLES, ClientStyle, Load, LoadResult
from rayraft.bench.load.loops import CallStats
from rayraft.bench.load.run import check_key_coverage
from rayraft.bench.load.verifier import Verification
from rayraft.bench.load.ycsb import PUT_ONLY_WORKLOAD, key_name
from rayraft.bench.peers.systems import LoadShape
from rayraft.bench.plan import MAX_STORED_BYTES, GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, count_metric, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.machine.calls import encode_call
from rayraft.util.console import format_rate, format_size
from rayraft.util.text import counted

MAX_CALL_BYTES: Final = 512 << 10  # the default batch shrinks to fit this many value bytes
# One --batch and one --records serve every value size, so what suits 256 bytes must not exhaust the memory at 1 MiB.
MAX_SWEEP_BYTES_IN_FLIGHT: Final = 256 << 20
MAX_SWEEP_STORED_BYTES: Final = 1 << 30
TRANSPORT_LABELS: Final = {"links": "links", "remote calls alone": "Ray remote calls"}  # JSON key: display name
ROUNDS_PER_TRANSPORT: Final = 4


@dataclass(frozen=True, slots=True)
class ThroughputResult:
    """The results of one load."""

    workload: str
    style: str
    width: int
    batch: int
    value_size: int
    records: int
    operations: int
    commands: int
    seconds: float
    rate: float
    latency: dict[str, Latency]  # by operation type
    errors: dict[str, int]
    stale_reads: int
    verification: Verification
    replicated_write: float | None = None  # ops/s of that baseline, with calls of the same size
    offered: float | None = None  # ops/s of an open loop
    late: int = 0  # open loop: operations sent behind schedule, or never

    @property
    def data_intact(self) -> bool:
        return self.verification.intact and not self.stale_reads

    @property
    def lost_write_count(self) -> str:
        """The number of acknowledged writes that are missing, corrupted, or were not visible to a read."""
        lost = self.verification.lost + self.verification.damaged + self.stale_reads
        return f"{lost} of {self.commands:,}"

    @property
    def client_description(self) -> str:
        if self.offered:
            return f"open loop at {format_rate(self.offered)}"
        return {
            ClientStyle.CLOSED.value: f"{self.width} threads, closed loop",
            ClientStyle.AWAITED.value: f"{self.width} coroutines, closed loop",
            ClientStyle.PIPELINED.value: f"one client, {self.width} calls in flight",
            ClientStyle.BATCHED.value: f"batches of {self.batch}, {self.width} in flight",
        }[self.style]

    @property
    def put_latency(self) -> Latency:
        return self.latency.get("update", Latency.from_samples(()))  # absent if every put failed

    def results(self) -> Results:
        total = {"ops/s": rate_metric("rate", self.rate)}
        rows = [Row("put", {**total, **self.put_latency.table_cells("update")}), *self._problem_rows()]
        notes = [
            f"acknowledged writes lost: {self.lost_write_count}",
            f"history linearizable: {self.verification.history}",
        ]
        if self.replicated_write is not None:
            baseline = rate_metric("replicated_write", self.replicated_write)
            ratio = throughput_ratio("of_replicated_write", self.rate / self.replicated_write)
            rows.append(Row("baseline: replicated write", {"ops/s": baseline}))
            rows.append(Row("put / replicated write", {"ops/s": ratio}))
            notes += [baselines.BASELINE_FOOTNOTE, f"{baselines.REPLICATED_WRITE_FOOTNOTE} (same call size)"]
        title = f"Put throughput, {self.value_size}-byte values: {self.client_description}"
        return Results(title, rows, notes, details=asdict(self), intact=self.data_intact)

    def operation_rows(self, prefix: str) -> Iterator[Row]:
        """Yield the rows below a workload's total: one per operation type, then one per error type."""
        for row in self._rows_by_type(prefix):
            latencies = {column: cell for column, cell in row.cells.items() if column != "ops/s"}
            yield row if len(self.latency) > 1 else Row(row.name, latencies)  # a lone rate repeats the total
        yield from self._problem_rows("  ")

    def _rows_by_type(self, prefix: str) -> Iterator[Row]:
        for kind, latency in self.latency.items():
            label = "put" if self.workload == PUT_ONLY_WORKLOAD.name else kind  # metric names keep "update"
            rate = rate_metric("", latency.count / self.seconds)
            yield Row(f"  {label}", {"ops/s": rate, **latency.table_cells(prefix + kind)})

    def _problem_rows(self, indent: str = "") -> Iterator[Row]:
        for error, number in self.errors.items():
            yield Row(f"{indent}failed: {error}", {"ops/s": count_metric(number)})
        if self.offered:
            yield Row(f"{indent}sent late or not at all", {"ops/s": count_metric(self.late)})

    def batched_put_table_cells(self, name: str) -> dict[str, Metric | str]:
        """Return the table cells for batched puts."""
        cells = {"ops/s": rate_metric(f"{name}.rate", self.rate), **self.put_latency.compact_cells(name)}
        if self.replicated_write:
            ratio = self.rate / self.replicated_write
            cells["puts / replicated write"] = throughput_ratio(f"{name}.of_replicated_write", ratio)
        return cells


def measure_throughput(
    plan: Plan, target: GroupUnderTest, load: Load, title: str, baseline: LoadShape | None = None
) -> ThroughputResult:
    """Run a load, then verify every key. With ``baseline``, also replicate calls of that shape without Raft."""
    if "records" in plan.given:
        check_key_coverage(load)
    if not load.seconds:
        target.warm_up(load)
    if baseline:
        result, replicated_write = _run_with_baseline(plan, target, load, title, baseline)
    else:
        result, replicated_write = target.run(title, load), None
    verification, recorder = target.verify(), result.recorder
    return ThroughputResult(
        load.workload.name,
        load.style.value,
        load.width,
        load.batch if load.style in BATCHED_STYLES else 1,
        plan.put_value_bytes,
        load.records,
        result.operations,
        result.command_count,
        result.seconds,
        result.rate,
        {kind.value: Latency.of(latencies) for kind, latencies in recorder.latencies.items()},
        dict(recorder.errors),
        recorder.stale_reads,
        verification,
        replicated_write,
        load.rate,
        recorder.late,
    )


def _run_with_baseline(
    plan: Plan, target: GroupUnderTest, load: Load, title: str, shape: LoadShape
) -> tuple[LoadResult, float]:
    """Run a load, and also return the ops/s of the baseline that replicates writes without Raft.

    The baseline is averaged over runs before and after the load, because machine speed drifts.
    """
    calls, commands = shape.concurrency
    payload, stage = commands * _encoded_put_size(plan), target.progress_display
    with (
        plan.disks.directory() as directory,
        baselines.replicated_write_baseline(directory, plan.nodes, calls, fsync=plan.settings.fsync) as baseline,
    ):
        with stage.phase("Replicated write baseline"):
            baseline.put(bytes(payload))  # wait for the actors to start
            before = baseline.throughput(payload, calls, plan.seconds / 4)
        result = target.run(title, load)
        with stage.phase("Replicated write baseline"):
            return result, commands * (before + baseline.throughput(payload, calls, plan.seconds / 4)) / 2


def _encoded_put_size(plan: Plan) -> int:
    """Return the size of one encoded put, as a client sends it."""
    return len(encode_call("put", (key_name(0), bytes(plan.put_value_bytes)), {}))


def _measure_puts(
    plan: Plan,
    stage: ProgressDisplay,
    title: str,
    style: ClientStyle,
    shape: LoadShape,
    baseline: LoadShape | None = None,
) -> ThroughputResult:
    load = Load(PUT_ONLY_WORKLOAD, plan.record_count, style, *shape.concurrency, plan.seconds, seed=plan.seed)
    with plan.shared_group(stage) as target:
        return measure_throughput(plan, target, load, title, baseline)


def _measure_batched(plan: Plan, stage: ProgressDisplay, *, with_baseline: bool = True) -> ThroughputResult:
    title, shape = f"Puts in batches of {plan.batch:,}", LoadShape(plan.in_flight, plan.batch)
    return _measure_puts(plan, stage, title, ClientStyle.BATCHED, shape, shape if with_baseline else None)


def batched(plan: Plan, stage: ProgressDisplay) -> Results:
    """Throughput of explicitly batched puts."""
    return _measure_batched(plan, stage).results()


def pipelined(plan: Plan, stage: ProgressDisplay) -> Results:
    """Pipelined puts from one thread, batched by the client."""
    client, each = plan.settings.client, _encoded_put_size(plan)
    together = max(1, min(client.packet_bytes // each, client.packet_calls, plan.outstanding))
    baseline = LoadShape(max(1, min(client.max_window, plan.outstanding // together)), together)
    title = "Pipelined puts, batched by the client"
    return _measure_puts(plan, stage, title, ClientStyle.PIPELINED, LoadShape(plan.outstanding), baseline).results()


def threads(plan: Plan, stage: ProgressDisplay) -> Results:
    """Closed-loop puts from many threads."""
    title = f"{plan.threads} threads, closed loop"
    return _measure_puts(plan, stage, title, ClientStyle.CLOSED, LoadShape(plan.threads)).results()


def coroutines(plan: Plan, stage: ProgressDisplay) -> Results:
    """Closed-loop puts from many coroutines in one event loop.

    Waking a coroutine is much cheaper in Python than waking a thread.
    """
    title = f"{plan.callers} coroutines, closed loop"
    return _measure_puts(plan, stage, title, ClientStyle.AWAITED, LoadShape(plan.callers)).results()


# --- parameter sweeps -------------------------------------------------------------------------------------------------


def value_size(plan: Plan, stage: ProgressDisplay) -> Results:
    """Throughput with values from 16 bytes to 1 MiB."""
    measured = [_measure_batched(_with_value_size(plan, size), stage) for size in plan.value_sizes]
    rows = []
    for one in measured:
        cells: dict[str, Metric | str] = {"records": count_metric(one.records), "batch": count_metric(one.batch)}
        cells |= one.batched_put_table_cells(f"{one.value_size}")
        rows.append(
            Row(format_size(one.value_size), {**cells, "bandwidth": f"{format_size(one.rate * one.value_size)}/s"})
        )
    intact = all(one.data_intact for one in measured)
    title = "Batched puts by value size"
    return Results(
        title, rows, (baselines.REPLICATED_WRITE_FOOTNOTE,), "value size", details={"rows": measured}, intact=intact
    )


def _with_value_size(plan: Plan, size: int) -> Plan:
    """Return the plan for one size of the sweep, with as many records and as large a batch as fit."""
    call_bytes = MAX_SWEEP_BYTES_IN_FLIGHT // plan.in_flight if "batch" in plan.given else MAX_CALL_BYTES
    stored_bytes = MAX_SWEEP_STORED_BYTES if "records" in plan.given else MAX_STORED_BYTES
    reason = f"more values of {format_size(size)} could exhaust the memory; use --only batched --value-size {size}"
    batch = plan.adjust("batch", max(1, min(plan.batch, call_bytes // size)), reason)
    records = plan.adjust("records", min(plan.records, max(4 * plan.in_flight, stored_bytes // size)), reason)
    return replace(plan, value_size=size, batch=batch, records=records)


def group_size(plan: Plan, stage: ProgressDisplay) -> Results:
    """Throughput of groups with 1, 3, 5 and 7 nodes."""
    plan.shut_down_shared_group()
    alone = replace(plan, shared=None)  # use only new groups, because a warm group is faster
    measured: dict[int, ThroughputResult] = {}
    for count in plan.group_sizes:
        measured[count] = _measure_batched(replace(alone, nodes=count), stage, with_baseline=plan.group_pipes)
        stage.keep(group_size_results({**measured}))
    return group_size_results(measured)


def group_size_results(measured: dict[int, ThroughputResult]) -> Results:
    rows, base, written = [], measured.get(3), "write bandwidth"
    for count, one in measured.items():
        cells = one.batched_put_table_cells(f"{count}")
        if base is not None and base.rate:  # above 1, this group writes more bytes per second in total
            cells[written] = throughput_ratio(
                f"{count}.per_byte" if one is not base else "", one.rate * count / (base.rate * 3)
            )
        rows.append(Row(f"{count}", cells))
    notes = (
        baselines.REPLICATED_WRITE_FOOTNOTE,
        f"{written}: bytes/s written by all nodes, relative to a three-node group",
    )
    intact = all(one.data_intact for one in measured.values())
    title = "Batched puts by group size"
    return Results(title, rows, notes, "nodes", details={"rows": measured}, intact=intact)


def links(plan: Plan, stage: ProgressDisplay) -> Results:
    """Puts over links compared with Ray remote calls.

    Two groups are measured in alternating rounds, so drift in machine speed affects both equally.
    """
    records = plan.records_for(plan.callers)
    scenarios = [
        Scenario(key, counted(count, "thread"), dict.fromkeys(TRANSPORT_LABELS, LoadShape(count, use_threads=True)))
        for key, count in (("one", 1), ("many", plan.callers))
    ]
    with (
        plan.with_settings(links=True).preloaded_group(stage, records) as linked,
        plan.with_settings(links=False).preloaded_group(stage, records) as unlinked,
    ):
        systems = [GroupLoads(one).system(name) for name, one in zip(TRANSPORT_LABELS, (linked, unlinked), strict=True)]
        rounds = run_scenarios(plan, stage, systems, scenarios, records, plan.seconds / ROUNDS_PER_TRANSPORT)
        intact = linked.verify().intact and unlinked.verify().intact
    rows, raw_rows = [], []
    for name, label in TRANSPORT_LABELS.items():
        one, many = (CallStats.pooled(rounds[scenario.key, name]) for scenario in scenarios)
        figure, threads = name.replace(" ", "_"), f"{plan.callers} threads "
        cells = one.latency.compact_cells(f"{figure}.one", "1 thread ")
        cells[f"{threads}ops/s"] = rate_metric(f"{figure}.many.rate", many.rate)
        rows.append(Row(label, cells | many.latency.compact_cells(f"{figure}.many", threads)))
        raw_rows.append({"name": name, "one": one.latency, "many": many.latency, "rate": many.rate})
    details = {"value_size": plan.put_value_bytes, "callers": plan.callers, "rows": raw_rows, "whole": intact}
    title = f"Links compared with Ray remote calls, {plan.put_value_bytes}-byte puts"
    return Results(title, rows, details=details, intact=intact)
