"""Performance targets, most of them ratios to a baseline or to another system.

`rayraft bench quick` measures the targets and prints which are met. A target is evaluated only at the settings it is
defined for: a result from a five-node group, or with fsync off, does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from operator import ge, le
from statistics import median
from typing import Any, Final, TypeAlias

from rich.table import Table

from rayraft.console import table
from rayraft.lab.bench import floor
from rayraft.lab.bench.figures import Unit
from rayraft.lab.bench.plan import PUT_BYTES, Plan, SharedGroup
from rayraft.lab.bench.report import Report

# The sections that the targets need, ordered so that as many as possible share a group. Together they take about five
# minutes on two cores.
QUICK_SECTIONS: Final = (
    "sequential", "single", "callers", "coroutines", "peers", "nodes", "reads", "sizes", "snapshots", "recovery",
    "memory", "coordination", "workflows",
)  # fmt: skip
AIM: Final = (
    "target: the value rayraft should reach; a / b is the ratio of two results from this run"  # printed below the table
)


def quick(plan: Plan) -> Plan:
    """Return ``plan`` without the measurements that no target uses."""
    return replace(
        plan,
        value_sizes=(1 << 20,),
        group_sizes=(3, 5, 7),
        group_pipes=False,
        read_kinds=("linearizable", "lease"),
        recovery_parts=(0.02, 1.0),
        snapshots=1,
        turns=1,
        shared=SharedGroup(),
    )


# --- preconditions of the targets -------------------------------------------------------------------------------------

Condition: TypeAlias = tuple[str, Callable[[dict[str, Any]], bool]]  # description, and a predicate on a run's settings


def _exactly(name: str, setting: str, *values: Any) -> Condition:
    return name, lambda settings: settings[setting] in values


def _at_least(least: int, what: str, setting: str) -> Condition:
    return f"{least:,} {what} or more", lambda settings: settings[setting] >= least


LINKS: Final[Condition] = "links", lambda settings: settings["settings"]["links"] and settings["settings"]["channels"]
SYNCED: Final[Condition] = "synced writes", lambda settings: settings["settings"]["fsync"]
THREE_NODES: Final = _exactly("3 nodes", "nodes", 3)
PUTS: Final = _exactly(f"{PUT_BYTES}-byte values", "value_size", None, PUT_BYTES)
CALLERS: Final = _exactly("64 callers", "callers", 64)
OUTSTANDING: Final = _exactly("10,000 calls in flight", "outstanding", 10_000)
BATCHES: Final[Condition] = "8 batches of 2,000", lambda found: (found["in_flight"], found["batch"]) == (8, 2_000)
RECORDS: Final = _at_least(16_000, "records", "records")  # fewer records make the batches smaller
GROUP_SIZES: Final[Condition] = "groups of 3, 5 and 7 nodes", lambda settings: {3, 5, 7} <= {*settings["group_sizes"]}
LONG: Final = _at_least(2, "seconds", "seconds")
GROUP: Final = (LINKS, THREE_NODES, SYNCED, PUTS)
LOADED: Final = (*GROUP, LONG)
PEERS: Final = (LINKS, PUTS, LONG, RECORDS)  # this section always uses three nodes with fsync
BEST: Final = (*PEERS, BATCHES)
ONE_BY_ONE: Final = (*GROUP, _at_least(600, "commands", "sequential"))


@dataclass(frozen=True, slots=True)
class Aim:
    what: str  # label; names in braces are filled in from the run's settings
    holds: Callable[[float, float], bool]  # `le` or `ge`, applied to the result and the bound
    bound: float
    unit: Unit
    figure: str  # a metric name, "a / b" for a ratio, or "a, b" for the lower of two
    made_for: Sequence[Condition] = GROUP
    peer: str = ""  # the system that rayraft is compared with

    def measure(self, report: Report) -> float | None:
        """Return the median over the repeats, or None if the section did not run or its peer is missing."""
        figures = report.figures()
        if " / " in self.figure:
            ours, theirs = (figures[name].values if name in figures else [] for name in self.figure.split(" / "))
            found = [mine / their for mine, their in zip(ours, theirs, strict=False) if mine and their]
            return median(found) if found else None
        return min((figures[name].median for name in self.figure.split(", ") if name in figures), default=None)

    def why_not_measured(self, report: Report) -> str:
        section, peers = (report.sections.get(name) for name in (self.figure.partition(".")[0], "peers"))
        if section is not None and self.peer in ("ZooKeeper", "DBOS"):
            return str(section.details["peer"])
        return f"{self.peer} is not installed" if peers is not None and self.peer in peers.details["left_out"] else ""

    def judge(self, measured: float, report: Report) -> str:
        # Peers must share the same cores.
        missing = [] if len(report.surroundings.get("machines", ())) <= 1 else ["one machine"]
        missing += [name for name, holds in self.made_for if not holds(report.settings)]
        if missing:
            return f"[yellow]not evaluated: requires {', '.join(missing)}[/]"
        return "[green]yes[/]" if self.holds(measured, self.bound) else "[bold red]no[/]"


TIMES, PER_SECOND, SECONDS = Unit.RATIO, Unit.PER_SECOND, Unit.SECONDS
ETCDS: Final = "peers.1000_singly.etcd.rate"
AIMS: Final = (
    Aim("sequential put, p50 / etcd", le, 0.6, TIMES, "peers.sequential.etcd.ours_p50", PEERS, "etcd"),
    Aim("sequential put, p99 / etcd", le, 0.4, TIMES, "peers.sequential.etcd.ours_p99", PEERS, "etcd"),
    Aim("pipelined puts / etcd with 1,000 clients", ge, 12, TIMES, "peers.best_singly.etcd.ours",
        (*PEERS, OUTSTANDING), "etcd"),
    Aim("batches of 120 puts / etcd", ge, 4.5, TIMES, "peers.batches_of_120.etcd.ours", PEERS, "etcd"),
    Aim("peak batched puts / etcd peak", ge, 6, TIMES, "peers.best_of_etcd", BEST, "etcd"),
    Aim("peak batched puts / etcd with 1,000 clients", ge, 15, TIMES, f"peers.best_batch.rayraft.rate / {ETCDS}", BEST,
        "etcd"),
    Aim("peak batched puts / PySyncObj peak", ge, 12, TIMES, "peers.best_of_PySyncObj", BEST, "PySyncObj"),
    Aim("pipelined puts from one thread", ge, 50_000, PER_SECOND, "single.rate", (*LOADED, OUTSTANDING)),
    Aim("pipelined puts from one thread / pipe", ge, 0.7, TIMES, "single.of_pipe", (*LOADED, OUTSTANDING)),
    Aim("sequential put, p50 / relay", le, 1.25, TIMES, "sequential.of_relay.p50", ONE_BY_ONE),
    Aim("sequential put, p99 / relay", le, 2, TIMES, "sequential.of_relay.p99", ONE_BY_ONE),
    Aim("puts from {callers} threads, closed loop", ge, 10_000, PER_SECOND, "callers.rate", (*LOADED, CALLERS)),
    Aim("puts from {callers} coroutines, closed loop", ge, 10_000, PER_SECOND, "coroutines.rate",
        (*LOADED, CALLERS)),
    Aim("{callers} coroutines / etcd with 1,000 clients", ge, 1, TIMES, f"peers.callers.rayraft.rate / {ETCDS}",
        (*PEERS, CALLERS), "etcd"),
    Aim("batched linearizable reads / batched puts", ge, 5, TIMES, "reads.linearizable.of_puts",
        (*LOADED, BATCHES, RECORDS)),
    Aim("lease read, p50 / call", le, 1.15, TIMES, "reads.lease.of_call.p50", ONE_BY_ONE),
    Aim("1 MiB values / pipe", ge, 0.5, TIMES, "sizes.1048576.of_pipe", (LINKS, THREE_NODES, SYNCED, LONG)),
    Aim("write bandwidth, 5 and 7 nodes / 3 nodes", ge, 1, TIMES, "nodes.5.per_byte, nodes.7.per_byte",
        (LINKS, SYNCED, PUTS, LONG, BATCHES, GROUP_SIZES)),
    Aim("commit pause during a snapshot of {snapshot_keys:,} keys", le, 0.05, SECONDS, "snapshots.pause",
        (*GROUP, _at_least(50_000, "keys", "snapshot_keys"))),
    Aim("log replay after a restart, {recovery_commands:,} commands", ge, 200_000, PER_SECOND, "recovery.replay",
        (*GROUP, _at_least(200_000, "commands", "recovery_commands"))),
    Aim("node memory growth over the second half of {memory_commands:,} commands", le, 64 << 20,
        Unit.BYTES, "memory.growth", (*GROUP, _at_least(100_000, "commands", "memory_commands"))),
    Aim("lock and unlock / put", le, 2, TIMES, "coordination.lock_of_put.p50", ONE_BY_ONE),
    Aim("lock and unlock / kazoo on ZooKeeper", le, 0.5, TIMES, "coordination.lock_of_kazoo.p50", ONE_BY_ONE,
        "ZooKeeper"),
    Aim("lock handoff after the holder is killed", le, 0.05, SECONDS, "coordination.kill.p50"),
    Aim("queue throughput with 16 workers", ge, 5_000, PER_SECOND, "coordination.jobs"),
    Aim("watch latency / put", le, 1.5, TIMES, "coordination.change_of_put.p50", ONE_BY_ONE),
    Aim("workflow step / put", le, 1.5, TIMES, "coordination.step_of_put.p50", ONE_BY_ONE),
    Aim("workflow failover to a running worker", le, 0.1, SECONDS,
        "coordination.step_after_kill.p50"),
    Aim("workflow failover to a newly started worker", le, 2, SECONDS, "coordination.step_after_restart"),
    Aim("resuming a 10,000-step run", le, 1, SECONDS, "coordination.again"),
    Aim("no-op workflow step, p50 / DBOS", le, 0.6, TIMES, "workflows.of_dbos.step_p50",
        (LINKS, _at_least(600, "commands", "sequential")), "DBOS"),
    Aim("3-step workflows, runs/s / DBOS", ge, 3, TIMES, "workflows.of_dbos.rate",
        (LINKS, _exactly("500 runs", "runs", 500)), "DBOS"),
)  # fmt: skip


def summary(report: Report, *, only_measured: bool = False) -> Table:
    """Return a table of the targets and whether each is met, based on the median over the repeats."""
    shown = table("Performance targets", "", "target", "measured", "met")
    shown.caption = f"{AIM}\n{floor.RELAY}\n{floor.CALL}\n{floor.PIPE}"
    for aim in AIMS:
        what, measured = aim.what.format_map(report.settings), aim.measure(report)
        bound = f"{'≥' if aim.holds is ge else '≤'} {aim.unit.show(aim.bound)}"
        if measured is not None:
            shown.add_row(what, bound, aim.unit.show(measured), aim.judge(measured, report))
        elif not only_measured:
            shown.add_row(what, bound, "not measured", aim.why_not_measured(report))
    return shown
