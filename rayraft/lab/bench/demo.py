"""`rayraft demo`: put load on a group, kill the leader's process in the middle, and check that nothing is lost."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.client.handle import Handle
from rayraft.console import format_duration, format_rate, table
from rayraft.errors import CommandTimeout, StateDiverged
from rayraft.lab.bench.faults import Kill, strike, wait_until_whole
from rayraft.lab.bench.figures import Latency, surroundings
from rayraft.lab.bench.load import WRITES, Load, LoadResult, Style
from rayraft.lab.bench.pictures import draw_timeline
from rayraft.lab.bench.progress import Stage
from rayraft.lab.bench.run import TICK_SECONDS, run_beside
from rayraft.lab.bench.session import Disks, store
from rayraft.lab.bench.stats import longest_gap, rates
from rayraft.lab.bench.witness import Verification, Witness
from rayraft.lab.bench.ycsb import VALUE_SIZE, WORKLOADS, Operation, Workload
from rayraft.lab.history import Report, Verdict

CAPTION: Final = (
    "p50 / p95 / p99: 50, 95 and 99 of 100 operations took no longer\n"
    "stale read: an answer that is older than an acknowledged write\n"
    "linearizable: one order of all operations explains every answer"
)
GAP_SECONDS: Final = 10.0  # the time without service counts until so long after the kill


@dataclass(frozen=True, slots=True)
class DemoPlan:
    workload: Workload = WORKLOADS["A"]
    seconds: float = 20.0
    records: int = 10_000
    nodes: int = 3
    value_size: int = VALUE_SIZE
    outstanding: int = 256
    out: Path = Path("demo-out")
    seed: int = 0
    disks: Disks = field(default_factory=Disks)

    def loads(self) -> list[Load]:
        """Return the chosen workload, then the write-only one for half the time."""
        chosen = {self.workload: self.seconds} | (
            {} if self.workload.name == "W" else {WORKLOADS["W"]: self.seconds / 2}
        )
        return [
            Load(workload, self.records, Style.PIPELINED, self.outstanding, seconds=seconds, seed=self.seed)
            for workload, seconds in chosen.items()
        ]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of one workload with a kill. Times in seconds."""

    workload: str
    operations: int
    commands: int
    seconds: float
    rate: float
    latency: dict[str, Latency]  # "read", "write"
    without_service: float
    killed_node: int
    new_leader: int | None
    led_after: float | None
    back_after: float | None
    errors: dict[str, int]
    stale_reads: int
    verification: Verification
    digests: dict[int, tuple[int, str]]  # (applied index, hash of the state) by node
    hashes_agree: bool
    picture: str | None

    @property
    def good(self) -> bool:
        return self.verification.intact and not self.stale_reads and self.hashes_agree


def run_demo(plan: DemoPlan, console: Console) -> list[Outcome]:
    """Run the demo and print what happens. Also write the outcomes to ``plan.out/demo.json``."""
    stage = Stage(console)
    plan.out.mkdir(parents=True, exist_ok=True)
    stage.say(
        f"[bold]rayraft demo[/]: a key-value store on {plan.nodes} nodes, each an actor in Ray with a disk of its own. "
        "A write is answered when a majority of the nodes has it on disk. The leader is the node that clients talk to; "
        "its process is killed in the middle of the load.\n"
    )
    with contextlib.ExitStack() as stack:
        with stage.phase("Starting the nodes"):
            handle = stack.enter_context(store(plan.disks, nodes=plan.nodes))
        reports, leader = handle.cluster.status(), handle.cluster.leader()
        processes = ", ".join(f"node {node} is process {report.pid}" for node, report in sorted(reports.items()))
        stage.say(f"[green]✓[/] {processes}; node {leader} leads")
        witness = Witness(plan.value_size, plan.seed)
        with stage.phase(f"Loading {plan.records:,} records", plan.records) as phase:
            witness.load(handle, plan.records, phase.advance)
        stage.say(f"[green]✓[/] {plan.records:,} records of {plan.value_size:,} bytes loaded")
        outcomes = [_run_one(plan, stage, handle, witness, load) for load in plan.loads()]
    found = {"surroundings": surroundings(), "outcomes": [asdict(one) for one in outcomes]}
    (plan.out / "demo.json").write_text(json.dumps(found, indent=2, default=str) + "\n")
    _conclude(stage, outcomes)
    return outcomes


