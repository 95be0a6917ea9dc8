"""Print and save the outcome of an archive chaos run."""

import json
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any, Final

from rich.console import Console
from rich.markup import escape

from rayraft.lab.chaos.archive.run import ArchiveOutcome, RoundResult
from rayraft.lab.chaos.archive.schedule import Disaster
from rayraft.util.console import make_table

RESULTS_FILE: Final = "archive-chaos.json"


def format_round(result: RoundResult) -> str:
    verdict, note = result.verdict, f" ({result.note})" if result.note else ""
    return (
        f"{result.disaster}{note}, {'takeover' if result.takeover else 'lease'}: lost {verdict.lost:,} of "
        f"{verdict.acknowledged:,} writes ({verdict.window:.2f} s), started in {result.start_seconds:.1f} s"
        + "".join(f"\n  VIOLATION: {text}" for text in verdict.violations)
    )


def summarize(outcome: ArchiveOutcome) -> dict[str, Any]:
    """Return the totals. The loss window leaves out store outages, during which it is unbounded."""
    verdicts = [each.verdict for each in outcome.rounds]
    windows = [each.verdict.window for each in outcome.rounds if each.disaster != Disaster.STORE_OUTAGE.value]
    return {
        "passed": outcome.passed,
        "acknowledged": sum(each.acknowledged for each in verdicts),
        "durable": sum(each.durable for each in verdicts),
        "lost": sum(each.lost for each in verdicts),
        "window": {"p50": median(windows), "max": max(windows), "samples": len(windows)} if windows else None,
    }


def report_archive_chaos(outcome: ArchiveOutcome, seed: int, out_dir: Path, console: Console) -> None:
    summary, table = summarize(outcome), make_table("Archive chaos", "", "")
    table.show_header = False
    table.add_row("store", outcome.store)
    table.add_row("restores checked", str(len(outcome.rounds)))
    table.add_row("acknowledged writes", f"{summary['acknowledged']:,}")
    table.add_row('  with durability="archive"', f"{summary['durable']:,}")
    table.add_row("  lost", f"{summary['lost']:,}")
    if window := summary["window"]:
        shown = f"p50 {window['p50']:.2f} s, max {window['max']:.2f} s (n={window['samples']})"
        table.add_row("loss window, without outages", shown)
    table.add_row("violations", str(len(outcome.violations)))
    console.print(table)
    for problem in filter(None, (*outcome.violations, outcome.failure)):
        console.print(f"[red]{escape(problem)}[/]", highlight=False)
    out_dir.mkdir(parents=True, exist_ok=True)
    (out_dir / RESULTS_FILE).write_text(json.dumps({"seed": seed, **summary, **asdict(outcome)}, indent=2) + "\n")
    console.print(f"{'[green]passed[/]' if outcome.passed else '[bold red]failed[/]'}; see {out_dir / RESULTS_FILE}")
