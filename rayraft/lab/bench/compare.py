"""`rayraft bench compare A.json B.json`: what changed between two runs, and whether it is more than noise.

It uses the exact Mann-Whitney U test. If the two runs do not differ, every way to deal the values of all repeats to
them is equally likely. So p is the share of these ways whose rank sum is at least as far from its mean as the observed
one (two-sided; equal values share their mean rank). Nothing is assumed about the distribution. With three repeats in
each run p cannot fall below 0.10, with four not below 0.03, so it takes four to show a change at the level of 5 %.
"""

from __future__ import annotations

import html
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, count
from math import comb
from pathlib import Path
from random import Random
from typing import Any, Final, TypeAlias

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from rayraft.console import table
from rayraft.errors import BadConfiguration
from rayraft.lab.bench.figures import Series
from rayraft.lab.bench.results import as_html, as_text

LEVEL: Final = 0.05
TOO_FEW: Final = "too few repeats to tell"
MAX_WAYS: Final = 200_000  # if there are more, this many are drawn at random
Source: TypeAlias = "str | Path | Mapping[str, Any]"  # a file, or what it has
# These must be equal for a comparison to be fair; the commit and the command may differ.
SURROUNDINGS: Final = ("ray", "rocksdict", "python", "system", "processor", "cores", "niceness", "RAY_worker_niceness")


@dataclass(frozen=True, slots=True)
class Run:
    """A run, as read from its JSON."""

    surroundings: dict[str, Any]
    settings: dict[str, Any]
    figures: dict[str, Series]
    broken: Sequence[str] = ()  # sections that lost a write
    ended_early: str = ""
    path: str = ""

    @classmethod
    def read(cls, source: Source, name: str) -> Run:
        """Read a result, or a file of `rayraft bench --json`. Raises BadConfiguration if it is something else."""
        name = name if isinstance(source, Mapping) else str(source)
        try:
            content = source if isinstance(source, Mapping) else json.loads(Path(source).read_text())
            return replace(msgspec.convert(content, cls), path=name)
        except (OSError, UnicodeError) as error:
            raise BadConfiguration(f"{name} cannot be read: {error}") from error
        except (ValueError, msgspec.ValidationError) as error:
            raise BadConfiguration(f"{name} is not a file that `rayraft bench --json` wrote: {error!r}") from error


@dataclass(frozen=True, slots=True)
class Change:
    """One figure in both runs."""

    name: str
    before: Series
    after: Series
    p: float

    @property
    def relative(self) -> float:
        """Return the relative change of the median: 0.1 if it rose by ten per cent."""
        return self.after.median / self.before.median - 1 if self.before.median else float("nan")

    @property
    def verdict(self) -> str:
        if lowest_p(len(self.before.values), len(self.after.values)) >= LEVEL:
            return TOO_FEW
        if self.p >= LEVEL or self.after.median == self.before.median:
            return "within the noise"
        return "better" if (self.after.median > self.before.median) is self.before.more_is_better else "worse"


