"""Render results as HTML, for notebooks and for the self-contained report of `rayraft bench --html`."""

import base64
import json
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from html import escape
from pathlib import Path
from string import Template
from typing import Any, Final

from rayraft.bench.load import baselines
from rayraft.bench.report.metrics import Series
from rayraft.bench.report.plots import OVERVIEW_PLOT, Plot, plot_report
from rayraft.bench.report.report import Report, without_options
from rayraft.bench.report.results import Results, Row, as_html, merge_warnings
from rayraft.bench.section_keys import split_size
from rayraft.util.text import counted

GENERATOR_WARNING: Final = "was the bottleneck"  # part of each warning about a load generator
GENERATOR_ADVICE: Final = (
    "the benchmark's own callers could not send more at some loads, so the group may be faster than those rows say. To "
    "load it from several processes, run the section curve or processes."
)
DETAILS_INTRODUCTION: Final = (
    "A baseline is the same work without rayraft, which shows what the machine and Ray cost. A ratio, marked x, "
    "divides one result by another. p50 is the median."
)
NUMBER_WITH_UNIT: Final = re.compile(r"(?<=\d) (?=\w)|(?<=≥) ")  # matches the space
METHOD_OPTIONS: Final = ("seconds", "warmup", "rate", "callers", "seed")  # all that apply to a user's own object
# The comparison table. Each row maps a peer or baseline to the metric that holds rayraft's ratio to it.
COMPARISON_METRICS: Final[Mapping[str, Mapping[str, str]]] = {
    "put latency, p50": {
        "etcd": "peers.sequential.etcd.rayraft_ratio_p50",
        "relay": "sequential.of_relay.p50",
        "replicated write": "sequential.of_replicated_write.p50",
    },
    "read latency, p50": {
        "etcd": "peers.sequential_reads.etcd.rayraft_ratio_p50",
        "call": "sequential.read_of_call.p50",
    },
    "put throughput, separate processes": {"etcd": "peers.processes.etcd.rayraft_ratio"},
    "put throughput, coroutines sharing a handle": {"etcd": "peers.callers.etcd.rayraft_ratio"},
    "put throughput, threads sharing a handle": {"etcd": "peers.threads.etcd.rayraft_ratio"},
    "put throughput, 1,000 in flight on one handle": {
        "etcd": "peers.pipelined_1000.etcd.rayraft_ratio",
        "PySyncObj": "peers.pipelined_1000.PySyncObj.rayraft_ratio",
    },
    "put throughput, pipelined": {"replicated write": "pipelined.of_replicated_write"},
    "put throughput, batched on one handle": {
        "etcd": "peers.best_batch.etcd.rayraft_ratio",
        "replicated write": "batched.of_replicated_write",
    },
    "workflow step latency, p50": {"DBOS": "workflows.of_dbos.step_p50"},
    "workflow throughput": {"DBOS": "workflows.of_dbos.rate"},
}


def write_report(report: Report, directory: Path) -> Path:
    """Write ``report.html``, ``report.json`` and one PNG per plot. Return the path of the HTML file."""
    report.save(directory / "report.json")  # Save the JSON first: it holds all results, and plotting may fail.
    drawn = list(plot_report(report))
    for picture in drawn:
        (directory / f"{picture.name}.png").write_bytes(picture.png)
    page = directory / "report.html"
    page.write_text(render_page(report, drawn), encoding="utf-8")
    return page


def render_fragment(report: Report) -> str:
    """Return the tables and plots as an HTML fragment for a notebook."""
    try:
        drawn, missing = list(plot_report(report)), ""
    except ImportError as error:
        drawn, missing = [], f"<p>{escape(str(error))}</p>"
    heading = f'<table class="setting">{_render_rows(report.heading())}</table>'
    parts = [_render_answer(report, drawn), heading]
    for name in report.sections:
        parts += [f"<h3>{escape(_section_heading(name))}</h3>", _render_section(report, name, drawn)]
    return "".join([*parts, _render_ranges(report), missing])


def render_page(report: Report, drawn: list[Plot]) -> str:
    figures, commands, versions = report.figures(), [report.surroundings["command"]], list[tuple[str, str]]()
    for peers in filter(None, map(report.sections.get, ("peers", "curve"))):
        commands += peers.details.get("commands", [])
        versions += [
            (name, text) for name, text in peers.details.get("versions", {}).items() if name not in report.surroundings
        ]
        versions += [(name, f"not measured: {why}") for name, why in peers.details.get("left_out", {}).items()]
    parts = [_render_answer(report, drawn)]
    parts += ["<h2>Details, baselines and ratios</h2>", f"<p>{DETAILS_INTRODUCTION}</p>"]
    if (comparison := comparison_results(figures)).rows:
        parts.append(as_html(comparison.table()))
    for name in report.sections:
        command = _section_command(report, name)
        parts.append(f'<h2 id="{escape(name)}">{escape(_section_heading(name))}</h2>')
        parts.append(f"<pre><code>{escape(command)}</code></pre>")
        parts += [_render_section(report, name, drawn), _copyable_metrics(report, name, command)]
    parts.append(_render_ranges(report))
    return Template(Path(__file__).with_name("report.html").read_text(encoding="utf-8")).substitute(
        version=escape(str(report.surroundings["rayraft"])),
        body="\n".join(parts),
        settings=_render_rows([*report.heading(), *dict.fromkeys(versions)]),
        commands=escape("\n".join(commands)),
        plan=escape(json.dumps(_options_in_use(report), indent=2, default=str)),
        json=json.dumps(report.as_json(), default=str).replace("</", "<\\/"),
    )


