"""Results as HTML: what a notebook shows, and the page of `rayraft bench --html`, which needs no other files."""

from __future__ import annotations

import base64
import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import Final

from rayraft.lab.bench import floor
from rayraft.lab.bench.aims import summary
from rayraft.lab.bench.figures import Series, share
from rayraft.lab.bench.pictures import Picture, pictures
from rayraft.lab.bench.report import Report, without_options
from rayraft.lab.bench.results import Results, Row, as_html

MOST_SENTENCES: Final = 4  # besides the one that says what was measured
# The first ones whose figures were all measured are shown. Of the variants in a row the first possible one counts.
SENTENCES: Final[Sequence[Sequence[str]]] = (
    ("One put takes {sequential.commit.p50}, and one linearizable read {sequential.read.p50}.",
     "One put takes {anatomy.alone.p50}."),
    ("A thread that does not wait for answers makes {single.rate} puts a second, and batches make {packed.rate}.",
     "A thread that does not wait for answers makes {single.rate} puts a second.",
     "Batches make {packed.rate} puts a second."),
    ("Callers with one put at a time each make {peers.callers.rayraft.rate} a second; etcd's make "
     "{peers.callers.etcd.rate}.",
     "Coroutines with one put at a time each make {coroutines.rate} a second.",
     "Threads with one put at a time each make {callers.rate} a second."),
    ("When the leader is killed, nobody is served for {kills.without_service.p50}.",),
    ("Queries of many keys read {reads.linearizable.packed} keys a second, always the newest values.",),
    ("Latency stays low up to {offered.knee} commands a second.",),
    ("A lock and its release take {coordination.lock.p50}, and a change reaches its watcher in "
     "{coordination.change.p50}.",),
    ("A restarted node replays {recovery.replay} commands a second.",),
    ("A snapshot holds commits up for {snapshots.pause} at most.",),
    ("Over links a put takes {links.links.one.p50}, by Ray's remote calls {links.remote_calls_alone.one.p50}.",),
    ("A node's memory grows by {memory.growth} in the second half of the run.",),
)  # fmt: skip
# What rayraft does, and the figures of its ratios to others and to floors.
COMPARED: Final[Mapping[str, Mapping[str, str]]] = {
    "time of one put": {
        "etcd": "peers.sequential.etcd.ours_p50",
        "relay": "sequential.of_relay.p50",
        "pipe": "sequential.of_pipe.p50",
    },
    "time of one read": {"etcd": "peers.sequential_reads.etcd.ours_p50", "call": "sequential.read_of_call.p50"},
    "puts a second of many callers": {"etcd": "peers.callers.etcd.ours"},
    "puts a second, 1000 under way": {
        "etcd": "peers.1000_singly.etcd.ours",
        "PySyncObj": "peers.1000_singly.PySyncObj.ours",
    },
    "puts a second of one thread that does not wait": {"pipe": "single.of_pipe"},
    "puts a second in batches": {"etcd": "peers.best_batch.etcd.ours", "pipe": "packed.of_pipe"},
    "workflow step, p50": {"DBOS": "workflows.of_dbos.step_p50"},
    "workflow runs/s": {"DBOS": "workflows.of_dbos.rate"},
}


def write_report(report: Report, directory: Path) -> Path:
    """Write ``report.html``, ``report.json`` and a PNG for each picture; return the path of the page."""
    report.save(directory / "report.json")  # first: it has all figures, and drawing may fail
    drawn = list(pictures(report))
    for picture in drawn:
        (directory / f"{picture.name}.png").write_bytes(picture.png)
    page = directory / "report.html"
    page.write_text(page_of(report, drawn))
    return page


def fragment(report: Report) -> str:
    """Return the tables and pictures for a notebook."""
    try:
        drawn, missing = list(pictures(report)), ""
    except ImportError as error:
        drawn, missing = [], f"<p>{escape(str(error))}</p>"
    return "".join([*_warnings(report), *(_section(report, name, drawn) for name in report.sections), missing])


