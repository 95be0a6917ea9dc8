"""Latency sections: sequential calls, open-loop load up to saturation, and each read mode."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from typing import Any, Final

from rayraft.bench.load import baselines
from rayraft.bench.load.definition import ClientStyle, Load
from rayraft.bench.load.loops import measure_interleaved, pipelined_throughput
from rayraft.bench.load.open_loop import OPEN_LOOP_FOOTNOTES, OfferedLoadResult, open_loop_puts
from rayraft.bench.load.verifier import Verification, version_in_value
from rayraft.bench.load.ycsb import GET_ONLY_WORKLOAD, key_name
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency, Metric, latency_ratio, rate_metric, throughput_ratio
from rayraft.bench.report.results import Results, Row
from rayraft.lab.stats import clock
from rayraft.util.console import format_rate

INTERLEAVED_BLOCKS: Final = 20
CALLS_PER_TIMED_BLOCK: Final = 20  # small, so that a timed run ends close to its deadline
RELAY_BASELINE_SAMPLES: Final = 100
MAX_STALENESS_SECONDS: Final = 10.0
CLOCK_DRIFT: Final = 0.01  # lease reads require a drift bound


def sequential(plan: Plan, stage: ProgressDisplay) -> Results:
    """Sequential put and read latency, with baselines."""
    value = bytes(plan.put_value_bytes)
    with (
        plan.disks.directory() as directory,
        plan.shared_group(stage) as target,
        baselines.relay_baseline() as relay,
        baselines.actor_call_baseline() as call,
        baselines.synced_writer(directory) as write,
        baselines.replicated_write_baseline(directory, plan.nodes, threads=1, fsync=plan.settings.fsync) as replicated,
    ):
        store = _VerifiedCalls(target)
        calls = [store.put, store.get, *(partial(each, value) for each in (relay, call, write, replicated.put))]
        seconds = plan.seconds if "seconds" in plan.given and "commands" not in plan.given else None
        count = INTERLEAVED_BLOCKS * CALLS_PER_TIMED_BLOCK if seconds else plan.sequential
        with stage.phase("Sequential calls, interleaved with baselines", seconds or count) as phase:
            latencies = measure_interleaved(calls, count, INTERLEAVED_BLOCKS, phase, plan.warmup, seconds=seconds)
        verification = target.verify()
    results, lost = sequential_results(plan.put_value_bytes, latencies), verification.lost + verification.damaged
    notes = (
        f"acknowledged writes lost: {lost + store.stale_reads} of {store.writes:,}",
        f"history linearizable: {verification.history}",
        *results.notes,
    )
    details = {"records": target.records, "seconds": seconds, "verification": verification}
    intact = verification.intact and not store.stale_reads
    return replace(results, notes=notes, details={**results.details, **details}, intact=intact)


class _VerifiedCalls:
    """Puts and reads that the group's verifier tracks. Each goes through the records in order."""

    def __init__(self, target: GroupUnderTest) -> None:
        self._put, self._get, self._verifier = target.handle.put, target.handle.get, target.verifier
        self._put_keys, self._get_keys = cycle(range(target.records)), cycle(range(target.records))
        self.writes = self.stale_reads = 0

    def put(self) -> None:
        key, begin = next(self._put_keys), clock()
        version, value = self._verifier.next_value(key)
        self._put(key_name(key), value)
        self._verifier.record_write(key, version, begin)
        self.writes += 1

    def get(self) -> None:
        key, begin = next(self._get_keys), clock()
        version = self._verifier.record_read(key, self._get(key_name(key)), begin)
        self.stale_reads += version < self._verifier.last_acknowledged_version(key)


def sequential_results(value_size: int, latencies: Sequence[Latency]) -> Results:
    """Build the results table from the put and read latencies and the I/O baselines measured without rayraft."""
    put, read, relay, call, write, replicated = latencies
    rows = [
        Row(f"put, {value_size} bytes", put.table_cells("commit")),
        Row("linearizable read", read.table_cells("read")),
        Row("baseline: relay, driver → actor → actor", relay.table_cells("relay")),
        Row("baseline: call, driver → actor", call.table_cells("call")),
        Row("baseline: synced RocksDB write", write.table_cells("synced_write")),
        Row("baseline: replicated write", replicated.table_cells("replicated_write")),
        Row(
            "put / relay",
            {**put.ratios_to(relay, "of_relay"), "p99": latency_ratio("of_relay.p99", put.p99 / relay.p99)},
        ),
        Row("put / (relay + synced write)", {"p50": latency_ratio("of_sum.p50", put.p50 / (relay.p50 + write.p50))}),
        Row("put / replicated write", put.ratios_to(replicated, "of_replicated_write")),
        Row("read / call", read.ratios_to(call, "read_of_call")),
    ]
    names = ("commit", "read", "relay", "call", "synced_write", "replicated_write")
    details = {"value_size": value_size, **dict(zip(names, latencies, strict=True))}
    notes = (
        baselines.BASELINE_FOOTNOTE,
        baselines.RELAY_BASELINE_FOOTNOTE,
        baselines.CALL_BASELINE_FOOTNOTE,
        baselines.REPLICATED_WRITE_FOOTNOTE,
    )
    return Results("Sequential latency, one client", rows, notes, details=details)


