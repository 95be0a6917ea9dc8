"""`rayraft bench compare A.json B.json`: report what changed between two runs and whether it is significant.

The comparison uses the exact two-sided Mann-Whitney U test, which assumes nothing about the distribution. If the runs
do not differ, every assignment of the pooled values to the two runs is equally likely. The p-value is the fraction of
assignments whose rank sum is at least as far from the mean as the observed one; ties share their mean rank. The
smallest possible p-value is 0.10 with three repeats per run and 0.03 with four, so significance at the 5% level needs
four repeats.
"""

import html
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, count
from math import comb
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.bench.formats.bench_results import with_current_names
from rayraft.bench.report.differences import find_differences
from rayraft.bench.report.host import host_warnings
from rayraft.bench.report.metrics import Series
from rayraft.bench.report.results import as_html, as_text, merge_warnings
from rayraft.errors import BadConfiguration
from rayraft.util.console import make_table, wrap_name
from rayraft.util.text import decode_text

SIGNIFICANCE_LEVEL: Final = 0.05
TOO_FEW_REPEATS_VERDICT: Final = "too few repeats to tell"
NUMBER_COLUMNS_WIDTH: Final = 56
MAX_PERMUTATIONS: Final = 200_000  # beyond this, assignments are sampled at random
type SavedRunSource = "str | Path | Mapping[str, Any]"  # a file, or its parsed content


@dataclass(frozen=True, slots=True)
class SavedRun:
    """A benchmark run loaded from its JSON."""

    surroundings: dict[str, Any]
    settings: dict[str, Any]
    figures: dict[str, Series]
    broken: Sequence[str] = ()  # sections that lost a write
    ended_early: str = ""
    path: str = ""
    content: dict[str, Any] = field(default_factory=dict, repr=False)  # the whole JSON

    @classmethod
    def read(cls, source: SavedRunSource, name: str) -> SavedRun:
        """Load a result or a `rayraft bench --json` file of any version. Raises BadConfiguration for all else."""
        name = name if isinstance(source, Mapping) else str(source)
        if isinstance(source, Mapping):
            # A result goes through JSON too, so that its tuples and paths equal those in a file.
            text = json.dumps(dict(source), default=str)
        else:
            try:
                text = decode_text(Path(source).expanduser().read_bytes(), name)
            except OSError as error:
                raise BadConfiguration(f"cannot read {name}: {error}") from error
        try:
            content = with_current_names(json.loads(text))
            return replace(msgspec.convert(content, cls), path=name, content=content)
        except (ValueError, msgspec.ValidationError) as error:
            raise BadConfiguration(f"{name} was not written by `rayraft bench --json`: {error!r}") from error

    def warnings(self) -> Iterator[str]:
        """Yield the warnings of the sections."""
        repeats = self.content.get("repeats", ())
        for name in dict.fromkeys(name for repeat in repeats for name in repeat):
            for warning in merge_warnings(repeat.get(name, {}).get("warnings", ()) for repeat in repeats):
                yield f"{name}: {warning}"


@dataclass(frozen=True, slots=True)
class Change:
    """One metric's values in both runs."""

    name: str
    before: Series
    after: Series
    p: float

    @property
    def relative(self) -> float:
        """The relative change of the median: 0.1 means an increase of 10%."""
        return self.after.median / self.before.median - 1 if self.before.median else float("nan")

    @property
    def verdict(self) -> str:
        if min_p_value(len(self.before.values), len(self.after.values)) >= SIGNIFICANCE_LEVEL:
            return TOO_FEW_REPEATS_VERDICT
        if self.p >= SIGNIFICANCE_LEVEL or self.after.median == self.before.median:
            return "within the noise"
        return "better" if (self.after.median > self.before.median) is self.before.more_is_better else "worse"


