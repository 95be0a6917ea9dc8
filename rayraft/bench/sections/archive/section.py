"""The cost of a continuous archive, and the time to restore from it."""

import math
import os
import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from rayraft.archive.bundles import BUNDLE_DIRECTORY
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.bench.harness.runner import alternate
from rayraft.bench.load.definition import ClientStyle
from rayraft.bench.load.loops import measure_interleaved
from rayraft.bench.load.run import run_load
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import (
    Latency,
    Metric,
    Unit,
    count_metric,
    duration_metric,
    latency_ratio,
    median_ratio,
    rate_metric,
    throughput_ratio,
)
from rayraft.bench.report.results import Results, Row
from rayraft.bench.report.targets import TARGETS_FOOTNOTE, Bound, at_least, at_most
from rayraft.bench.sections.archive.history import count_restore_requests, lengthen_history
from rayraft.bench.sections.archive.restore import (
    ArchivedStore,
    RestoreTimes,
    build_archive,
    measure_restore,
    time_restore,
)
from rayraft.bench.sections.archive.store import scratch_archive, store_label
from rayraft.bench.session import node_reports
from rayraft.client.handle import Handle
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.environment import describe_machines
from rayraft.lab.stats import clock

# Each round spans at least one upload interval.
LATENCY_ROUND_SECONDS, THROUGHPUT_ROUND_SECONDS = 1.0, 2.0
MAX_DURABLE_PUTS: Final = 200
IDLE_POLL_SECONDS: Final = 0.25
HISTORY_SNAPSHOT_BYTES, HISTORY_SEGMENTS = 4 << 20, 20
TARGET_RESTORE_BYTES, TARGET_HISTORY_RECORDS = 10**9, 10**6


@dataclass(slots=True)
class RoundSamples:
    """One group's results, with one value per round."""

    p50s: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)  # including the flush at the end of the round
    rates_before_flush: list[float] = field(default_factory=list)
    latencies: list[Latency] = field(default_factory=list)  # of the sequential puts


@dataclass(frozen=True, slots=True)
class WriteCost:
    archived: RoundSamples
    plain: RoundSamples
    durable: Latency
    busy_requests: float  # per second
    idle_requests: float  # per minute


@dataclass(frozen=True, slots=True)
class HistoryCost:
    """Each pair holds the results for the long and the short history."""

    records: int
    seconds: Sequence[float]
    requests: Sequence[int]


def archive(plan: Plan, stage: ProgressDisplay) -> Results:
    """The cost of a continuous archive, and restore times.

    The idle request rate alone takes about 45 s, because it spans a whole heartbeat interval.
    """
    is_one_machine = len(describe_machines()) == 1
    if plan.archive is None and not is_one_machine:
        return Results(
            "Archive", [], warnings=["Not measured: pass --archive with a URL that every machine can reach."]
        )
    with scratch_archive(plan) as url, plan.disks.directory() as directory, ThreadPoolExecutor(1) as pool:
        # The histories are in a local directory, because uploading a million objects takes too long.
        short, long = directory / "short", directory / "long"
        store = (
            build_archive(plan, stage, str(short), HISTORY_SNAPSHOT_BYTES, HISTORY_SEGMENTS) if is_one_machine else None
        )
        shutil.rmtree(short / BUNDLE_DIRECTORY, ignore_errors=True)  # the long history cannot reuse them
        synthesis = []

        def synthesize() -> None:
            if store is not None:
                synthesis.append(pool.submit(lengthen_history, short, long, plan.archive_records))

        cost, intact = _measure_write_cost(plan, stage, f"{url}/load", on_idle=synthesize)
        history = None
        if store is not None:
            with stage.phase(f"Writing a history of {plan.archive_records:,} records"):
                synthesis[0].result()
                os.sync()
            history, is_history_intact = _measure_history(plan, stage, store, long, short)
            intact &= is_history_intact
        restore, is_restore_intact = measure_restore(plan, stage, f"{url}/restore")
        stage.print_line("Deleting the archives …")
    return archive_results(store_label(plan), cost, restore, history, intact and is_restore_intact)