# --- open loop --------------------------------------------------------------------------------------------------------


def open_loop(plan: Plan, stage: ProgressDisplay) -> Results:
    """Open-loop latency at increasing load, up to saturation."""
    size, each = plan.put_value_bytes, plan.seconds / 2
    with plan.preloaded_group(stage) as target:
        with baselines.relay_baseline() as relay, stage.phase("Relay baseline", RELAY_BASELINE_SAMPLES) as phase:
            [relayed] = measure_interleaved([partial(relay, bytes(size))], RELAY_BASELINE_SAMPLES, 1, phase)
        top = target.run(
            "Finding the peak throughput", target.put_only_load(ClientStyle.PIPELINED, plan.outstanding, seconds=each)
        ).rate
        points = []
        for rate in [plan.rate] if plan.rate else [part * top for part in sorted(plan.offered)]:
            seconds = plan.seconds if plan.rate else each
            with stage.phase(f"Offering {format_rate(rate)}", seconds) as phase:
                if plan.warmup:
                    open_loop_puts(target, rate, plan.warmup, phase)
                points.append(OfferedLoadResult.of(rate, seconds, open_loop_puts(target, rate, seconds, phase)))
        return open_loop_results(size, top, relayed, points, target.verify())


def open_loop_results(
    size: int, top: float, relay: Latency, points: Sequence[OfferedLoadResult], verification: Verification
) -> Results:
    """Build the results for offered loads, given as fractions of ``top``, the closed-loop throughput.

    The *knee* is the load that maximizes power: throughput / mean latency (Kleinrock, 1979).
    """
    rows = []
    for number, point in enumerate(points):
        ratio = latency_ratio("" if number else "lightest_of_relay.p50", point.latency.p50 / relay.p50)
        cells = {"offered": rate_metric("", point.offered), "achieved": rate_metric("", point.achieved)}
        latency = point.latency.table_cells("" if number else "lightest")
        rows.append(
            Row(f"{point.offered / top:.0%}", {**cells, **latency, "p50 / relay": ratio, **point.problem_cells()})
        )
    knee = max(points, key=lambda point: point.throughput_to_latency_ratio)
    rows.append(Row("knee", {"achieved": rate_metric("knee", knee.achieved), **knee.latency.table_cells("knee")}))
    rows.append(Row("peak", {"achieved": rate_metric("saturation", max(point.achieved for point in points))}))
    notes = (
        "load: percentage of the peak throughput of a pipelining client",
        *OPEN_LOOP_FOOTNOTES,
        "knee: beyond this load, more load mostly adds queueing delay",
        baselines.RELAY_BASELINE_FOOTNOTE,
    )
    details = {"value_size": size, "closed_rate": top, "relay": relay, "steps": points, "verification": verification}
    title = f"Open-loop puts, {size}-byte values"
    return Results(title, rows, notes, "load", details=details, intact=verification.intact)


# --- read modes -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadModeResult:
    """The results for one read mode. Throughput is in keys per second."""

    name: str
    one: Latency
    pipelined: float
    batched: float
    stale: int  # values older than an acknowledged write


