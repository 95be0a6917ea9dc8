"""`rayraft demo`: run a load, kill the leader halfway through, and verify that nothing is lost."""

import contextlib
import json
import math
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.bench.faults import LeaderKill, kill_leader, wait_until_caught_up
from rayraft.bench.load.definition import WRITE_OPERATIONS, ClientStyle, Load, LoadResult
from rayraft.bench.load.run import PROGRESS_INTERVAL_SECONDS, run_with_action
from rayraft.bench.load.verifier import Verification, WriteVerifier
from rayraft.bench.load.ycsb import WORKLOADS, Operation, Workload
from rayraft.bench.plan import GroupUnderTest, Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.metrics import Latency
from rayraft.bench.report.plots import draw_timeline
from rayraft.errors import CommandTimeout, StateDiverged
from rayraft.lab.environment import describe_environment
from rayraft.lab.history import Report, Verdict
from rayraft.lab.stats import longest_gap
from rayraft.util.console import format_duration, format_rate, make_table

SUMMARY_CAPTION: Final = (
    "stale read: a read that returned a value older than an acknowledged write\n"
    "linearizable: all results match one real-time order of the operations"
)
DOWNTIME_WINDOW_SECONDS: Final = 10.0  # downtime is measured within this window after the kill
CALLS_IN_FLIGHT: Final = 256


@dataclass(frozen=True, slots=True)
class WorkloadOutcome:
    """The results of one demo workload, during which the leader was killed. Times are in seconds."""

    workload: str
    operations: int
    commands: int
    seconds: float
    rate: float
    latency: dict[str, Latency]  # "read", "write"
    downtime: float
    killed_node: int
    new_leader: int | None
    led_after: float | None
    back_after: float | None
    errors: dict[str, int]
    stale_reads: int
    verification: Verification
    digests: dict[int, tuple[int, str]]  # (applied index, state digest) by node
    hashes_agree: bool
    picture: str | None

    @property
    def passed(self) -> bool:
        return self.verification.intact and not self.stale_reads and self.hashes_agree


def run_demo(plan: Plan, out: Path, console: Console) -> list[WorkloadOutcome]:
    """Run the plan's workload, then the write-only workload for half as long, and print the progress.

    Also write plots and ``demo.json`` to the directory ``out``.
    """
    stage = ProgressDisplay(console)
    out.mkdir(parents=True, exist_ok=True)
    stage.print_line(
        f"[bold]rayraft demo[/]: a key-value store on {plan.nodes} nodes, each a Ray actor with its own storage. A "
        "write is acknowledged once a majority of the nodes has it on disk. Clients send requests to the leader, "
        "whose process is killed halfway through the load.\n"
    )
    with plan.preloaded_group(stage, plan.records, WriteVerifier(plan.put_value_bytes, plan.seed, every=1)) as target:
        reports, leader = target.handle.cluster.status(), target.handle.cluster.leader()
        pids = {node: report.pid for node, report in reports.items() if not isinstance(report, Exception)}
        processes = ", ".join(f"node {node} is process {pid}" for node, pid in sorted(pids.items()))
        stage.print_line(f"[green]✓[/] {processes}; node {leader} is the leader")
        stage.print_line(f"[green]✓[/] {plan.records:,} records of {plan.put_value_bytes:,} bytes loaded")
        durations = {one: plan.seconds for one in plan.workloads if isinstance(one, Workload)}
        durations.setdefault(WORKLOADS["W"], plan.seconds / 2)
        outcomes = [_run_workload(target, workload, seconds, out) for workload, seconds in durations.items()]
    saved = {"surroundings": describe_environment(), "outcomes": [asdict(one) for one in outcomes]}
    (out / "demo.json").write_text(json.dumps(saved, indent=2, default=str) + "\n")
    _print_summary(stage, outcomes)
    return outcomes


def _run_workload(target: GroupUnderTest, workload: Workload, seconds: float, out: Path) -> WorkloadOutcome:
    load = Load(workload, target.records, ClientStyle.PIPELINED, CALLS_IN_FLIGHT, seconds=seconds, seed=target.seed)
    cluster, stage = target.handle.cluster, target.progress_display
    wait_until_caught_up(cluster)
    stage.print_line(f"\n[bold]{_workload_title(workload)}[/] for {seconds:g} s")

    def announce(after: float, event: str) -> None:
        stage.print_line(f"  [green]✓[/] {format_duration(after)} later: {event}" if after else f"  [red]✗[/] {event}")

    with stage.phase(f"Workload {workload.name}", seconds) as phase:
        result, kill = run_with_action(
            target.handle, load, target.verifier, lambda: kill_leader(cluster, announce), after=seconds / 2,
            on_tick=phase.advance, to_the_end=True,
        )  # fmt: skip
    verification = target.verify()
    stage.print_line(f"  history linearizable: {_format_linearizability_verdict(verification.history)}")
    with stage.phase("Comparing replica states"):
        wait_until_caught_up(cluster)
        with contextlib.suppress(StateDiverged, CommandTimeout):  # the digests below reveal any mismatch
            cluster.wait_until_equal()
        digests = cluster.digests()
    end = min(kill.killed_at + DOWNTIME_WINDOW_SECONDS, result.started_at + result.seconds)
    times = result.recorder.completion_times.edges()
    reads = result.latencies([Operation.READ, Operation.SCAN])
    latencies = {"read": reads, "write": result.latencies(WRITE_OPERATIONS)}
    return WorkloadOutcome(
        workload=workload.name,
        operations=result.operations,
        commands=result.command_count,
        seconds=result.seconds,
        rate=result.rate,
        latency={name: Latency.of(samples) for name, samples in latencies.items() if samples},
        downtime=longest_gap(times, kill.killed_at, max(kill.killed_at, end))[0],
        killed_node=kill.killed_node,
        new_leader=kill.new_leader,
        led_after=kill.elected_after,
        back_after=kill.recovered_after,
        errors=dict(result.recorder.errors),
        stale_reads=result.recorder.stale_reads,
        verification=verification,
        digests=digests,
        hashes_agree=len(digests) == len(cluster.nodes) and len(set(digests.values())) == 1,
        picture=_save_timeline_plot(
            stage, result, kill, f"{_workload_title(workload)}, on {len(cluster.nodes)} nodes", out
        ),
    )