def _run_one(plan: DemoPlan, stage: Stage, handle: Handle, witness: Witness, load: Load) -> Outcome:
    assert load.seconds is not None
    cluster, told = handle.cluster, set[str]()
    wait_until_whole(cluster)
    stage.say(f"\n[bold]{_title(load)}[/] for {load.seconds:g} s")
    with stage.phase(f"workload {load.workload.name}", load.seconds) as phase:

        def tell(kill: Kill) -> None:
            """Print each event of the kill once."""
            for at, event in kill.events():
                if event not in told:
                    told.add(event)
                    after = f"[green]✓[/] {format_duration(at - kill.at)} later: "
                    phase.say(f"  {after if at > kill.at else '[red]✗[/] '}{event}")

        result, kill = run_beside(
            handle, load, witness, lambda: strike(cluster, tell), after=load.seconds / 2, on_tick=phase.advance,
            to_the_end=True,
        )  # fmt: skip
    with stage.phase("reading every key back", plan.records) as phase:
        verification = witness.verify(handle, phase.advance)
    stage.say(f"  history linearizable: {_verdict(verification.history)}")
    with stage.phase("comparing the replicas' states"):
        wait_until_whole(cluster)
        with contextlib.suppress(StateDiverged, CommandTimeout):  # the states say it themselves
            cluster.wait_until_equal()
        digests = cluster.digests()
    end, times = min(kill.at + GAP_SECONDS, result.origin + result.seconds), result.recorder.times
    latencies = {"read": result.latencies([Operation.READ]), "write": result.latencies(WRITES)}
    return Outcome(
        workload=load.workload.name,
        operations=result.operations,
        commands=result.commands,
        seconds=result.seconds,
        rate=result.rate,
        latency={name: Latency.of(found) for name, found in latencies.items() if found},
        without_service=longest_gap(times, kill.at, max(kill.at, end))[0],
        killed_node=kill.node,
        new_leader=kill.new_leader,
        led_after=None if kill.led_at is None else kill.led_at - kill.at,
        back_after=None if kill.back_at is None else kill.back_at - kill.at,
        errors=dict(result.recorder.errors),
        stale_reads=result.recorder.stale_reads,
        verification=verification,
        digests=digests,
        hashes_agree=len(digests) == plan.nodes and len(set(digests.values())) == 1,
        picture=_draw(plan, stage, result, kill),
    )


def _draw(plan: DemoPlan, stage: Stage, result: LoadResult, kill: Kill) -> str | None:
    path = plan.out / f"throughput-{result.load.workload.name}.png"
    points = rates(result.recorder.times, result.origin, TICK_SECONDS)[:-1]  # the last interval is incomplete
    events = [(at - result.origin, event) for at, event in kill.events()]
    try:
        title = f"{_title(result.load)}, on {plan.nodes} nodes"
        path.write_bytes(draw_timeline(points, events, title, "Time since start (s)"))
    except ImportError as error:
        stage.say(f"[yellow]No picture is drawn: {escape(str(error))}[/]")
        return None
    return str(path)


def _title(load: Load) -> str:
    shares = ", ".join(f"{share:.0%} {kind.value}" for kind, share in load.workload.proportions.items() if share)
    name = "Write-only load W" if load.workload.name == "W" else f"YCSB {load.workload.name}"
    return f"{name}: {shares}"


# --- the end ----------------------------------------------------------------------------------------------------------


def _conclude(stage: Stage, outcomes: list[Outcome]) -> None:
    stage.console.print()
    stage.console.print(_table(outcomes))
    for outcome in outcomes:
        for example in outcome.verification.examples:
            stage.say(f"[red]{outcome.workload}: {example}[/]")
        if story := outcome.verification.history.explain():
            stage.say(escape(story))
    if pictures := [outcome.picture for outcome in outcomes if outcome.picture is not None]:
        stage.say(f"Throughput over time: {', '.join(pictures)}")
    if all(outcome.good for outcome in outcomes):
        end = "[bold green]The leader died in the middle of the load, and nothing that was acknowledged was lost.[/]"
    else:
        end = (
            "[bold red]An acknowledged write was lost, or the states of the nodes differ: this is a bug in rayraft.[/]"
        )
    stage.say(end)


def _table(outcomes: list[Outcome]) -> Table:
    found = table("", "", *(f"YCSB {one.workload}" if one.workload != "W" else "writes" for one in outcomes))
    for name, cell in _ROWS.items():
        cells = [cell(outcome) for outcome in outcomes]
        if any(cells):
            found.add_row(name, *cells)
    found.caption = CAPTION
    return found


def _percentiles(latency: Latency | None) -> str:
    if latency is None:
        return "-"
    return " / ".join(f"{each * 1e3:,.{int(each < 0.1)}f}" for each in (latency.p50, latency.p95, latency.p99))


def _none(wrong: int) -> str:
    return f"[bold red]{wrong:,}[/]" if wrong else "[green]0[/]"


def _verdict(history: Report) -> str:
    style = {Verdict.LINEARIZABLE: "green", Verdict.VIOLATED: "bold red"}.get(history.verdict, "yellow")
    return f"[{style}]{history}[/]"


def _after(node: int | None, seconds: float | None) -> str:
    return "-" if node is None or seconds is None else f"node {node}, after {format_duration(seconds)}"


_ROWS: Final[dict[str, Callable[[Outcome], str]]] = {
    "operations": lambda one: f"{one.operations:,} in {format_duration(one.seconds)}",
    "rate": lambda one: format_rate(one.rate),
    "commands committed": lambda one: f"{one.commands:,}",
    "read, ms: p50 / p95 / p99": lambda one: _percentiles(one.latency.get("read")),
    "write, ms: p50 / p95 / p99": lambda one: _percentiles(one.latency.get("write")),
    "time without service at the kill": lambda one: format_duration(one.without_service),
    "new leader": lambda one: _after(one.new_leader, one.led_after),
    "killed node back": lambda one: _after(one.killed_node, one.back_after),
    "operations failed": lambda one: ", ".join(f"{count:,} {error}" for error, count in one.errors.items()),
    "keys read back and compared": lambda one: f"{one.verification.keys:,}",
    "acknowledged commands lost": lambda one: _none(one.verification.lost + one.verification.damaged),
    "stale reads": lambda one: _none(one.stale_reads),
    "history linearizable": lambda one: _verdict(one.verification.history),
    "state hashes of the replicas": lambda one: "[green]all equal[/]" if one.hashes_agree else "[bold red]DIFFERENT[/]",
}
