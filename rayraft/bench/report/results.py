"""A section's results as rows of metrics, the input for tables, reports and plots."""

import io
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from html import escape as escape_html
from statistics import median
from typing import Any, Final, NamedTuple

from rich.console import Console
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from rayraft.bench.report.groups import GroupDescription, distinct
from rayraft.bench.report.metrics import Metric, Series
from rayraft.bench.report.paths import CallPath, disturbances
from rayraft.util.console import TextConsole, make_table

TEXT_WIDTH: Final = 100
TOO_FEW_SAMPLES_FOOTNOTE: Final = "-: too few samples; p50 needs 2, p95 20, p99 100 and p99.9 1,000"
NUMBER: Final = re.compile(r"\d[\d,.]*")
TOTAL_COLUMNS: Final = ("errors", "failed", "failed calls", "late")  # a median would hide one bad repeat
type CellsByColumn = Mapping[str, "Metric | str"]  # by column


class Row(NamedTuple):
    """A row of a results table. Metrics with a name can be compared across runs; the rest are only displayed."""

    name: str
    cells: CellsByColumn = {}  # noqa: RUF012 (nobody changes it)

    @property
    def percentiles(self) -> list[Metric]:
        return [cell for cell in self.cells.values() if isinstance(cell, Metric) and cell.samples is not None]


@dataclass(frozen=True, slots=True)
class Results:
    """The results of one section. Rows are matched across repeats by name."""

    title: str
    rows: Sequence[Row]
    notes: Sequence[str] = ()  # lines below the table
    first_header: str = ""  # header of the first column
    hidden: Sequence[Metric] = ()  # named metrics that are left out of the table
    details: dict[str, Any] = field(default_factory=dict)  # raw measurements for the JSON
    intact: bool | None = None  # False if the section detected a lost write, and None if it did not check
    warnings: Sequence[str] = ()  # reasons to doubt these results
    period: tuple[float, float] = field(default=(0.0, 0.0), compare=False)  # start and end, since the epoch
    groups: Sequence[GroupDescription] = ()  # the groups that were measured
    paths: Sequence[CallPath] = ()  # their machines, and what happened to them

    @property
    def is_broken(self) -> bool:
        return self.intact is not None and not self.intact

    @property
    def disturbance(self) -> str:
        """What happened to the groups during the measurement, such as a lost node. Empty if nothing did."""
        return " ".join(disturbances(self.paths))

    @property
    def is_user_method(self) -> bool:
        """Whether these measure a user's method, which may have the name of a section."""
        return "handle" in self.details

    @property
    def columns(self) -> list[str]:
        return list(dict.fromkeys(column for row in self.rows for column in row.cells))

    def figures(self) -> Iterator[Metric]:
        """Yield the metrics that have a name, and can therefore be compared across runs."""
        cells = [cell for row in self.rows for cell in row.cells.values()]
        for cell in (*cells, *self.hidden):
            if isinstance(cell, Metric) and cell.name and not math.isnan(cell.value):
                yield cell

    def labeled_rows(self) -> Iterator[tuple[str, Row]]:
        """Yield each row to export, with a name that includes its heading if it is indented under one."""
        heading = ""
        for row in self.rows:
            if row.name.startswith(" "):
                yield f"{heading}: {row.name.strip()}", row
            else:
                heading = row.name.partition(" (")[0]
                yield row.name, row

    def as_json(self) -> dict[str, Any]:
        details = _nan_to_none(asdict(replace(self, rows=(), hidden=(), groups=(), paths=()))["details"])
        paths = [*map(asdict, self.paths)]
        return {**details, "intact": not self.is_broken, "warnings": [*self.warnings], "paths": paths}

    def table(self) -> Table:
        counts = [_sample_counts(row) for row in self.rows]
        title = f"{self.title} [DISTURBED: see the warning]" if self.disturbance else self.title
        output = make_table(escape(title), self.first_header, *self.columns, *["samples"] * any(counts))
        for row, count in zip(self.rows, counts, strict=True):
            cells = [escape(str(row.cells.get(column, ""))) for column in self.columns]
            output.add_row(escape(row.name), *cells, *[count] * any(counts))
        left_out = any(math.isnan(cell.value) for row in self.rows for cell in row.percentiles)
        output.caption = escape("\n".join([*self.notes, *[TOO_FEW_SAMPLES_FOOTNOTE] * left_out])) or None
        if not self.rows:  # otherwise the title and the notes wrap at the width of an empty table
            output.expand = True
        return output

    @classmethod
    def median(cls, repeats: Sequence[Results]) -> Results:
        """Merge the rows of all repeats: medians, except for maxima and totals. Text that differs is left blank."""
        last = repeats[-1]
        if len(repeats) == 1:
            return last
        grouped: dict[str, dict[str, list[Row]]] = {}  # by heading and name
        for one in reversed(repeats):
            heading = ""
            for row in one.rows:
                heading = heading if row.name.startswith(" ") else row.name
                grouped.setdefault(heading, {}).setdefault(row.name, []).append(row)
        rows = [_median_row(same) for below in grouped.values() for same in below.values()]
        notes = dict.fromkeys(note for one in repeats for note in one.notes)
        if any(map(_is_maximum, last.columns)):
            notes["max: the largest of all repeats"] = None
        if totals := [column for column in TOTAL_COLUMNS if any(column in row.cells for row in rows)]:
            notes[f"{', '.join(totals)}: the total of all repeats"] = None
        title, groups = f"{last.title} (medians of {len(repeats)} repeats)", distinct(one.groups for one in repeats)
        paths = [*dict.fromkeys(path for one in repeats for path in one.paths)]
        return replace(last, title=title, rows=rows, notes=[*notes], groups=groups, paths=paths)


