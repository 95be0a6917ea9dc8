"""Loads at full speed: puts in each style of client, of each size and by groups of each size, and YCSB's workloads."""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from itertools import product
from typing import Final

from rayraft.console import format_size
from rayraft.lab.bench import floor
from rayraft.lab.bench.figures import Figure, Latency, amount, rate, share
from rayraft.lab.bench.load import BATCHES, Load, LoadResult, Style
from rayraft.lab.bench.plan import PUT_BYTES, Plan, SharedGroup, Target
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.results import Results, Row
from rayraft.lab.bench.run import run_load
from rayraft.lab.bench.witness import Verification
from rayraft.lab.bench.ycsb import ALL_WORKLOADS, PUT, VALUE_SIZE, Workload, key_name
from rayraft.machine.calls import encode_call

CALL_BYTES: Final = 512 << 10  # limit for the values in one call, so large ones are sent in smaller batches
WAYS: Final = ("links", "remote calls alone")
TURNS: Final = 4  # how often each of these groups is measured, in turn with the other


@dataclass(frozen=True, slots=True)
class Throughput:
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
    latency: dict[str, Latency]  # by kind of operation
    errors: dict[str, int]
    stale_reads: int
    verification: Verification
    pipe: float | None = None  # commands per second that the pipe carries in calls of the same size

    @property
    def intact(self) -> bool:
        return self.verification.intact and not self.stale_reads

    @property
    def lost(self) -> str:
        """How many acknowledged writes are missing or damaged, or were not seen by a read."""
        lost = self.verification.lost + self.verification.damaged + self.stale_reads
        return f"{lost} of {self.commands:,}"

    @property
    def how(self) -> str:
        return {
            Style.CLOSED.value: f"{self.width} clients, one call each",
            Style.AWAITED.value: f"{self.width} coroutines, one call each",
            Style.PIPELINED.value: f"one client, {self.width} calls under way",
            Style.PACKED.value: f"batches of {self.batch}, {self.width} under way",
        }[self.style]

    def results(self) -> Results:
        rows = [Row("all operations", {"rate": rate("rate", self.rate)}), *self.kinds()]
        notes = [f"acknowledged writes lost: {self.lost}", f"history linearizable: {self.verification.history}"]
        if self.pipe is not None:
            rows.append(Row("floor: pipe", {"rate": rate("pipe", self.pipe)}))
            rows.append(Row("puts / pipe", {"rate": share("of_pipe", self.rate / self.pipe)}))
            notes += [floor.FLOOR, f"{floor.PIPE}, in calls of the same size"]
        title = f"Puts of {self.value_size} bytes: {self.how}"
        return Results(title, rows, notes, details=asdict(self), intact=self.intact)

    def kinds(self, prefix: str = "", indent: str = "") -> Iterator[Row]:
        """Yield a row for each kind of operation, then for each kind of error."""
        for kind, latency in self.latency.items():
            yield Row(indent + kind, {"rate": rate("", latency.count / self.seconds), **latency.cells(prefix + kind)})
        for error, number in self.errors.items():
            yield Row(f"{indent}failed: {error}", {"rate": amount(number)})

    def of_puts(self, name: str) -> dict[str, Figure | str]:
        """Return the cells of puts in batches."""
        cells = {"puts": rate(f"{name}.rate", self.rate), **self.latency["update"].ends(name)}
        return {**cells, "puts / pipe": share(f"{name}.of_pipe", self.rate / self.pipe)} if self.pipe else cells


def measure(plan: Plan, stage: Stage, load: Load, title: str, packed: tuple[int, int] | None = None) -> Throughput:
    """Run a load on a shared group, and read every key back.

    ``packed``: (commands in a call, calls under way), to measure a pipe that carries as many bytes.
    """
    with plan.shared_group(stage) as target:
        result, pipe = _beside_pipe(plan, target, load, title, *packed) if packed else (target.run(title, load), None)
        verification, found = target.verify(), result.recorder
    return Throughput(
        load.workload.name,
        load.style.value,
        load.width,
        load.batch if load.style in BATCHES else 1,
        plan.put_bytes,
        load.records,
        result.operations,
        result.commands,
        result.seconds,
        result.rate,
        {kind.value: Latency.of(latencies) for kind, latencies in found.latencies.items()},
        dict(found.errors),
        found.stale_reads,
        verification,
        pipe,
    )


