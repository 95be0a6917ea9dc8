"""The aims: figures that rayraft shall reach, most of them ratios to a floor or to another system.

`rayraft bench quick` measures them and prints which are met. Each is judged only at the settings that it is made for: a
group of five, or one that does not sync, says nothing about it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final, TypeAlias

from rich.table import Table

from rayraft.console import table
from rayraft.lab.bench import floor
from rayraft.lab.bench.figures import Unit
from rayraft.lab.bench.report import Report
from rayraft.lab.bench.sections.plan import PUT_BYTES, Kept, Plan

# The sections that the aims need; together they take some five minutes on two cores. In this order as many as possible
# share a group.
QUICK_SECTIONS: Final = (
    "sequential", "single", "callers", "coroutines", "peers", "nodes", "reads", "sizes", "snapshots", "recovery",
    "memory", "coordination",
)  # fmt: skip
AIM: Final = "aim: what rayraft shall reach; a / b is the ratio of two figures of this run"  # printed below the table


def quick(plan: Plan) -> Plan:
    """Return ``plan`` without the measurements that no aim uses."""
    return replace(
        plan,
        value_sizes=(1 << 20,),
        group_sizes=(3, 5, 7),
        group_pipes=False,
        read_kinds=("linearizable", "lease"),
        recovery_parts=(0.02, 1.0),
        snapshots=1,
        turns=1,
        kept=Kept(),
    )


# --- the settings that aims are made for ------------------------------------------------------------------------------

Term: TypeAlias = tuple[str, Callable[[dict[str, Any]], bool]]  # in words, and whether a run's settings have it


def _exactly(name: str, setting: str, *values: Any) -> Term:
    return name, lambda settings: settings[setting] in values


def _at_least(least: int, what: str, setting: str) -> Term:
    return f"{least:,} {what} or more", lambda settings: settings[setting] >= least


LINKS: Final[Term] = "links", lambda settings: settings["settings"]["links"] and settings["settings"]["channels"]
SYNCED: Final[Term] = "synced writes", lambda settings: settings["settings"]["fsync"]
THREE_NODES: Final = _exactly("3 nodes", "nodes", 3)
PUTS: Final = _exactly(f"{PUT_BYTES}-byte values", "value_size", None, PUT_BYTES)
CALLERS: Final = _exactly("64 callers", "callers", 64)
OUTSTANDING: Final = _exactly("10,000 calls under way", "outstanding", 10_000)
BATCHES: Final[Term] = "8 batches of 2,000", lambda found: (found["in_flight"], found["batch"]) == (8, 2_000)
RECORDS: Final = _at_least(16_000, "records", "records")  # with fewer the batches are smaller
GROUP_SIZES: Final[Term] = "groups of 3, 5 and 7 nodes", lambda settings: {3, 5, 7} <= {*settings["group_sizes"]}
LONG: Final = _at_least(2, "seconds", "seconds")
GROUP: Final = (LINKS, THREE_NODES, SYNCED, PUTS)
LOADED: Final = (*GROUP, LONG)
PEERS: Final = (LINKS, PUTS, LONG, RECORDS)  # the section always has three nodes that sync


@dataclass(frozen=True, slots=True)
class Aim:
    what: str
    bound: float
    at_least: bool
    unit: Unit
    figure: str  # its name, "a / b" for a ratio of two, or "a, b" for the lower one
    made_for: Sequence[Term]
    peer: str = ""  # the system that rayraft is compared with

    def shown(self) -> str:
        return f"{'≥' if self.at_least else '≤'} {self.unit.show(self.bound)}"

    def met(self, measured: float) -> bool:
        return measured >= self.bound if self.at_least else measured <= self.bound

    def measure(self, report: Report) -> float | None:
        """Return the median of the repeats; None if its section did not run, or a peer is missing."""
        figures = report.figures()
        if " / " in self.figure:
            ours, theirs = (figures[name].values if name in figures else [] for name in self.figure.split(" / "))
            found = [mine / their for mine, their in zip(ours, theirs, strict=False) if mine and their]
            return median(found) if found else None
        return min((figures[name].median for name in self.figure.split(", ") if name in figures), default=None)

    def why_not_measured(self, report: Report) -> str:
        locks, peers = (report.sections.get(name) for name in ("coordination", "peers"))
        if locks is not None and self.peer == "ZooKeeper":
            return str(locks.details["peer"])
        return f"{self.peer} is not installed" if peers is not None and self.peer in peers.details["left_out"] else ""

    def judge(self, measured: float, report: Report) -> str:
        missing = [] if len(report.surroundings.get("machines", ())) <= 1 else ["one machine"]  # peers share its cores
        missing += [name for name, holds in self.made_for if not holds(report.settings)]
        if missing:
            return f"[yellow]not judged: defined for {', '.join(missing)}[/]"
        return "[green]yes[/]" if self.met(measured) else "[bold red]no[/]"


def aims(plan: Plan) -> list[Aim]:
    times, per_second, seconds = Unit.RATIO, Unit.PER_SECOND, Unit.SECONDS
    batches = f"batches of {plan.peer_batch}"
    single, callers = (*LOADED, OUTSTANDING), (*LOADED, CALLERS)
    one_by_one = (*GROUP, _at_least(600, "commands", "sequential"))
    best, etcds = (*PEERS, BATCHES), "peers.1000_singly.etcd.rate"
    return [
        Aim("sequential put, p50 / etcd's", 0.6, False, times, "peers.sequential.etcd.ours_p50", PEERS, "etcd"),
        Aim("sequential put, p99 / etcd's", 0.4, False, times, "peers.sequential.etcd.ours_p99", PEERS, "etcd"),
        Aim("single puts from one thread / etcd's 1000 clients", 12, True, times, "peers.best_singly.etcd.ours",
            (*PEERS, OUTSTANDING), "etcd"),
        Aim(f"{batches} puts / etcd's", 4.5, True, times, f"peers.{batches.replace(' ', '_')}.etcd.ours",
            (*PEERS, _exactly("batches of 120", "peer_batch", 120)), "etcd"),
        Aim("best batch / etcd's best", 6, True, times, "peers.best_of_etcd", best, "etcd"),
        Aim("best batch / etcd's 1000 single clients", 15, True, times, f"peers.best_batch.rayraft.rate / {etcds}",
            best, "etcd"),
        Aim("best batch / PySyncObj's best", 12, True, times, "peers.best_of_PySyncObj", best, "PySyncObj"),
        Aim("single puts from one thread", 50_000, True, per_second, "single.rate", single),
        Aim("single puts from one thread / pipe", 0.7, True, times, "single.of_pipe", single),
        Aim("sequential put, p50 / relay", 1.25, False, times, "sequential.of_relay.p50", one_by_one),
        Aim("sequential put, p99 / relay", 2, False, times, "sequential.of_relay.p99", one_by_one),
        Aim(f"{plan.callers} threads, each with one put at a time", 10_000, True, per_second, "callers.rate",
            callers),
        Aim(f"{plan.callers} coroutines, each with one put at a time", 10_000, True, per_second, "coroutines.rate",
            callers),
        Aim(f"{plan.callers} coroutines / etcd's 1000", 1, True, times, f"peers.callers.rayraft.rate / {etcds}",
            (*PEERS, CALLERS), "etcd"),
        Aim("linearizable reads in batches / puts in batches", 5, True, times, "reads.linearizable.of_puts",
            (*LOADED, BATCHES, RECORDS)),
        Aim("lease read, p50 / call", 1.15, False, times, "reads.lease.of_call.p50", one_by_one),
        Aim("1-MiB values / pipe", 0.5, True, times, "sizes.1048576.of_pipe", (LINKS, THREE_NODES, SYNCED, LONG)),
        Aim("5 and 7 nodes, bytes written / 3 nodes'", 1, True, times, "nodes.5.per_byte, nodes.7.per_byte",
            (LINKS, SYNCED, PUTS, LONG, BATCHES, GROUP_SIZES)),
        Aim(f"pause of commits at a snapshot of {plan.snapshot_keys:,} keys", 0.05, False, seconds, "snapshots.pause",
            (*GROUP, _at_least(50_000, "keys", "snapshot_keys"))),
        Aim(f"replay after a restart, {plan.recovery_commands:,} commands", 200_000, True, per_second,
            "recovery.replay", (*GROUP, _at_least(200_000, "commands", "recovery_commands"))),
        Aim(f"growth of a node in the second half of {plan.memory_commands:,} commands", 64 << 20, False, Unit.BYTES,
            "memory.growth", (*GROUP, _at_least(100_000, "commands", "memory_commands"))),
        Aim("lock and unlock / put", 2, False, times, "coordination.lock_of_put.p50", one_by_one),
        Aim("lock and unlock / kazoo's on ZooKeeper", 0.5, False, times, "coordination.lock_of_kazoo.p50", one_by_one,
            "ZooKeeper"),
        Aim("a lock's holder is killed, until the next has it", 0.05, False, seconds, "coordination.kill.p50", GROUP),
        Aim("jobs by 16 workers", 5_000, True, per_second, "coordination.jobs", GROUP),
        Aim("a change until its watcher has it / put", 1.5, False, times, "coordination.change_of_put.p50", one_by_one),
        Aim("a step of a run / put", 1.5, False, times, "coordination.step_of_put.p50", one_by_one),
        Aim("a run's worker is killed, until the next one has done a step", 0.1, False, seconds,
            "coordination.step_after_kill.p50", GROUP),
        Aim("the same where Ray has to start a worker", 2, False, seconds, "coordination.step_after_restart", GROUP),
        Aim("a run of 10,000 steps is started again, until the next step", 1, False, seconds, "coordination.again",
            GROUP),
    ]  # fmt: skip


def summary(report: Report, wanted: Iterable[Aim], *, only_measured: bool = False) -> Table:
    """Return a table that says which aims are met, by the medians of the repeats."""
    found = table("Aims", "", "aim", "measured", "met")
    found.caption = f"{AIM}\n{floor.RELAY}\n{floor.CALL}\n{floor.PIPE}"
    for aim in wanted:
        measured = aim.measure(report)
        if measured is not None:
            found.add_row(aim.what, aim.shown(), aim.unit.show(measured), aim.judge(measured, report))
        elif not only_measured:
            found.add_row(aim.what, aim.shown(), "not measured", aim.why_not_measured(report))
    return found