def series_by_name(repeats: Iterable[Mapping[str, Results]]) -> dict[str, Series]:
    """Return the metrics of all sections, keyed by ``section.name``."""
    series: dict[str, Series] = {}
    for repeat in repeats:
        for section, results in repeat.items():
            for figure in results.figures():
                name = f"{section}.{figure.name}"
                series.setdefault(name, Series(figure.unit, figure.more_is_better, [])).values.append(figure.value)
                if figure.samples is not None:
                    series[name].samples.append(figure.samples)
                if figure.is_lower_bound:
                    series[name] = replace(series[name], is_lower_bound=True)
    return series


def merge_warnings(repeats: Iterable[Sequence[str]]) -> list[str]:
    """Return the warnings of all repeats, except those that differ from another repeat's only in their numbers."""
    merged: list[str] = []
    for warnings in sorted(repeats, key=len, reverse=True):
        seen = {NUMBER.sub("", warning) for warning in merged}
        merged += [warning for warning in warnings if NUMBER.sub("", warning) not in seen]
    return merged


def _sample_counts(row: Row) -> str:
    return " / ".join(dict.fromkeys(f"{cell.samples:,}" for cell in row.percentiles))


def _nan_to_none(value: Any) -> Any:
    """Replace NaN, which is not valid JSON."""
    if isinstance(value, dict):
        return {key: _nan_to_none(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [*map(_nan_to_none, value)]
    return None if isinstance(value, float) and math.isnan(value) else value


def _median_row(rows: Sequence[Row]) -> Row:
    columns = dict.fromkeys(column for row in rows for column in row.cells)
    cells = {
        column: _median_cell([row.cells[column] for row in rows if column in row.cells], column) for column in columns
    }
    return Row(rows[0].name, cells)


def _is_maximum(column: str) -> bool:
    return column.rpartition(" ")[2] == "max"


def _median_cell(cells: Sequence[Metric | str], column: str) -> Metric | str:
    metrics = [cell for cell in cells if isinstance(cell, Metric)]
    figures = [metric for metric in metrics if not math.isnan(metric.value)]
    if not figures and len(metrics) == len(cells):
        figures = metrics  # an omitted percentile still has a sample count
    if figures:
        last, values = figures[-1], [metric.value for metric in figures]
        samples = None if last.samples is None else sum(metric.samples or 0 for metric in figures)
        if column in TOTAL_COLUMNS:
            return replace(last, value=sum(values), samples=samples)
        return replace(last, value=max(values) if _is_maximum(column) else median(values), samples=samples)
    return cells[-1] if len({*map(str, cells)}) == 1 else ""


# --- tables outside a terminal ----------------------------------------------------------------------------------------


def as_text(show: Callable[[Console], None]) -> str:
    """Capture console output as plain text."""
    file = io.StringIO()
    show(TextConsole(file=file, width=TEXT_WIDTH, force_jupyter=False, color_system=None))
    return "\n".join(line.rstrip() for line in file.getvalue().splitlines()).strip("\n")


def as_html(source: Table) -> str:
    """Render a table as HTML."""
    rows = [
        [column.header for column in source.columns],
        *zip(*(column.cells for column in source.columns), strict=True),
    ]
    lines = []
    for number, row in enumerate(rows):
        tag = "td" if number else "th"
        first, *others = (escape_html(_strip_markup(cell)).replace("  ", "&emsp;") for cell in row)
        cells = "".join(f"<{tag}>{cell}</{tag}>" for cell in others)
        lines.append(f'<tr><{tag} style="text-align: left">{first}</{tag}>{cells}</tr>')
    title = f"<p><b>{escape_html(_strip_markup(source.title))}</b></p>" if source.title else ""
    notes = escape_html(_strip_markup(source.caption)).replace("\n", "<br>")
    return f'{title}<div style="overflow-x: auto"><table>{"".join(lines)}</table></div><p><small>{notes}</small></p>'


def _strip_markup(text: object) -> str:
    return Text.from_markup(str(text or "")).plain
