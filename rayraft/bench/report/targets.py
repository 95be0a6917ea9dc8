"""Performance targets, most of them ratios to a baseline or to another system.

`rayraft bench quick` measures the targets and prints which are met. A target is evaluated only at the settings it is
defined for: a result from a five-node group, or with fsync off, does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final, NamedTuple, TypeAlias

from rich.table import Table

from rayraft.bench.load import baselines
from rayraft.bench.plan import DEFAULT_PUT_VALUE_BYTES, Plan, SharedGroup
from rayraft.bench.report.metrics import Unit
from rayraft.bench.report.report import Report
from rayraft.util.console import make_table

# The sections that the targets need, ordered so that as many as possible share a group. Together they take about six
# minutes on two cores.
QUICK_SECTIONS: Final = (
    "sequential",
    "single",
    "callers",
    "coroutines",
    "peers",
    "nodes",
    "reads",
    "sizes",
    "snapshots",
    "recovery",
    "memory",
    "coordination",
    "workflows",
    "tls",
    "gateway",
    "imports",
)
QUICK_KEYS: Final = 50_000
# Printed below the table.
TARGETS_FOOTNOTE: Final = "target: the value rayraft should reach; a / b is the ratio of two results from this run"
SIZES_PER_KEY = {"snapshot_keys": 1, "recovery_commands": 4, "memory_commands": 2}


def quick_options(keys: int | None = None) -> dict[str, int]:
    """Return the options whose defaults are smaller in `rayraft bench quick`."""
    sizes = {name: factor * (keys or QUICK_KEYS) for name, factor in SIZES_PER_KEY.items()}
    return {"seconds": 2, "records": 16_000, "commands": 600, **sizes}


def quick_plan(plan: Plan, sections: Iterable[str] = ()) -> Plan:
    """Return ``plan`` without the measurements that no target depends on, unless the user asked for them."""
    needs_callers = "caller_processes" in plan.given or not {"workers", "steady_state"}.isdisjoint(sections)
    return replace(
        plan,
        value_sizes=plan.value_sizes if "value_sizes" in plan.given else (1 << 20,),
        group_sizes=plan.group_sizes if "group_sizes" in plan.given or plan.node_counts else (3, 5, 7),
        group_pipes=False,
        read_kinds=("linearizable", "lease"),
        recovery_parts=(0.02, 1.0),
        snapshots=1,
        turns=1,
        caller_processes=plan.caller_processes if needs_callers else 0,
        shared=SharedGroup(),
    )


class Bound(NamedTuple):
    """The value that a result should reach. Every section judges its targets with it."""

    value: float
    unit: Unit
    is_minimum: bool

    def __str__(self) -> str:
        return f"{'≥' if self.is_minimum else '≤'} {self.unit.display(self.value)}"

    def is_met(self, measured: float) -> bool:
        return measured >= self.value if self.is_minimum else measured <= self.value

    def cells(self, *measured: float, is_complete: bool = True) -> dict[str, str]:
        """Return the "target" and "met" columns. One miss decides, even if other results are missing."""
        met = "no" if not all(map(self.is_met, measured)) else "yes" if is_complete else "unknown"
        return {"target": str(self), "met": met}


def at_most(value: float, unit: Unit = Unit.RATIO) -> Bound:
    return Bound(value, unit, is_minimum=False)


def at_least(value: float, unit: Unit = Unit.RATIO) -> Bound:
    return Bound(value, unit, is_minimum=True)


# --- preconditions of the targets -------------------------------------------------------------------------------------

# Description, and a predicate on a run's settings.
Precondition: TypeAlias = tuple[str, Callable[[dict[str, Any]], bool]]


def _setting_equals(name: str, setting: str, *values: Any) -> Precondition:
    return name, lambda settings: settings[setting] in values


def _setting_at_least(minimum: int, what: str, setting: str) -> Precondition:
    return f"{minimum:,} {what} or more", lambda settings: settings[setting] >= minimum


REQUIRES_LINKS: Final[Precondition] = (
    "links",
    lambda settings: settings["settings"]["links"] and settings["settings"]["channels"],
)
REQUIRES_FSYNC: Final[Precondition] = "synced writes", lambda settings: settings["settings"]["fsync"]
REQUIRES_THREE_NODES: Final = _setting_equals("3 nodes", "nodes", 3)
REQUIRES_STANDARD_VALUE_SIZE: Final = _setting_equals(
    f"{DEFAULT_PUT_VALUE_BYTES}-byte values", "value_size", None, DEFAULT_PUT_VALUE_BYTES
)
REQUIRES_64_CALLERS: Final = _setting_equals("64 callers", "callers", 64)
REQUIRES_10K_CALLS_IN_FLIGHT: Final = _setting_equals("10,000 calls in flight", "outstanding", 10_000)
REQUIRES_STANDARD_BATCHES: Final[Precondition] = (
    "8 batches of 2,000",
    lambda found: (found["in_flight"], found["batch"]) == (8, 2_000),
)
REQUIRES_MIN_RECORDS: Final = _setting_at_least(16_000, "records", "records")  # fewer records make the batches smaller
REQUIRES_3_5_7_NODE_GROUPS: Final[Precondition] = (
    "groups of 3, 5 and 7 nodes",
    lambda settings: {3, 5, 7} <= {*settings["group_sizes"]},
)
REQUIRES_MIN_DURATION: Final = _setting_at_least(2, "seconds", "seconds")
STANDARD_GROUP_CONDITIONS: Final = (REQUIRES_LINKS, REQUIRES_THREE_NODES, REQUIRES_FSYNC, REQUIRES_STANDARD_VALUE_SIZE)
THROUGHPUT_CONDITIONS: Final = (*STANDARD_GROUP_CONDITIONS, REQUIRES_MIN_DURATION)
PEER_COMPARISON_CONDITIONS: Final = (
    REQUIRES_LINKS,
    REQUIRES_STANDARD_VALUE_SIZE,
    REQUIRES_MIN_DURATION,
    REQUIRES_MIN_RECORDS,
)  # this section always uses three nodes with fsync
PEAK_THROUGHPUT_CONDITIONS: Final = (*PEER_COMPARISON_CONDITIONS, REQUIRES_STANDARD_BATCHES)
GATEWAY_CONDITIONS: Final = (REQUIRES_LINKS, REQUIRES_STANDARD_VALUE_SIZE, REQUIRES_MIN_DURATION)
DEFAULT_RUNS: Final = _setting_equals("500 runs", "runs", 500)
REQUIRES_64_CLIENTS: Final = _setting_equals("64 clients", "clients", None, 64)
LATENCY_CONDITIONS: Final = (*STANDARD_GROUP_CONDITIONS, _setting_at_least(600, "commands", "sequential"))


@dataclass(frozen=True, slots=True)
class PerformanceTarget:
    label: str  # label; names in braces are filled in from the run's settings
    bound: Bound
    metric: str  # a metric name, "a / b" for a ratio, or "a, b" for the lower of two
    preconditions: Sequence[Precondition] = STANDARD_GROUP_CONDITIONS
    compared_system: str = ""  # the system that rayraft is compared with

    def describe(self, settings: dict[str, Any]) -> str:
        if self.metric.startswith("callers.") and settings["clients"]:  # the `threads` section prefers `clients`
            settings = {**settings, "callers": settings["clients"]}
        return self.label.format_map(settings)

    def measured_value(self, report: Report) -> float | None:
        """Return the median over the repeats, or None if the section did not run or its peer is missing."""
        figures = report.figures()
        if " / " in self.metric:
            ours, theirs = (figures[name].values if name in figures else [] for name in self.metric.split(" / "))
            ratios = [mine / their for mine, their in zip(ours, theirs, strict=False) if mine and their]
            return median(ratios) if ratios else None
        return min((figures[name].median for name in self.metric.split(", ") if name in figures), default=None)

    def why_not_measured(self, report: Report) -> str:
        section = report.sections.get(self.metric.partition(".")[0])
        if section is not None and self.compared_system in ("ZooKeeper", "DBOS"):
            return str(section.details["peer"])
        return (
            f"{self.compared_system} is not installed"
            if section is not None and self.compared_system in section.details.get("left_out", ())
            else ""
        )

    def verdict(self, measured: float, report: Report) -> str:
        # Peers must share the same cores.
        missing = [] if len(report.surroundings.get("machines", ())) <= 1 else ["one machine"]
        missing += [name for name, holds in self.preconditions if not holds(report.settings)]
        if missing:
            return f"[yellow]not evaluated: requires {', '.join(missing)}[/]"
        return "[green]yes[/]" if self.bound.is_met(measured) else "[bold red]no[/]"


PER_SECOND, SECONDS = Unit.PER_SECOND, Unit.SECONDS
ETCD_PIPELINED_METRIC: Final = "peers.1000_singly.etcd.rate"
TARGETS: Final = (
    PerformanceTarget(
        "sequential put, p50 / etcd", at_most(0.6), "peers.sequential.etcd.ours_p50", PEER_COMPARISON_CONDITIONS, "etcd"
    ),
    PerformanceTarget(
        "sequential put, p99 / etcd", at_most(0.4), "peers.sequential.etcd.ours_p99", PEER_COMPARISON_CONDITIONS, "etcd"
    ),
    PerformanceTarget(
        "sequential read, p50 / etcd",
        at_most(0.45),
        "peers.sequential_reads.etcd.ours_p50",
        PEER_COMPARISON_CONDITIONS,
        "etcd",
    ),
    PerformanceTarget(
        "sequential read, p99 / etcd",
        at_most(0.6),
        "peers.sequential_reads.etcd.ours_p99",
        PEER_COMPARISON_CONDITIONS,
        "etcd",
    ),
    PerformanceTarget(
        "puts from {callers} coroutines / etcd",
        at_least(4.5),
        "peers.callers.etcd.ours",
        (*PEER_COMPARISON_CONDITIONS, REQUIRES_64_CALLERS),
        "etcd",
    ),
    PerformanceTarget(
        "puts from {callers} threads / etcd",
        at_least(3),
        "peers.threads.etcd.ours",
        (*PEER_COMPARISON_CONDITIONS, REQUIRES_64_CALLERS),
        "etcd",
    ),
    PerformanceTarget(
        "pipelined puts / etcd with 1,000 clients",
        at_least(12),
        "peers.best_singly.etcd.ours",
        (*PEER_COMPARISON_CONDITIONS, REQUIRES_10K_CALLS_IN_FLIGHT),
        "etcd",
    ),
    PerformanceTarget(
        "batches of 120 puts / etcd",
        at_least(4.5),
        "peers.batches_of_120.etcd.ours",
        PEER_COMPARISON_CONDITIONS,
        "etcd",
    ),
    PerformanceTarget(
        "peak batched puts / etcd peak", at_least(6), "peers.best_of_etcd", PEAK_THROUGHPUT_CONDITIONS, "etcd"
    ),
    PerformanceTarget(
        "peak batched puts / etcd with 1,000 clients",
        at_least(15),
        f"peers.best_batch.rayraft.rate / {ETCD_PIPELINED_METRIC}",
        PEAK_THROUGHPUT_CONDITIONS,
        "etcd",
    ),
    PerformanceTarget(
        "peak batched puts / PySyncObj peak",
        at_least(12),
        "peers.best_of_PySyncObj",
        PEAK_THROUGHPUT_CONDITIONS,
        "PySyncObj",
    ),
    PerformanceTarget(
        "pipelined puts from one thread",
        at_least(50_000, PER_SECOND),
        "single.rate",
        (*THROUGHPUT_CONDITIONS, REQUIRES_10K_CALLS_IN_FLIGHT),
    ),
    PerformanceTarget(
        "pipelined puts from one thread / pipe",
        at_least(0.7),
        "single.of_pipe",
        (*THROUGHPUT_CONDITIONS, REQUIRES_10K_CALLS_IN_FLIGHT),
    ),
    PerformanceTarget("sequential put, p50 / relay", at_most(1.25), "sequential.of_relay.p50", LATENCY_CONDITIONS),
    PerformanceTarget("sequential put, p99 / relay", at_most(2), "sequential.of_relay.p99", LATENCY_CONDITIONS),
    PerformanceTarget(
        "puts from {callers} threads, closed loop",
        at_least(10_000, PER_SECOND),
        "callers.rate",
        (*THROUGHPUT_CONDITIONS, REQUIRES_64_CALLERS, REQUIRES_64_CLIENTS),
    ),
    PerformanceTarget(
        "puts from {callers} coroutines, closed loop",
        at_least(10_000, PER_SECOND),
        "coroutines.rate",
        (*THROUGHPUT_CONDITIONS, REQUIRES_64_CALLERS),
    ),
    PerformanceTarget(
        "{callers} coroutines / etcd with 1,000 clients",
        at_least(1),
        f"peers.callers.rayraft.rate / {ETCD_PIPELINED_METRIC}",
        (*PEER_COMPARISON_CONDITIONS, REQUIRES_64_CALLERS),
        "etcd",
    ),
    PerformanceTarget(
        "batched linearizable reads / batched puts",
        at_least(5),
        "reads.linearizable.of_puts",
        (*THROUGHPUT_CONDITIONS, REQUIRES_STANDARD_BATCHES, REQUIRES_MIN_RECORDS),
    ),
    PerformanceTarget("lease read, p50 / call", at_most(1.15), "reads.lease.of_call.p50", LATENCY_CONDITIONS),
    PerformanceTarget(
        "1 MiB values / pipe",
        at_least(0.5),
        "sizes.1048576.of_pipe",
        (REQUIRES_LINKS, REQUIRES_THREE_NODES, REQUIRES_FSYNC, REQUIRES_MIN_DURATION),
    ),
    PerformanceTarget(
        "write bandwidth, 5 and 7 nodes / 3 nodes",
        at_least(1),
        "nodes.5.per_byte, nodes.7.per_byte",
        (
            REQUIRES_LINKS,
            REQUIRES_FSYNC,
            REQUIRES_STANDARD_VALUE_SIZE,
            REQUIRES_MIN_DURATION,
            REQUIRES_STANDARD_BATCHES,
            REQUIRES_3_5_7_NODE_GROUPS,
        ),
    ),
    PerformanceTarget(
        "commit pause during a snapshot of {snapshot_keys:,} keys",
        at_most(0.05, SECONDS),
        "snapshots.pause",
        (*STANDARD_GROUP_CONDITIONS, _setting_at_least(50_000, "keys", "snapshot_keys")),
    ),
    PerformanceTarget(
        "log replay after a restart, {recovery_commands:,} commands",
        at_least(200_000, PER_SECOND),
        "recovery.replay",
        (*STANDARD_GROUP_CONDITIONS, _setting_at_least(200_000, "commands", "recovery_commands")),
    ),
    PerformanceTarget(
        "node memory growth over the second half of {memory_commands:,} commands",
        at_most(64 << 20, Unit.BYTES),
        "memory.growth",
        (*STANDARD_GROUP_CONDITIONS, _setting_at_least(100_000, "commands", "memory_commands")),
    ),
    PerformanceTarget(
        "put through a gateway with TLS, p50 / Ray Client",
        at_most(0.2),
        "gateway.sequential.of_ray_client_p50",
        GATEWAY_CONDITIONS,
        "Ray Client",
    ),
    PerformanceTarget(
        "put through a gateway with TLS, p50 / etcd with TLS",
        at_most(1),
        "gateway.sequential.of_etcd_p50",
        GATEWAY_CONDITIONS,
        "etcd",
    ),
    PerformanceTarget("import rayraft / import ray", at_most(0.4), "imports.import.of_ray", ()),
    PerformanceTarget("rayraft --help / import ray", at_most(0.6), "imports.help.of_ray", ()),
    PerformanceTarget("lock and unlock / put", at_most(2), "coordination.lock_of_put.p50", LATENCY_CONDITIONS),
    PerformanceTarget(
        "lock and unlock / kazoo on ZooKeeper",
        at_most(0.5),
        "coordination.lock_of_kazoo.p50",
        LATENCY_CONDITIONS,
        "ZooKeeper",
    ),
    PerformanceTarget("lock handoff after the holder is killed", at_most(0.05, SECONDS), "coordination.kill.p50"),
    PerformanceTarget("queue throughput with 16 workers", at_least(5_000, PER_SECOND), "coordination.jobs"),
    PerformanceTarget("watch latency / put", at_most(1.5), "coordination.change_of_put.p50", LATENCY_CONDITIONS),
    PerformanceTarget("workflow step / put", at_most(1.5), "coordination.step_of_put.p50", LATENCY_CONDITIONS),
    PerformanceTarget(
        "workflow failover to a running worker", at_most(0.1, SECONDS), "coordination.step_after_kill.p50"
    ),
    PerformanceTarget(
        "workflow failover to a newly started worker", at_most(2, SECONDS), "coordination.step_after_restart"
    ),
    PerformanceTarget("resuming a 10,000-step run", at_most(1, SECONDS), "coordination.again"),
    PerformanceTarget(
        "no-op workflow step, p50 / DBOS",
        at_most(0.7),
        "workflows.of_dbos.step_p50",
        (REQUIRES_LINKS, _setting_at_least(600, "commands", "sequential")),
        "DBOS",
    ),
    PerformanceTarget(
        "3-step workflows, runs/s / DBOS", at_least(2), "workflows.of_dbos.rate", (REQUIRES_LINKS, DEFAULT_RUNS), "DBOS"
    ),
    PerformanceTarget(
        "3-step workflows in bulk / DBOS",
        at_least(3),
        "workflows.of_dbos.bulk_rate",
        (REQUIRES_LINKS, DEFAULT_RUNS),
        "DBOS",
    ),
    PerformanceTarget("agent loop, CPU of 1,000 steps / 100", at_most(15), "workflows.agent.growth", (DEFAULT_RUNS,)),
    PerformanceTarget(
        "agent loop, replay of 1,000 steps", at_most(0.5, SECONDS), "workflows.agent.replay", (DEFAULT_RUNS,)
    ),
    PerformanceTarget(
        "cancelling 10,000 children / 1,000, leader CPU", at_most(12), "workflows.cancel.growth", (DEFAULT_RUNS,)
    ),
    PerformanceTarget("sequential put, p50, TLS / plain", at_most(1.15), "tls.of_plain.p50", LATENCY_CONDITIONS),
    PerformanceTarget(
        "batched puts, TLS / plain",
        at_least(0.75),
        "tls.of_plain.rate",
        (*THROUGHPUT_CONDITIONS, REQUIRES_STANDARD_BATCHES, REQUIRES_MIN_RECORDS),
    ),
)


def targets_table(report: Report) -> Table:
    """Return a table of the targets and whether each is met, based on the median over the repeats."""
    etcd = f" (etcd {report.surroundings['etcd']})" if "etcd" in report.surroundings else ""
    output = make_table(f"Performance targets{etcd}", "", "target", "measured", "met")
    output.caption = "\n".join(
        (
            TARGETS_FOOTNOTE,
            baselines.RELAY_BASELINE_FOOTNOTE,
            baselines.CALL_BASELINE_FOOTNOTE,
            baselines.PIPE_BASELINE_FOOTNOTE,
        )
    )
    for target in TARGETS:
        what, measured = target.describe(report.settings), target.measured_value(report)
        if measured is not None:
            output.add_row(
                what, str(target.bound), target.bound.unit.display(measured), target.verdict(measured, report)
            )
        else:
            output.add_row(what, str(target.bound), "not measured", target.why_not_measured(report))
    return output