@dataclass(frozen=True, slots=True, repr=False)
class Comparison:
    """The change in each metric between two benchmark results, and its significance. Printing it shows a table."""

    before: SavedRun
    after: SavedRun
    changes: list[Change]

    @property
    def differences(self) -> list[str]:
        """The settings, versions, machines and groups that differ, and so could explain a change."""
        return find_differences(self.before.content, self.after.content)

    @property
    def warnings(self) -> list[str]:
        """Failures and disturbances in either run, and sections with metrics that only one run has."""
        messages = []
        for run in (self.before, self.after):
            if run.broken:
                messages.append(f"{run.path}: acknowledged writes were lost in {', '.join(run.broken)}")
            if run.ended_early:
                messages.append(f"{run.path}: the run ended early {run.ended_early}")
            messages += [f"{run.path}: {warning}" for warning in (*host_warnings(run.surroundings), *run.warnings())]
        for run, other in ((self.before, self.after), (self.after, self.before)):
            if missing := sorted({name.partition(".")[0] for name in run.figures.keys() - other.figures.keys()}):
                sections = ", ".join(missing)
                messages.append(f"some metrics of these sections are only in {run.path}: {sections}")
        return messages

    def table(self, *, only_changed: bool = False, width: int = sys.maxsize) -> Table:
        before, after = (run.surroundings.get("commit", "") for run in (self.before, self.after))
        title = f"{self.before.path} (commit {before}) → {self.after.path} (commit {after})"
        output = make_table(title, "", "before", "after", "change", "p", "")
        output.columns[0].no_wrap = True
        colors = {"better": "green", "worse": "bold red"}
        for change in self.changes:
            if only_changed and change.verdict not in colors:
                continue
            color = colors.get(change.verdict, "dim")
            shown = [str(series) for series in (change.before, change.after)]
            figures = (f"{change.relative:+.1%}" if change.before.median else "-", f"{change.p:.3f}")
            label = wrap_name(change.name, width - NUMBER_COLUMNS_WIDTH)
            output.add_row(label, *shown, *figures, f"[{color}]{change.verdict}[/]")
        return output

    def print(self, console: Console, *, only_changed: bool = False) -> None:
        for line in self.warnings:
            console.print(f"[bold red]{escape(line)}[/]", highlight=False)
        for line in self.differences:
            console.print(f"[yellow]the runs differ in {escape(line)}[/]", highlight=False)
        console.print(self.table(only_changed=only_changed, width=console.width))
        console.print(self.footnote(), highlight=False)

    def __repr__(self) -> str:
        return as_text(self.print)

    def _repr_html_(self) -> str:
        notes = [*self.warnings, *(f"the runs differ in {line}" for line in self.differences)]
        before = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
        return f"{before}{as_html(self.table())}<p>{html.escape(self.footnote())}</p>"

    def footnote(self) -> str:
        tested = [change for change in self.changes if change.verdict != TOO_FEW_REPEATS_VERDICT]
        if not tested:
            return f"Too few repeats to tell a change from noise. Run both with --repeats {min_repeats()} or more."
        return (
            "p is the probability of a difference this large by chance; a metric counts as changed if p < "
            f"{SIGNIFICANCE_LEVEL}. Of these {len(tested)} metrics, about {SIGNIFICANCE_LEVEL * len(tested):.0f} will "
            "appear changed by chance, so trust changes that show up in several related metrics. Test: exact "
            "two-sided Mann-Whitney U over the repeats."
        )


def compare(before: SavedRunSource, after: SavedRunSource) -> Comparison:
    """Compare two results or `rayraft bench --json` files. Raises BadConfiguration if they share no metric."""
    one, other = SavedRun.read(before, "before"), SavedRun.read(after, "after")
    shared = [name for name in one.figures if name in other.figures]
    if not shared:
        raise BadConfiguration(f"{one.path} and {other.path} have no metric in common")
    pairs = [(name, one.figures[name], other.figures[name]) for name in shared]
    return Comparison(one, other, [Change(*pair, p_value(pair[1].values, pair[2].values)) for pair in pairs])


def min_p_value(before: int, after: int) -> float:
    """Return the smallest p-value possible with these repeat counts, reached when the runs do not overlap."""
    return 2 / comb(before + after, before)


def min_repeats() -> int:
    """Return the number of repeats each run needs for a change to be significant."""
    return next(repeats for repeats in count(1) if min_p_value(repeats, repeats) < SIGNIFICANCE_LEVEL)


def p_value(some: Sequence[float], others: Sequence[float]) -> float:
    """Return the two-sided Mann-Whitney p-value: exact, or sampled if there are too many assignments."""
    ordered = sorted([*some, *others])
    ranks = [ordered.index(value) + (ordered.count(value) + 1) / 2 for value in (*some, *others)]
    expected = len(some) * (len(ranks) + 1) / 2
    observed = abs(sum(ranks[: len(some)]) - expected) - 1e-9
    if comb(len(ranks), len(some)) <= MAX_PERMUTATIONS:
        assignments = list(combinations(ranks, len(some)))
        return sum(abs(sum(assignment) - expected) >= observed for assignment in assignments) / len(assignments)
    rng = Random(0)
    hits = sum(abs(sum(rng.sample(ranks, len(some))) - expected) >= observed for _ in range(MAX_PERMUTATIONS))
    return (hits + 1) / (MAX_PERMUTATIONS + 1)