def page_of(report: Report, drawn: list[Picture]) -> str:
    figures, commands, versions = report.figures(), [report.surroundings["command"]], list[tuple[str, str]]()
    if (peers := report.sections.get("peers")) is not None:
        commands += peers.details["commands"]
        versions += [(name, version) for name, version in peers.details["versions"].items() if name != "rayraft"]
        versions += [(name, f"not measured: {why}") for name, why in peers.details["left_out"].items()]
    about = "".join(f"<li>{escape(line)}</li>" for line in [report.about, *sentences(figures)])
    parts = [*_warnings(report), f"<ul>{about}</ul>"]
    judged = summary(report, only_measured=True)
    parts += [as_html(table) for table in (compared(figures).table(), judged) if table.row_count]
    for name in report.sections:
        command = _command_of(report, name)
        parts.append(f'<h2 id="{escape(name)}">{escape(name)}</h2><p><code>{escape(command)}</code></p>')
        parts += [_section(report, name, drawn), _to_copy(report, name, command)]
    settings = "".join(f"<tr><td>{escape(a)}</td><td>{escape(b)}</td></tr>" for a, b in [*report.heading(), *versions])
    return Template((files(__package__) / "report.html").read_text()).substitute(
        commit=escape(str(report.surroundings["commit"])),
        body="\n".join(parts),
        settings=settings,
        commands=escape("\n".join(commands)),
        plan=escape(json.dumps(report.settings, indent=2, default=str)),
        json=json.dumps(report.as_json(), default=str).replace("</", "<\\/"),
    )


def sentences(figures: Mapping[str, Series]) -> list[str]:
    """Return the most important sentences for which there are figures, with the medians of the repeats."""

    def filled(text: str) -> str:
        if any(name not in figures for name in re.findall(r"{(.*?)}", text)):
            return ""
        return re.sub(r"{(.*?)}", lambda found: figures[found[1]].shown.removesuffix("/s"), text)

    found = (next(filter(None, map(filled, variants)), "") for variants in SENTENCES)
    return [*filter(None, found)][:MOST_SENTENCES]


def compared(figures: Mapping[str, Series]) -> Results:
    """Return the ratios to others and to floors."""
    rows = []
    for what, others in COMPARED.items():
        cells = {name: share("", figures[figure].median) for name, figure in others.items() if figure in figures}
        rows += [Row(what, cells)] * bool(cells)
    floors = {"relay": floor.RELAY, "call": floor.CALL, "pipe": floor.PIPE}
    notes = [text for name, text in floors.items() if any(name in row.cells for row in rows)]
    return Results(
        "rayraft against others", rows, ["Of the ratios of times less is better, of those of rates more.", *notes]
    )


def _command_of(report: Report, section: str) -> str:
    """Return the command that measures this section alone, as the run did."""
    words = without_options(shlex.split(report.surroundings["command"]), "--only", "--json", "--html")
    return shlex.join([*(word for word in words if word != "--memory"), "--only", section])


def _warnings(report: Report) -> Iterator[str]:
    for line in report.warnings():
        yield f'<p style="color: #c62828; font-weight: bold">{escape(line)}</p>'


def _section(report: Report, name: str, drawn: Iterable[Picture]) -> str:
    images = "".join(
        f'<img alt="{escape(picture.caption)}" title="{escape(picture.caption)}" style="max-width: 100%" '
        f'src="data:image/png;base64,{base64.b64encode(picture.png).decode()}">'
        for picture in drawn
        if picture.name in (name, f"{name}-timeline")
    )
    return f"{as_html(report.results(name).table())}<p>{images}</p>"


def _to_copy(report: Report, name: str, command: str) -> str:
    """Return each figure with its range, the versions and the command; a click selects the whole line."""
    of = report.surroundings
    origin = f"rayraft {of['rayraft']}, commit {of['commit']}, Ray {of['ray']}, {of['cores']} cores: {command}"
    own = {figure: series for figure, series in report.figures().items() if figure.startswith(f"{name}.")}
    lines = "".join(f"<code>{escape(f'{figure}: {series} ({origin})')}</code>" for figure, series in own.items())
    return f'<details class="copy"><summary>{len(own)} figures to copy</summary>{lines}</details>'
