"""The report of a chaos run: summary tables, a JSON file and a timeline plot."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.lab.chaos.final_check import ARCHIVE, BLOCKS, FINAL_STATE, HISTORY, REPLICAS, WORK
from rayraft.lab.chaos.run import Outcome, describe_round_trips
from rayraft.lab.chaos.schedule import FaultKind
from rayraft.lab.environment import describe_environment
from rayraft.lab.plot_style import (
    EVENT_COLORS,
    GRID_COLOR,
    LATENCY_COLOR,
    TEXT_COLOR,
    draw_throughput,
    figure_to_png,
    new_figure,
    style_axes,
)
from rayraft.lab.stats import percentile
from rayraft.util.console import format_duration, make_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

RECORD_FILE: Final = "chaos.json"
PLOT_FILE: Final = "timeline.png"
_PLOT_WIDTH_INCHES: Final = 13.0
_PLOT_ROW_HEIGHT_INCHES: Final = 0.24  # inches per machine and per fault kind
_UNFINISHED: Final = "[yellow]unfinished[/]"
_MAX_TERM_LABELS: Final = 60  # with more terms than this, the labels are omitted


def report(outcome: Outcome, console: Console) -> None:
    """Print the summary and any violations, and write the JSON file and the timeline plot."""
    record, plot = outcome.plan.out / RECORD_FILE, outcome.plan.out / PLOT_FILE
    console.print(summary_table(outcome))
    console.print(outage_table(outcome))
    for line in (*(line for lines in outcome.problems for line in lines[:5]), outcome.violation):
        if line:
            console.print(f"[red]{escape(line)}[/]", highlight=False)
    for name, reason in outcome.unfinished.items():
        console.print(f"[yellow]The check of the {name} is unfinished: {escape(reason)}[/]", highlight=False)
    outcome.plan.out.mkdir(parents=True, exist_ok=True)
    write_json(outcome, record)
    try:
        draw_timeline(outcome, plot)
        console.print(f"Timeline: {plot}; results: {record}")
    except ImportError as error:
        console.print(f"[yellow]Skipped the timeline plot: {escape(str(error))}[/]")


def write_json(outcome: Outcome, path: Path) -> None:
    record = {"surroundings": describe_environment(), **asdict(outcome)}
    record |= {"by_kind": outcome.by_kind, "result": outcome.result}
    text = json.dumps(record, indent=1, default=lambda each: each.value if isinstance(each, FaultKind) else str(each))
    path.write_text(text + "\n")


def summary_table(outcome: Outcome) -> Table:
    def result_of(check: str, is_violated: bool, text: str) -> str:
        return (
            _UNFINISHED if check in outcome.unfinished and not is_violated else _colored_result(not is_violated, text)
        )

    def count_of(check: str, violations: list[str]) -> str:
        return result_of(check, bool(violations), f"{len(violations)}")

    summary = make_table("", "", "value")
    diverged = bool(outcome.digests) and not outcome.replicas_agree
    rows = {
        "result": _UNFINISHED if outcome.result == "unfinished" else _colored_result(outcome.passed, outcome.result),
        "duration": format_duration(outcome.seconds),
        "commands acknowledged": f"{outcome.commands:,}",
        "operations checked": f"{outcome.operations:,}",
        "acknowledged commands lost": count_of(FINAL_STATE, outcome.lost),
        "commands applied twice": count_of(FINAL_STATE, outcome.repeated),
        "linearizable": result_of(HISTORY, outcome.linearizable == "no", outcome.linearizable),
        "replica states": result_of(REPLICAS, diverged, f"{len(outcome.digests)} compared"),
        "terms": f"{len(outcome.leaders)}",
        "longest outage": f"{format_duration(outcome.longest_gap)}, at {outcome.longest_gap_at:.0f} s",
        **{name: f"{count:,}" for name, count in outcome.work.items()},
        "failed calls": ", ".join(f"{count:,} {error}" for error, count in outcome.errors.items()) or "0",
        "faults": f"{sum(outcome.by_kind.values())}",
        "faults that could not be injected": f"{sum(bool(each.failed) for each in outcome.injections)}",
        "recovery timeouts": _colored_result(not outcome.not_whole, f"{outcome.not_whole}"),
        "incorrect recoveries": _colored_result(not outcome.recovery_errors, f"{len(outcome.recovery_errors)}"),
    }
    if refused := sum(bool(each.refusal) for each in outcome.injections):
        rows["wrong disks refused"] = f"{refused}"
    if outcome.work:
        rows["work lost or done twice"] = count_of(WORK, outcome.wrong_work)
    if outcome.plan.disk:
        rows |= {name: f"{count:,}" for name, count in outcome.disk_activity.items()}
        rows["damaged blocks"] = count_of(BLOCKS, outcome.damaged_blocks)
    if outcome.plan.archive:
        rows["archive errors"] = count_of(ARCHIVE, outcome.archive_errors)
    if outcome.plan.features:
        rows["features"] = " ".join(outcome.plan.features)
    if outcome.plan.delay:
        rows["network delay"] = str(outcome.plan.delay)
    if outcome.round_trips_ms:
        rows["measured round trip"] = describe_round_trips(outcome.round_trips_ms)
    for name, value in rows.items():
        summary.add_row(name, value)
    return summary


def outage_table(outcome: Outcome) -> Table:
    """Return a table of outage durations by fault kind."""
    outages = make_table("", "outage by fault", "count", "p50", "p90", "max")
    labels = {kind.value: kind.label for kind in FaultKind}
    for kind, gaps in sorted(outcome.gaps.items()):
        outages.add_row(
            labels.get(kind, kind),
            f"{len(gaps)}",
            *(format_duration(percentile(sorted(gaps), p)) for p in (50, 90, 100)),
        )
    return outages


def _colored_result(good: bool, text: str) -> str:
    return f"[green]{escape(text)}[/]" if good else f"[bold red]{escape(text)}[/]"


def draw_timeline(outcome: Outcome, path: Path) -> None:
    """Plot the throughput, the leader of each term and the faults. Raise ImportError without matplotlib."""
    kinds = sorted({injection.kind.label for injection in outcome.injections}, reverse=True)
    heights = [
        2.2,
        _PLOT_ROW_HEIGHT_INCHES * len(leader_plot_row_labels(outcome)) + 0.3,
        _PLOT_ROW_HEIGHT_INCHES * max(1, len(kinds)) + 0.3,
    ]
    title = (
        f"Chaos, seed {outcome.plan.seed}: {outcome.commands:,} commands acknowledged, {len(outcome.lost)} lost; "
        f"linearizable: {outcome.linearizable}; longest outage {outcome.longest_gap:.2f} s"
    )
    drawing = new_figure(_PLOT_WIDTH_INCHES, sum(heights) + 1.3, title)
    throughput, leaders, faults = drawing.subplots(3, 1, sharex=True, height_ratios=heights)
    for axes in (throughput, leaders, faults):
        style_axes(axes, grid="x")
    draw_throughput(throughput, outcome.throughput, "Commands per second")
    gap_ends = outcome.longest_gap_at + outcome.longest_gap
    throughput.axvspan(outcome.longest_gap_at, gap_ends, color="#cf222e", alpha=0.2)
    _draw_leaders(leaders, outcome)
    _draw_faults(faults, outcome, kinds)
    faults.set_xlim(0, outcome.seconds)
    faults.set_xlabel("Time since the clients started (s). Light bars: recovery after a fault", color=TEXT_COLOR)
    path.write_bytes(figure_to_png(drawing))


def leader_plot_row_labels(outcome: Outcome) -> list[str]:
    """Return the row labels of the leader plot: machines, or shards if the object is sharded."""
    if outcome.plan.shards is None:
        return [f"m{machine}" for machine in range(1, outcome.plan.machines + 1)]
    return [f"shard {number}" for number in range(max((lead[4] for lead in outcome.leaders), default=0) + 1)]


def _draw_leaders(axes: Axes, outcome: Outcome) -> None:
    rows, spread = leader_plot_row_labels(outcome), outcome.plan.shards is not None
    for index, (at, term, _, machine, group) in enumerate(outcome.leaders):
        end = next((later[0] for later in outcome.leaders[index + 1 :] if later[4] == group), outcome.seconds)
        row, text = (group, f" m{machine}") if spread else (machine - 1, f" {term}")
        axes.barh(row, end - at, left=at, height=0.7, color=LATENCY_COLOR, alpha=0.35 + 0.4 * (term % 2), linewidth=0)
        if len(outcome.leaders) <= _MAX_TERM_LABELS:
            axes.text(at, row, text, fontsize=6, va="center", color=TEXT_COLOR, clip_on=True)
    axes.set_yticks(range(len(rows)), rows)
    axes.set_ylim(len(rows) - 0.4, -0.6)
    axes.set_ylabel("Leader's machine" if spread else "Leader, by term", color=TEXT_COLOR)


def _draw_faults(axes: Axes, outcome: Outcome, kinds: list[str]) -> None:
    for injection in outcome.injections:
        row = kinds.index(injection.kind.label)
        colour = EVENT_COLORS[row % len(EVENT_COLORS)] if not injection.failed else GRID_COLOR
        whole = max(injection.whole, injection.healed)
        axes.barh(row, whole - injection.began, left=injection.began, height=0.6, color=colour, alpha=0.25, linewidth=0)
        lasting = max(injection.healed - injection.began, outcome.seconds / 500)
        axes.barh(row, lasting, left=injection.began, height=0.6, color=colour, linewidth=0)
    axes.set_yticks(range(len(kinds)), kinds)
    axes.set_ylim(-0.6, len(kinds) - 0.4)
    axes.set_ylabel("Faults", color=TEXT_COLOR)