@dataclass(frozen=True, slots=True, repr=False)
class Comparison:
    before: Run
    after: Run
    changes: list[Change]

    @property
    def differences(self) -> list[str]:
        """Return the settings and surroundings that differ, for a change may come from them instead of the code."""
        before, after = self.before, self.after
        found = [(name, before.surroundings.get(name), after.surroundings.get(name)) for name in SURROUNDINGS]
        settings = sorted(before.settings.keys() | after.settings.keys())
        found += [(name, before.settings.get(name), after.settings.get(name)) for name in settings]
        return [f"{name}: {one} and {other}" for name, one, other in found if one != other]

    @property
    def warnings(self) -> list[str]:
        """Return what went wrong in the runs, and which sections only one of them has."""
        found = []
        for run in (self.before, self.after):
            if run.broken:
                found.append(f"{run.path}: acknowledged writes were lost, in {', '.join(run.broken)}")
            if run.ended_early:
                found.append(f"{run.path}: the run ended early, {run.ended_early}")
        for run, other in ((self.before, self.after), (self.after, self.before)):
            if missing := sorted({name.partition(".")[0] for name in run.figures.keys() - other.figures.keys()}):
                found.append(f"only {run.path} has all figures of the sections {', '.join(missing)}")
        return found

    def table(self, *, only_changed: bool = False) -> Table:
        before, after = (run.surroundings.get("commit", "") for run in (self.before, self.after))
        title = f"{self.before.path} (commit {before}) → {self.after.path} (commit {after})"
        found = table(title, "", "before", "after", "change", "p", "")
        colours = {"better": "green", "worse": "bold red"}
        for change in self.changes:
            if only_changed and change.verdict not in colours:
                continue
            colour = colours.get(change.verdict, "dim")
            shown = [str(series) for series in (change.before, change.after)]
            figures = (f"{change.relative:+.1%}", f"{change.p:.3f}")
            found.add_row(change.name, *shown, *figures, f"[{colour}]{change.verdict}[/]")
        return found

    def print(self, console: Console, *, only_changed: bool = False) -> None:
        for line in self.warnings:
            console.print(f"[bold red]{escape(line)}[/]", highlight=False)
        for line in self.differences:
            console.print(f"[yellow]the runs differ in {escape(line)}[/]", highlight=False)
        console.print(self.table(only_changed=only_changed))
        console.print(self.closing(), highlight=False)

    def __repr__(self) -> str:
        return as_text(self.print)

    def _repr_html_(self) -> str:
        notes = [*self.warnings, *(f"the runs differ in {line}" for line in self.differences)]
        before = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
        return f"{before}{as_html(self.table())}<p>{html.escape(self.closing())}</p>"

    def closing(self) -> str:
        tested = [change for change in self.changes if change.verdict != TOO_FEW]
        if not tested:
            return f"Too few repeats to tell a change from noise: run both with --repeats {least_repeats()} or more."
        return (
            f"p: how likely chance alone makes the runs differ as much; below {LEVEL} a figure counts as changed. Of "
            f"these {len(tested)} figures some {LEVEL * len(tested):.0f} will seem to have changed by chance, so trust "
            "changes that related figures share. Test: exact two-sided Mann-Whitney U over the repeats."
        )


def compare(before: Source, after: Source) -> Comparison:
    """Compare two results, or files of `rayraft bench --json`. Raises BadConfiguration if nothing is in both."""
    one, other = Run.read(before, "before"), Run.read(after, "after")
    shared = [name for name in one.figures if name in other.figures]
    if not shared:
        raise BadConfiguration(f"{one.path} and {other.path} have no figure in common")
    pairs = [(name, one.figures[name], other.figures[name]) for name in shared]
    return Comparison(one, other, [Change(*pair, p_value(pair[1].values, pair[2].values)) for pair in pairs])


def lowest_p(before: int, after: int) -> float:
    """Return the least p that these numbers of repeats can give: when one run is above the other throughout."""
    return 2 / comb(before + after, before)


def least_repeats() -> int:
    """Return how many repeats each of two runs needs so that a change can be told from noise."""
    return next(repeats for repeats in count(1) if lowest_p(repeats, repeats) < LEVEL)


def p_value(some: Sequence[float], others: Sequence[float]) -> float:
    """Return the p of the exact two-sided Mann-Whitney test, drawn at random where there are too many ways."""
    ordered = sorted([*some, *others])
    ranks = [ordered.index(value) + (ordered.count(value) + 1) / 2 for value in (*some, *others)]
    expected = len(some) * (len(ranks) + 1) / 2
    seen = abs(sum(ranks[: len(some)]) - expected) - 1e-9
    if comb(len(ranks), len(some)) <= MAX_WAYS:
        ways = list(combinations(ranks, len(some)))
        return sum(abs(sum(way) - expected) >= seen for way in ways) / len(ways)
    dice = Random(0)
    hits = sum(abs(sum(dice.sample(ranks, len(some))) - expected) >= seen for _ in range(MAX_WAYS))
    return (hits + 1) / (MAX_WAYS + 1)