def _save_timeline_plot(
    stage: ProgressDisplay, result: LoadResult, kill: LeaderKill, title: str, out: Path
) -> str | None:
    path = out / f"throughput-{result.load.workload.name}.png"
    # The last interval is incomplete.
    points = result.recorder.completion_times.rates(result.started_at, PROGRESS_INTERVAL_SECONDS)[:-1]
    events = [(kill.killed_at + after - result.started_at, event) for after, event in kill.events]
    try:
        path.write_bytes(draw_timeline(points, events, title, "Time since start (s)"))
    except ImportError as error:
        stage.print_line(f"[yellow]Skipping the plot: {escape(str(error))}[/]")
        return None
    return str(path)


def _workload_title(workload: Workload) -> str:
    shares = ", ".join(f"{share:.0%} {kind.value}" for kind, share in workload.proportions.items() if share)
    name = "Write-only workload W" if workload.name == "W" else f"YCSB {workload.name}"
    return f"{name}: {shares}"


# --- summary ----------------------------------------------------------------------------------------------------------


def _print_summary(stage: ProgressDisplay, outcomes: list[WorkloadOutcome]) -> None:
    stage.console.print()
    stage.console.print(_summary_table(outcomes))
    for outcome in outcomes:
        for example in outcome.verification.examples:
            stage.print_line(f"[red]{outcome.workload}: {example}[/]")
        if explanation := outcome.verification.history.explain():
            stage.print_line(escape(explanation))
    if pictures := [outcome.picture for outcome in outcomes if outcome.picture is not None]:
        stage.print_line(f"Throughput over time: {', '.join(pictures)}")
    if all(outcome.passed for outcome in outcomes):
        stage.print_line("[bold green]The leader was killed under load, and no acknowledged write was lost.")
    else:
        stage.print_line(
            "[bold red]An acknowledged write was lost, or the replicas diverged. This is a bug in rayraft."
        )


def _summary_table(outcomes: list[WorkloadOutcome]) -> Table:
    output = make_table("", "", *(f"YCSB {one.workload}" if one.workload != "W" else "writes only" for one in outcomes))
    for name, cell in _SUMMARY_ROW_FORMATTERS.items():
        cells = [cell(outcome) for outcome in outcomes]
        if any(cells):
            output.add_row(name, *cells)
    output.caption = SUMMARY_CAPTION
    return output


def _format_percentiles(latency: Latency | None) -> str:
    if latency is None:
        return "-"
    percentiles = latency.p50, latency.p95, latency.p99
    shown = ("-" if math.isnan(each) else f"{each * 1e3:,.{int(each < 0.1)}f}" for each in percentiles)
    return f"{' / '.join(shown)} (n={latency.count:,})"


def _error_count(wrong: int) -> str:
    return f"[bold red]{wrong:,}[/]" if wrong else "[green]0[/]"


def _format_linearizability_verdict(history: Report) -> str:
    style = {Verdict.LINEARIZABLE: "green", Verdict.VIOLATED: "bold red"}.get(history.verdict, "yellow")
    return f"[{style}]{history}[/]"


def _format_node_and_delay(node: int | None, seconds: float | None) -> str:
    return "-" if node is None or seconds is None else f"node {node}, after {format_duration(seconds)}"


_SUMMARY_ROW_FORMATTERS: Final[dict[str, Callable[[WorkloadOutcome], str]]] = {
    "operations": lambda one: f"{one.operations:,} in {format_duration(one.seconds)}",
    "throughput": lambda one: format_rate(one.rate),
    "commands committed": lambda one: f"{one.commands:,}",
    "read p50 / p95 / p99 (ms)": lambda one: _format_percentiles(one.latency.get("read")),
    "write p50 / p95 / p99 (ms)": lambda one: _format_percentiles(one.latency.get("write")),
    "failover downtime": lambda one: format_duration(one.downtime),
    "new leader": lambda one: _format_node_and_delay(one.new_leader, one.led_after),
    "killed node recovered": lambda one: _format_node_and_delay(one.killed_node, one.back_after),
    "failed operations": lambda one: ", ".join(f"{count:,} {error}" for error, count in one.errors.items()),
    "keys verified": lambda one: f"{one.verification.keys:,}",
    "acknowledged commands lost": lambda one: _error_count(one.verification.lost + one.verification.damaged),
    "stale reads": lambda one: _error_count(one.stale_reads),
    "history linearizable": lambda one: _format_linearizability_verdict(one.verification.history),
    "replica state digests": lambda one: "[green]all equal[/]" if one.hashes_agree else "[bold red]DIFFERENT[/]",
}