def reads(plan: Plan, stage: ProgressDisplay) -> Results:
    """Linearizable, lease, follower and stale reads."""
    size, each, count = plan.put_value_bytes, plan.seconds / 2, plan.sequential
    with plan.with_settings(max_clock_drift=CLOCK_DRIFT).preloaded_group(stage) as target:
        batch = plan.adjust("batch", min(plan.batch, target.records), "a query reads each key once; raise --records")
        readers = {kind: _with_read_mode(target, kind) for kind in plan.read_kinds}
        gets = [partial(reader.handle.get, key_name(0)) for reader in readers.values()]
        with (
            baselines.actor_call_baseline() as plain,
            stage.phase("Sequential reads, interleaved with plain calls", count) as phase,
        ):
            call, *ones = measure_interleaved(
                [partial(plain, bytes(size)), *gets], count, INTERLEAVED_BLOCKS, phase, plan.warmup
            )
        puts = target.run(
            "Batched puts", target.put_only_load(ClientStyle.BATCHED, plan.in_flight, plan.batch, seconds=each)
        ).rate
        with stage.phase("Plain calls with large replies"):
            answered = baselines.large_reply_throughput(batch * (size + len(key_name(0))), plan.in_flight, each) * batch
        kinds = []
        load = Load(
            GET_ONLY_WORKLOAD, target.records, ClientStyle.PIPELINED, plan.outstanding, seconds=each, seed=plan.seed
        )
        for one, (name, reader) in zip(ones, readers.items(), strict=True):
            pipelined = reader.run(f"{name} reads", load)
            with stage.phase(f"{name} reads, {batch:,} keys per query"):
                batched, stale = _measure_multi_key_reads(reader, batch, plan.in_flight, each)
            kinds.append(ReadModeResult(name, one, pipelined.rate, batched, stale + pipelined.recorder.stale_reads))
    return read_mode_results(size, batch, call, puts, answered, kinds)


def read_mode_results(
    size: int, batch: int, call: Latency, puts: float, answers: float, kinds: Sequence[ReadModeResult]
) -> Results:
    """Build the results, with plain calls, batched puts and calls with equally large replies for reference."""
    column = f"{batch} keys per query"
    ends: dict[str, Metric | str] = {"p50 / call": "", "pipelined": "", column: rate_metric("", answers)}
    rows = [Row("baseline: call", {**call.compact_cells("call"), **ends})]
    rows.append(Row("batched puts", {column: rate_metric("", puts)}))
    for kind in kinds:
        cells: dict[str, Metric | str] = {
            "p50 / call": latency_ratio(f"{kind.name}.of_call.p50", kind.one.p50 / call.p50),
            "pipelined": rate_metric(f"{kind.name}.pipelined", kind.pipelined),
            column: rate_metric(f"{kind.name}.batched", kind.batched),
            "/ puts": throughput_ratio(f"{kind.name}.of_puts", kind.batched / puts),
            "/ calls": throughput_ratio(f"{kind.name}.of_calls", kind.batched / answers),
        }
        rows.append(Row(kind.name, {**kind.one.compact_cells(kind.name), **cells}))
    notes = (
        baselines.BASELINE_FOOTNOTE,
        baselines.CALL_BASELINE_FOOTNOTE,
        "p50, p99: sequential reads; / puts, / calls: multi-key query throughput relative to batched puts and to "
        "calls with replies of the same size",
    )
    details = {"value_size": size, "batch": batch, "call": call, "put_rate": puts, "answers": answers, "kinds": kinds}
    intact = False if any(kind.stale for kind in kinds) else None  # this section does not read every key back
    return Results(f"Read modes, {size}-byte values", rows, notes, details=details, intact=intact)


def _with_read_mode(target: GroupUnderTest, kind: str) -> GroupUnderTest:
    staleness = MAX_STALENESS_SECONDS if kind == "stale" else None
    return replace(target, handle=target.handle.options(read=kind, max_staleness_s=staleness))


def _measure_multi_key_reads(target: GroupUnderTest, batch: int, in_flight: int, seconds: float) -> tuple[float, int]:
    """Return (keys per second, stale values). No writes run concurrently, so every value must be the latest.

    Queries and expected results are prepared before the clock starts.
    """
    rng, get_many = random.Random(0), target.handle.get_many
    queries = []
    for _ in range(2 * in_flight):
        keys = {
            key_name(key): target.verifier.last_acknowledged_version(key)
            for key in rng.sample(range(target.records), batch)
        }
        queries.append(([*keys], keys, get_many([*keys])))
    stale = sum(_count_stale_reads(newest, keys) for _, keys, newest in queries)
    turns = cycle(queries)

    def send() -> tuple[dict[str, int], Any, Any]:
        names, keys, newest = next(turns)
        return keys, newest, get_many.remote(names)

    def wait(sent: tuple[dict[str, int], Any, Any]) -> None:
        nonlocal stale
        keys, newest, result = sent
        if (values := result.result()) != newest:
            stale += _count_stale_reads(values, keys)

    return pipelined_throughput(send, wait, in_flight, seconds) * batch, stale


def _count_stale_reads(values: dict[str, Any], versions: dict[str, int]) -> int:
    return sum(version_in_value(values.get(name)) < version for name, version in versions.items())