def comparison_results(figures: Mapping[str, Series]) -> Results:
    """Return rayraft's results as ratios to other systems, such as etcd, and to the I/O baselines."""
    rows = []
    for what, others in COMPARISON_METRICS.items():
        cells = {name: str(figures[figure]) for name, figure in others.items() if figure in figures}
        rows += [Row(what, cells)] * bool(cells)
    floors = {
        "relay": baselines.RELAY_BASELINE_FOOTNOTE,
        "call": baselines.CALL_BASELINE_FOOTNOTE,
        "replicated write": baselines.REPLICATED_WRITE_FOOTNOTE,
    }
    notes = [text for name, text in floors.items() if any(name in row.cells for row in rows)]
    return Results(
        "rayraft's result divided by that of each baseline or other system",
        rows,
        ["Latency: lower is better. Throughput: higher is better.", *notes],
    )


def _section_command(report: Report, section: str) -> str:
    """Return the command that runs only this section with the same options, or else the program that ran it."""
    if report.surroundings["command"].split()[1:2] != ["bench"]:
        return str(report.surroundings["command"])
    outputs = ("--json", "--html", "--csv", "--hdr", "--markdown")
    words = without_options(shlex.split(report.surroundings["command"]), "--only", *outputs)
    section, nodes = split_size(section)
    if nodes:
        words = [*without_options(words, "--nodes"), "--nodes", str(nodes)]
    return shlex.join([*(word for word in words if word != "--memory"), "--only", section])


def _options_in_use(report: Report) -> dict[str, Any]:
    """Return the options, without those that describe a group if the run measured only the user's own object."""
    if all("seconds_per_load" in results.details for results in report.sections.values()):
        return {name: report.settings[name] for name in METHOD_OPTIONS}
    return report.settings


def _render_rows(rows: Iterable[tuple[str, str]]) -> str:
    cell = '<td style="text-align: left">{}</td>'.format
    return "".join(f"<tr>{cell(escape(label))}{cell(escape(text))}</tr>" for label, text in rows)


def _render_ranges(report: Report) -> str:
    if len(report.repeats) < 2:
        return ""
    return f"<h2>All metrics</h2>{as_html(report.medians(sys.maxsize))}"


def _section_heading(name: str) -> str:
    section, nodes = split_size(name)
    return section + (f", {counted(nodes, 'node')}" if nodes else "")


def _render_answer(report: Report, drawn: Iterable[Plot]) -> str:
    """Return the main table with its conditions and warnings, and any plot of the group sizes."""
    answer = report.answer()
    table = NUMBER_WITH_UNIT.sub("&nbsp;", as_html(replace(answer, notes=()).table())) if answer.rows else ""
    lines = [f"<p>{escape(line)}</p>" for line in (*answer.notes, report.conditions)]
    plots = [_render_plot(plot) for plot in drawn if plot.name == OVERVIEW_PLOT]
    return f'<div class="answer">{"".join([table, *lines, *_render_warnings(report), *plots])}</div>'


def _render_warnings(report: Report) -> Iterator[str]:
    """Yield the warnings for the top. Those about load generators get one sentence, and are listed by section."""
    for line in report.warnings():
        if GENERATOR_WARNING not in line:
            yield f'<p style="color: light-dark(#c62828, #ff8a80); font-weight: bold">{escape(line)}</p>'
    limited = [name for name in report.sections if _generator_warnings(report, name)]
    if limited:
        yield f"<p><b>In {escape(', '.join(limited))}</b>, {escape(GENERATOR_ADVICE)}</p>"


def _generator_warnings(report: Report, name: str) -> list[str]:
    warnings = merge_warnings(repeat[name].warnings for repeat in report.repeats if name in repeat)
    return [line for line in warnings if GENERATOR_WARNING in line]


def _render_section(report: Report, name: str, drawn: Iterable[Plot]) -> str:
    images = "".join(_render_plot(plot) for plot in drawn if plot.name in (name, f"{name}-timeline"))
    results = report.results(name)
    paths = "<br>".join(map(escape, dict.fromkeys(map(str, results.paths))))
    parts = [f"<p>{paths}</p>" * bool(paths), f"<p>{images}</p>", as_html(results.table())]
    if lines := _generator_warnings(report, name):
        items = "".join(f"<p>{escape(line)}</p>" for line in lines)
        parts.append(f"<details><summary>Loads that the callers limited ({len(lines)})</summary>{items}</details>")
    return "".join(parts)


def _render_plot(plot: Plot) -> str:
    return (
        f'<img alt="{escape(plot.caption)}" title="{escape(plot.caption)}" style="max-width: 100%" '
        f'src="data:image/png;base64,{base64.b64encode(plot.png).decode()}">'
    )


def _copyable_metrics(report: Report, name: str, command: str) -> str:
    """Return one line of HTML per metric for easy copying, with its range, the versions and the command used."""
    host = report.surroundings
    origin = f"rayraft {host['rayraft']}, commit {host['commit']}, Ray {host['ray']}, {host['cores']} cores: {command}"
    own = {key: series for key, series in report.figures().items() if key.startswith(f"{name}.")}
    lines = "".join(f"<code>{escape(f'{figure}: {series} ({origin})')}</code>" for figure, series in own.items())
    return f'<details class="copy"><summary>Metrics to copy ({len(own)})</summary>{lines}</details>'