def _beside_pipe(
    plan: Plan, target: Target, load: Load, title: str, commands: int, calls: int
) -> tuple[LoadResult, float]:
    """Run a load. Also return the commands a second of the pipe before and after it, for a machine's speed changes."""
    payload, stage = commands * _put_size(plan), target.stage
    with (
        plan.disks.directory() as directory,
        floor.pipe(directory, plan.nodes, calls, fsync=plan.settings.fsync) as pipe,
    ):
        with stage.phase("The pipe"):
            pipe.put(bytes(payload))  # until it runs
            before = pipe.flow(payload, calls, plan.seconds / 4)
        result = target.run(title, load)
        with stage.phase("The pipe"):
            return result, commands * (before + pipe.flow(payload, calls, plan.seconds / 4)) / 2


def _put_size(plan: Plan) -> int:
    """Return the size of one encoded put, as a client sends it."""
    return len(encode_call("put", (key_name(0), bytes(plan.put_bytes)), {}))


def _puts(plan: Plan, style: Style, width: int) -> Load:
    return Load(PUT, plan.put_records, style, width, plan.batch, plan.seconds, seed=plan.seed)


def _packed(plan: Plan, stage: Stage, *, pipe: bool = True) -> Throughput:
    load, shape = _puts(plan, Style.PACKED, plan.in_flight), (plan.batch, plan.in_flight)
    return measure(plan, stage, load, f"Puts in batches of {plan.batch:,}", shape if pipe else None)


def packed(plan: Plan, stage: Stage) -> Results:
    """Puts that the caller packs into batches."""
    return _packed(plan, stage).results()