def _measure_write_cost(
    plan: Plan, stage: ProgressDisplay, url: str, on_idle: Callable[[], None]
) -> tuple[WriteCost, bool]:
    """``on_idle`` is called once nothing more is sensitive to other work on the machine."""
    with plan.preloaded_group(stage, archive=url) as archived, plan.preloaded_group(stage) as plain:
        samples = _alternate_rounds(plan, stage, archived, plain)
        handle, value = archived.handle, bytes(plan.put_value_bytes)
        requests, begin = _store_requests(handle), clock()
        load = archived.put_only_load(ClientStyle.BATCHED, plan.in_flight, plan.batch, seconds=plan.seconds)
        archived.run("Counting requests under load", load)
        busy = (_store_requests(handle) - requests) / (clock() - begin)
        handle.cluster.flush_archive()
        with stage.phase('Puts with durability="archive"'):
            put = handle.options(durability="archive").put
            count = plan.adjust(
                "commands", min(plan.sequential, MAX_DURABLE_PUTS), "each durable put waits for an upload"
            )
            (durable,) = measure_interleaved([lambda: put("durable", value)], count, 1)
        intact = archived.verify().intact and plain.verify().intact
        on_idle()
        with stage.phase("Counting requests while idle"):
            idle = idle_requests_per_minute(lambda: _store_requests(handle))
    return WriteCost(*samples, durable, busy, idle), intact


def _alternate_rounds(
    plan: Plan, stage: ProgressDisplay, archived: GroupUnderTest, plain: GroupUnderTest
) -> tuple[RoundSamples, RoundSamples]:
    groups, samples = (archived, plain), (RoundSamples(), RoundSamples())

    def measure(style: ClientStyle, width: int, seconds: float, side: int, turn: int) -> None:
        group = groups[side]
        load = group.put_only_load(style, width, plan.batch, seconds=seconds, turn=turn)
        result, flush_began = run_load(group.handle, load, group.verifier), clock()
        if group is archived:
            group.handle.cluster.flush_archive()
        if style is ClientStyle.CLOSED:
            samples[side].latencies.append(latency := Latency.of(result.latencies()))
            samples[side].p50s.append(latency.p50)
        else:
            samples[side].rates.append(result.operations / (result.seconds + clock() - flush_began))
            samples[side].rates_before_flush.append(result.rate)

    for title, style, width, seconds in (
        ("Sequential puts", ClientStyle.CLOSED, 1, min(LATENCY_ROUND_SECONDS, plan.seconds)),
        ("Batched puts", ClientStyle.BATCHED, plan.in_flight, min(THROUGHPUT_ROUND_SECONDS, plan.seconds)),
    ):
        for group in groups:
            group.warm_up(group.put_only_load(style, width, plan.batch, seconds=seconds))
        archived.handle.cluster.flush_archive()
        count = max(plan.turns, math.ceil(plan.seconds / seconds))
        alternate(stage, title, (0, 1), count, partial(measure, style, width, seconds), swap=True)
    return samples


def _store_requests(handle: Handle) -> int:
    statuses = [report.replica.archive for report in node_reports(handle) if report.replica]
    return sum(status.requests for status in statuses if status)


def idle_requests_per_minute(
    count: Callable[[], int], now: Callable[[], float] = clock, sleep: Callable[[float], None] = time.sleep
) -> float:
    """Return the rate over a whole heartbeat interval, from one request to another, so that no rounding is involved."""
    tuning, began = WriterTuning(), now()
    last, first = count(), None
    while (elapsed := now() - began) < 4 * tuning.idle_lease:
        sleep(IDLE_POLL_SECONDS)
        if (current := count()) == last:
            continue
        last = current
        if first is None or elapsed < 2 * tuning.busy_heartbeat:  # still settling after the load
            first = now(), current
        elif (span := now() - first[0]) >= tuning.idle_heartbeat - 1:
            return 60 * (current - first[1]) / span
    raise ArchiveUnavailable(f"the idle group sent no heartbeat to its archive for {elapsed:.0f} s: check its status")


def _measure_history(
    plan: Plan, stage: ProgressDisplay, store: ArchivedStore, long: Path, short: Path
) -> tuple[HistoryCost, bool]:
    requests = [count_restore_requests(directory) for directory in (long, short)]
    turns = [[time_restore(plan, stage, str(each), store) for each in (long, short)] for _ in range(plan.turns)]
    seconds = [median(seconds for seconds, _ in side) for side in zip(*turns, strict=True)]
    return HistoryCost(plan.archive_records, seconds, requests), all(intact for turn in turns for _, intact in turn)


