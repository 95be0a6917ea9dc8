"""The table that answers a run, with a column per group size. The terminal, HTML and Markdown all show this one."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from rayraft.bench.report.exports import Repeats
from rayraft.bench.report.metrics import LOWER_BOUND_MARK
from rayraft.bench.report.results import Results, Row, series_by_name
from rayraft.bench.section_keys import split_size
from rayraft.util.text import counted

TITLE: Final = "Latency, throughput and lost writes"
COMMIT: Final = "Commit latency"
READ: Final = "Read latency"
THROUGHPUT: Final = "Throughput"
UNDER_LOAD: Final = "  latency at that throughput"
LOST: Final = "Lost writes"
NOT_MEASURED: Final = "not measured"
PUT_LOADS: Final = {
    "pipelined": "{width:,} puts in flight",
    "batched": "batches of {batch:,} puts",
    "threads": "{width:,} threads",
    "coroutines": "{width:,} coroutines",
}
# The table has the main results of these. Any other section needs its own table.
SUMMARIZED_SECTIONS: Final = ("sequential", "curve", *PUT_LOADS, "processes", "failover")
MARKDOWN_SYNTAX: Final = re.compile(r"[\\`*_\[\]<>|&~$]")


class Cell(NamedTuple):
    nodes: int  # 0 if unknown
    heading: str  # the label of the row that this one is indented under, or else its own
    label: str
    metric: str


def is_summarized(key: str, results: Results) -> bool:
    return split_size(key)[0] in SUMMARIZED_SECTIONS and not results.is_user_method


def answer_table(repeats: Repeats, default_nodes: int) -> Results:
    """Return the table, with medians over the repeats. It has no rows if no section has a figure for it."""
    figures = series_by_name(repeats)
    rows: dict[tuple[str, str], dict[int, str]] = {}
    sources: dict[int, list[Results]] = {}
    for repeat in repeats:
        for key, results in repeat.items():
            for cell in _cells(key, results, default_nodes):
                series = figures.get(f"{key}.{cell.metric}")
                text = series.formatted_median if series else "too few calls"
                rows.setdefault((cell.heading, cell.label), {})[cell.nodes] = text
                sources.setdefault(cell.nodes, []).append(results)
    if any(is_summarized(*section) for repeat in repeats for section in repeat.items()) and rows:
        rows = _with_main_rows(rows)
    if rows:
        rows[LOST, LOST] = {nodes: _lost_writes(measured) for nodes, measured in sources.items()}
    headers = {nodes: _header(nodes, sources[nodes]) for nodes in sorted(sources)}
    table = [
        Row(label, {header: texts.get(nodes, NOT_MEASURED) for nodes, header in headers.items()})
        for (_, label), texts in rows.items()
    ]
    return Results(TITLE, table, [*_lower_bounds(repeats), *_other_checks(repeats)])


def _cells(key: str, results: Results, default_nodes: int) -> Iterator[Cell]:
    """Yield what a section contributes to the table."""
    section, listed_nodes = split_size(key)
    details = results.details
    observed = results.groups[0].voters + results.groups[0].learners if results.groups else 0
    nodes = listed_nodes or observed or default_nodes
    if results.is_user_method and "alone" in details:
        yield from _latency(observed, f"{key}: latency of one caller", "alone.")
        label = f"{key}: throughput, {counted(details['callers'], 'caller')}"
        yield from _throughput(observed, label, "callers.rate", "callers.")
    elif results.is_user_method:
        yield from _throughput(observed, f"{key}: throughput at the given rate", "fixed.rate", "fixed.")
    elif section == "sequential":
        yield from _latency(nodes, COMMIT, "commit.")
        yield from _latency(nodes, READ, "read.")
    elif section == "curve":
        for size in details.get("sizes", ()):
            prefix = f"sizes.{size['nodes']}."
            yield from _latency(size["nodes"], COMMIT, prefix)
            yield from _latency(size["nodes"], READ, f"{prefix}read.")
            yield from _throughput(size["nodes"], f"{THROUGHPUT}, peak puts", f"{prefix}peak", f"{prefix}at_peak.")
    elif section in PUT_LOADS:
        yield from _throughput(nodes, f"{THROUGHPUT}, {PUT_LOADS[section].format_map(details)}", "rate", "update.")
    elif section == "processes":
        for load in details.get("rows", ()):
            name = f"clients_{load.clients}" if load.clients else load.processes
            who = counted(load.clients, "client") if load.clients else counted(load.processes, "client process")
            yield from _throughput(nodes, f"{THROUGHPUT}, puts from {who}", f"{name}.rate", f"{name}.")
    elif section == "failover":
        label = "Downtime after the leader is killed, median"
        yield Cell(nodes, label, label, "downtime.p50")


def _latency(nodes: int, label: str, prefix: str, heading: str = "") -> Iterator[Cell]:
    yield Cell(nodes, heading or label, f"{label}, median", f"{prefix}p50")
    yield Cell(nodes, heading or label, f"{label}, p99", f"{prefix}p99")


def _throughput(nodes: int, label: str, metric: str, latency_prefix: str) -> Iterator[Cell]:
    yield Cell(nodes, label, label, metric)
    yield from _latency(nodes, UNDER_LOAD, latency_prefix, label)


def _with_main_rows(rows: Mapping[tuple[str, str], dict[int, str]]) -> dict[tuple[str, str], dict[int, str]]:
    """Put the latencies and the throughput first. One that the run left out gets an empty row."""
    main: dict[tuple[str, str], dict[int, str]] = {}
    for name in COMMIT, READ, THROUGHPUT:
        main |= {key: texts for key, texts in rows.items() if key[0].startswith(name)} or {(name, name): {}}
    return {**main, **rows}


def _header(nodes: int, measured: Iterable[Results]) -> str:
    is_disturbed = any(path.changes and path.nodes == nodes for results in measured for path in results.paths)
    return (counted(nodes, "node") if nodes else "your object") + " (disturbed)" * is_disturbed


def _lost_writes(measured: Sequence[Results]) -> str:
    if any(results.is_broken for results in measured):
        return "CHECK FAILED"
    if all(results.intact for results in measured):
        return "0"
    return "partly checked" if any(results.intact for results in measured) else "not checked"


def _lower_bounds(repeats: Repeats) -> Iterator[str]:
    sizes = [size for repeat in repeats if "curve" in repeat for size in repeat["curve"].details.get("sizes", ())]
    if limits := dict.fromkeys(size["limit"] for size in sizes if size["is_lower_bound"]):
        yield f"{LOWER_BOUND_MARK} marks a lower bound: the throughput was limited by {' or '.join(limits)}."


def _other_checks(repeats: Repeats) -> Iterator[str]:
    """Yield what the sections outside the table found when they checked their data."""
    others: dict[str, list[Results]] = {}
    for repeat in repeats:
        for key, results in repeat.items():
            if not is_summarized(key, results) and not results.is_user_method:
                others.setdefault(key, []).append(results)
    outcomes: dict[str, list[str]] = {}
    for key, measured in others.items():
        outcomes.setdefault(_lost_writes(measured), []).append(key)
    for outcome, keys in outcomes.items():
        yield f"{LOST} in {', '.join(keys)}: {outcome}."


def as_markdown(table: Results, paragraphs: Iterable[str]) -> str:
    """Return the table in GitHub's Markdown, followed by its notes and ``paragraphs``."""
    lines = [_markdown_row(["", *table.columns]), "| --- |" + " ---: |" * len(table.columns)]
    lines += [_markdown_row([row.name, *map(str, row.cells.values())]) for row in table.rows]
    blocks = ["\n".join(lines)] if table.rows else []
    return "\n\n".join([*blocks, *map(_escape_markdown, (*table.notes, *paragraphs))]) + "\n"


def _markdown_row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(_escape_markdown(cell).replace('  ', '&emsp;') for cell in cells)} |"


def _escape_markdown(text: str) -> str:
    return MARKDOWN_SYNTAX.sub(r"\\\g<0>", text).replace("\n", " ")