def single(plan: Plan, stage: Stage) -> Results:
    """Single puts from one thread; the client packs them."""
    client, each = plan.settings.client, _put_size(plan)
    together = max(1, min(client.packet_bytes // each, client.packet_calls, plan.outstanding))
    shape = (together, max(1, min(client.max_window, plan.outstanding // together)))
    load, title = _puts(plan, Style.PIPELINED, plan.outstanding), "Single puts, packed by the client"
    return measure(plan, stage, load, title, shape).results()


def callers(plan: Plan, stage: Stage) -> Results:
    """Many threads, each with one put at a time."""
    title = f"{plan.callers} threads, each with one put at a time"
    return measure(plan, stage, _puts(plan, Style.CLOSED, plan.callers), title).results()


def coroutines(plan: Plan, stage: Stage) -> Results:
    """The same with coroutines of one event loop.

    Python wakes them far more cheaply than threads.
    """
    title = f"{plan.callers} coroutines, each with one put at a time"
    return measure(plan, stage, _puts(plan, Style.AWAITED, plan.callers), title).results()


# --- the same loads with another setting ------------------------------------------------------------------------------


def sizes(plan: Plan, stage: Stage) -> Results:
    """Values from 16 bytes to 1 MiB."""
    found = [
        _packed(replace(plan, value_size=size, batch=max(1, min(plan.batch, CALL_BYTES // size))), stage)
        for size in plan.value_sizes
    ]
    rows = []
    for one in found:
        cells = {"batch": amount(one.batch), **one.of_puts(f"{one.value_size}")}
        rows.append(Row(format_size(one.value_size), {**cells, "bytes": f"{format_size(one.rate * one.value_size)}/s"}))
    intact = all(one.intact for one in found)
    title = "Values of different sizes, in batches"
    return Results(title, rows, (floor.PIPE,), "value", details={"rows": found}, intact=intact)


def nodes(plan: Plan, stage: Stage) -> Results:
    """Groups of 1, 3, 5 and 7 nodes."""
    plan.release()
    alone = replace(plan, shared=None)  # all groups new, because one that has run for a while is faster
    return by_nodes(
        {count: _packed(replace(alone, nodes=count), stage, pipe=plan.group_pipes) for count in plan.group_sizes}
    )


def by_nodes(found: dict[int, Throughput]) -> Results:
    rows, base, written = [], found.get(3), "bytes written / 3 nodes"
    for count, one in found.items():
        cells = one.of_puts(f"{count}")
        if base is not None:  # above 1 the larger group writes more bytes in all
            cells[written] = share(f"{count}.per_byte" if one is not base else "", one.rate * count / (base.rate * 3))
        rows.append(Row(f"{count}", cells))
    notes = (floor.PIPE, f"{written}: by all nodes in a second, divided by the same of three nodes")
    intact = all(one.intact for one in found.values())
    title = "Groups of different sizes, puts in batches"
    return Results(title, rows, notes, "nodes", details={"rows": found}, intact=intact)


def workload(plan: Plan, stage: Stage) -> Results:
    """YCSB's mixes of reads and writes, see --workload.

    Each goes on with the records that the one before has left, so one that inserts should be last, as YCSB advises.
    """
    with contextlib.nullcontext(plan.shared) if plan.shared else contextlib.closing(SharedGroup()) as shared:
        return by_workload({one.name: _workload(replace(plan, shared=shared), stage, one) for one in plan.workloads})


def _workload(plan: Plan, stage: Stage, chosen: Workload) -> Throughput:
    style, width = (Style.CLOSED, plan.clients) if plan.clients else (Style.PIPELINED, plan.outstanding)
    plan = replace(plan, value_size=plan.value_size or (PUT_BYTES if chosen.name == PUT.name else VALUE_SIZE))
    load = Load(chosen, plan.put_records, style, width, seconds=plan.seconds, seed=plan.seed)
    return measure(plan, stage, load, f"Workload {chosen.name}: {chosen.description}")


def by_workload(found: dict[str, Throughput]) -> Results:
    rows = []
    for name, one in found.items():
        about = f"{name} ({ALL_WORKLOADS[name].description}), {one.value_size} bytes"
        rows += [Row(about, {"rate": rate(f"{name}.rate", one.rate)}), *one.kinds(f"{name}.", "  ")]
    notes = (
        f"acknowledged writes lost: {', '.join(f'{name} {one.lost}' for name, one in found.items())}",
        "history linearizable: "
        + ", ".join(f"{name} {one.verification.history.verdict.value}" for name, one in found.items()),
    )
    first, intact = next(iter(found.values())), all(one.intact for one in found.values())
    title = f"YCSB, {first.records:,} records: {first.how}"
    return Results(title, rows, notes, details={"rows": found}, intact=intact)


def links(plan: Plan, stage: Stage) -> Results:
    """Puts over links, and by Ray's remote calls alone.

    Two groups are measured in turns, so that both have the same minutes of the machine.
    """
    records = max(plan.callers, plan.put_records)
    latencies = {(name, width): array("d") for name in WAYS for width in (1, plan.callers)}
    seconds = dict.fromkeys(latencies, 0.0)
    with (
        plan.with_settings(links=True).group(stage, records) as linked,
        plan.with_settings(links=False).group(stage, records) as unlinked,
    ):
        targets = dict(zip(WAYS, (linked, unlinked), strict=True))
        for turn, (name, width) in stage.track("In turns", [*product(range(TURNS), latencies)]):
            target = targets[name]
            load = target.puts(Style.CLOSED, width, seconds=plan.seconds / TURNS, seed=turn)
            result = run_load(target.handle, load, target.witness)
            latencies[name, width] += result.latencies()
            seconds[name, width] += result.seconds
        intact = linked.verify().intact and unlinked.verify().intact
    rows, found = [], []
    for name in WAYS:
        one, many = (Latency.of(latencies[name, width]) for width in (1, plan.callers))
        per_second, figure = many.count / seconds[name, plan.callers], name.replace(" ", "_")
        cells = {**one.ends(f"{figure}.one", "one at a time, "),
                 f"{plan.callers} threads, all": rate(f"{figure}.many.rate", per_second),
                 **many.ends(f"{figure}.many", "threads, ")}  # fmt: skip
        rows.append(Row(name, cells))
        found.append({"name": name, "one": one, "many": many, "rate": per_second})
    details = {"value_size": plan.put_bytes, "callers": plan.callers, "rows": found, "whole": intact}
    title = f"Puts of {plan.put_bytes} bytes, over links and by Ray's remote calls"
    return Results(title, rows, details=details, intact=intact)