def _ratio_row(
    name: str, ours: Metric | str, theirs: Metric | str, ratio: Metric, bound: Bound | None = None, applies: bool = True
) -> Row:
    target = {} if bound is None else bound.cells(ratio.value)
    if target and not applies:
        target["met"] = "too small"
    return Row(name, {"measured": ours, "reference": theirs, "ratio": ratio, **target})


def _write_cost_rows(cost: WriteCost) -> list[Row]:
    ours, theirs = cost.archived, cost.plain

    def throughput_row(label: str, name: str, mine: list[float], plain: list[float], bound: Bound | None = None) -> Row:
        ratio = throughput_ratio(f"{name}.of_plain", median_ratio(mine, plain))
        return _ratio_row(
            label, rate_metric(f"{name}.rate", median(mine)), rate_metric("", median(plain)), ratio, bound
        )

    puts, plain_puts = (
        Latency.pooled(ours.latencies).compact_cells("put"),
        Latency.pooled(theirs.latencies).compact_cells(),
    )
    p50_ratio = latency_ratio("put.of_plain", median_ratio(ours.p50s, theirs.p50s))
    durable = cost.durable.compact_cells("durable_put")
    busy = Metric("requests.busy", cost.busy_requests, Unit.PER_SECOND, False)
    idle = Metric("requests.idle", cost.idle_requests, Unit.PER_MINUTE, False)
    return [
        _ratio_row("put, p50", puts.pop("p50"), plain_puts["p50"], p50_ratio, at_most(1.05)),
        *(Row(f"put, {column}", {"measured": cell, "reference": plain_puts[column]}) for column, cell in puts.items()),
        throughput_row("batched puts", "batched", ours.rates, theirs.rates, at_least(0.85)),
        throughput_row("  without the final flush", "unflushed", ours.rates_before_flush, theirs.rates_before_flush),
        *(Row(f'durability="archive", {column}', {"measured": cell}) for column, cell in durable.items()),
        Row("requests under load", {"measured": busy, **at_most(2, busy.unit).cells(busy.value)}),
        Row("requests when idle", {"measured": idle, **at_most(2, idle.unit).cells(idle.value)}),
    ]


def _restore_rows(times: RestoreTimes) -> list[Row]:
    baseline, net = duration_metric("restore.baseline", times.baseline), times.restore - times.empty_start
    ratio = latency_ratio("restore.of_baseline", times.restore / times.baseline)
    net_ratio = latency_ratio("restore.net_of_baseline", net / times.baseline)
    restore, is_large = duration_metric("restore.seconds", times.restore), times.snapshot_bytes >= TARGET_RESTORE_BYTES
    return [
        _ratio_row(f"restore of {times.snapshot_bytes / 1e9:.2f} GB", restore, baseline, ratio, at_most(1.5), is_large),
        Row("  start of an empty group", {"measured": duration_metric("empty_start", times.empty_start)}),
        _ratio_row(
            "  restore minus that start", duration_metric("", max(0.0, net)), replace(baseline, name=""), net_ratio
        ),
    ]


def _history_rows(history: HistoryCost) -> list[Row]:
    (long, short), (many, few) = history.seconds, history.requests
    seconds = duration_metric("history.seconds", long), duration_metric("", short)
    requests = count_metric(many, "history.requests"), count_metric(few)
    is_long = history.records >= TARGET_HISTORY_RECORDS
    return [
        _ratio_row(
            f"restore after {history.records:,} records", *seconds, latency_ratio("history.of_short", long / short)
        ),
        _ratio_row(
            "  requests per node",
            *requests,
            latency_ratio("history.requests_of_short", many / few),
            at_most(1),
            is_long,
        ),
    ]


def archive_results(
    store: str, cost: WriteCost, restore: RestoreTimes, history: HistoryCost | None, intact: bool
) -> Results:
    rows = [*_write_cost_rows(cost), *_restore_rows(restore), *(_history_rows(history) if history else ())]
    notes = [
        f"store: {store}",
        TARGETS_FOOTNOTE,
        "reference for puts: a second group without an archive, in alternating rounds",
        "reference for the restore: one running process per node downloads, syncs and loads the snapshot",
        "reference for the history: the same snapshot and segments without the old records; both in a directory"
        if history
        else "the restore after a long history is measured only on a single machine",
    ]
    targets = {
        row.name.strip(): {key: row.cells[key] for key in ("target", "met")} for row in rows if "met" in row.cells
    }
    details = {"store": store, "targets": targets, "writes": cost, "restore": restore, "history": history}
    return Results("Archive", rows, notes, details=details, intact=intact)
