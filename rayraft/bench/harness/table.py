"""Turn the rounds of a comparison into a table: each system's figures, and rayraft's ratios to the others."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from statistics import median
from typing import Final

from rayraft.bench.harness.runner import Rounds, Scenario
from rayraft.bench.load.loops import CallStats
from rayraft.bench.peers.systems import RAYRAFT
from rayraft.bench.report.metrics import (
    Latency,
    Metric,
    Unit,
    count_metric,
    fraction_metric,
    latency_ratio,
    median_ratio,
    rate_metric,
)
from rayraft.bench.report.results import Results, Row

Figures = dict[str, Metric]  # by label
type FiguresBySystem = Mapping[str, Sequence[Figures]]  # one item per round
LATENCY_FIELDS: Final = {"p50": "p50", "p99": "p99", "p99.9": "p999", "max": "max"}  # by label
SHAPE, RATE, SPREAD, SLOWDOWN, FAILED = "calls x puts", "ops/s", "spread", "p50 / 1 caller", "failed"
ROUNDS_FOOTNOTE: Final = (
    "latencies and their ratios cover all samples of all rounds; ops/s and its ratio are medians over the rounds"
)


@dataclass(frozen=True, slots=True)
class Table:
    """The metrics that a section reports, and the templates of their names."""

    figure_name: str = "{scenario}.{system}.{figure}"
    ratio_name: str = "{scenario}.over_{system}.{figure}"  # may also contain {ours}
    rate_ratio_name: str | None = None  # takes the place of `ratio_name` for ops/s
    columns: Sequence[str] = (RATE, *LATENCY_FIELDS)  # of `scenario_rows`, which adds FAILED if a call fails
    ours: Sequence[str] = (RAYRAFT,)  # the numerators of the ratios
    without_ratio: Collection[str] = ()  # other systems that are not denominators
    interleave_ratios: bool = False  # each ratio follows its denominator's row, instead of those of all systems
    keys: Mapping[str, str] = field(default_factory=dict)  # the systems that have another name in metric names
    labels: Mapping[str, str] = field(default_factory=dict)  # the systems that have another name in the table

    def scenario_rows(self, scenarios: Iterable[Scenario], rounds: Rounds) -> tuple[list[Row], list[Metric]]:
        """Return a heading for each scenario, followed by a row for each system and for each ratio.

        The latencies of different shapes are not comparable, so their ratios are returned apart from the rows.
        """
        rows, incomparable = [], []
        for scenario in scenarios:
            measured = {
                system: [{RATE: rate_metric("rate", one.rate), **latency_figures(one)} for one in calls]
                for system in scenario.shapes
                if (calls := rounds.get((scenario.key, system)))
            }
            by_system = {
                system: [self._row({**figures, **self._extra_cells(scenario, system, rounds)}, system)]
                for system, figures in self._figures(measured, scenario.key).items()
            }
            for (ours, theirs), ratios in self._ratios(measured, scenario.key).items():
                if scenario.shapes[ours].concurrency != scenario.shapes[theirs].concurrency:
                    incomparable += [ratios.pop(label) for label in LATENCY_FIELDS]
                above = theirs if self.interleave_ratios else [*by_system][-1]
                by_system[above].append(self._row(ratios, ours, theirs))
            rows += [Row(scenario.title), *chain(*by_system.values())]
        return rows, incomparable

    def figure_rows(self, measured: FiguresBySystem) -> list[Row]:
        """Return a row for each figure, with a column for each system and for each ratio."""
        columns = {self._label(system): figures for system, figures in self._figures(measured).items()}
        columns |= {self._label(*pair): ratios for pair, ratios in self._ratios(measured).items()}
        labels = dict.fromkeys(label for figures in columns.values() for label in figures)
        return [Row(label, {name: own[label] for name, own in columns.items() if label in own}) for label in labels]

    def _figures(self, measured: FiguresBySystem, scenario: str = "") -> dict[str, Figures]:
        figures = {system: Figures() for system in measured}
        for system, rounds in measured.items():
            for label, first in rounds[0].items():
                is_only_displayed = first.name in ("", "max")
                name = "" if is_only_displayed else self._name(self.figure_name, scenario, system, first.name)
                figures[system][label] = replace(combine_rounds(rounds, label), name=name)
        return figures

    def _ratios(self, measured: FiguresBySystem, scenario: str = "") -> dict[tuple[str, str], Figures]:
        others = [system for system in measured if system not in (*self.ours, *self.without_ratio)]
        pairs = {(ours, theirs): Figures() for ours in self.ours if ours in measured for theirs in others}
        for (ours, theirs), ratios in pairs.items():
            for label, first in measured[ours][0].items():
                if label in measured[theirs][0] and first.unit in (Unit.SECONDS, Unit.PER_SECOND):
                    template = self.rate_ratio_name if self.rate_ratio_name and label == RATE else self.ratio_name
                    name = self._name(template, scenario, theirs, first.name, ours)
                    value = _ratio(measured[ours], measured[theirs], label)
                    ratios[label] = Metric(name, value, Unit.RATIO, first.more_is_better)
        return pairs

    def _extra_cells(self, scenario: Scenario, system: str, rounds: Rounds) -> dict[str, Metric | str]:
        calls = rounds[scenario.key, system]
        rates = [one.rate for one in calls]
        spread = fraction_metric((max(rates) - min(rates)) / (median(rates) or math.nan))
        cells: dict[str, Metric | str] = {SHAPE: str(scenario.shapes[system]), SPREAD: spread}
        if baseline := rounds.get((scenario.baseline, system)):
            many, alone = (Latency.pooled(one.latency for one in each).p50 for each in (calls, baseline))
            name = self._name(self.figure_name, scenario.key, system, "p50_over_one_caller")
            cells[SLOWDOWN] = latency_ratio(name, many / alone)
        if errors := sum(one.error_count for one in calls):
            cells[FAILED] = count_metric(errors)
        return cells

    def _row(self, cells: Mapping[str, Metric | str], *systems: str) -> Row:
        row = Row(f"  {self._label(*systems)}", {column: cells[column] for column in self.columns if column in cells})
        if FAILED not in cells:
            return row
        return Row(row.name, {**row.cells, FAILED: cells[FAILED]})

    def _label(self, *systems: str) -> str:
        return " / ".join(self.labels.get(system, system) for system in systems)

    def _name(self, template: str, scenario: str, system: str, figure: str, ours: str = RAYRAFT) -> str:
        system, ours = self.keys.get(system, system), self.keys.get(ours, ours)
        return template.format(scenario=scenario, system=system, figure=figure, ours=ours).replace(" ", "_")


def latency_figures(calls: CallStats, label: str = "{}", name: str = "{}") -> Figures:
    """Return the percentiles and the maximum, given the templates of their labels and names."""
    latency = calls.latency
    return {
        label.format(column): Metric(name.format(at), getattr(latency, at), Unit.SECONDS, False, latency.count, latency)
        for column, at in LATENCY_FIELDS.items()
    }


def failed_calls(*loads: CallStats) -> Figures:
    return {"failed calls": count_metric(sum(load.error_count for load in loads), "errors")}


def combine_rounds(rounds: Sequence[Figures], label: str) -> Metric:
    """Return the total of a count, a percentile of all samples, or the median of any other figure."""
    first, metrics = rounds[0][label], [one[label] for one in rounds]
    if latencies := [one.source for one in metrics if one.source]:
        pooled = Latency.pooled(latencies)
        return replace(first, value=getattr(pooled, first.name.rpartition(".")[2]), samples=pooled.count, source=pooled)
    values = [one.value for one in metrics if not math.isnan(one.value)]
    return replace(first, value=sum(values) if first.unit is Unit.COUNT else median(values or [math.nan]))


def _ratio(ours: Sequence[Figures], theirs: Sequence[Figures], label: str) -> float:
    """Compare percentiles over all samples, so that one slow round counts, and other figures round by round."""
    if ours[0][label].source:
        return combine_rounds(ours, label).value / (combine_rounds(theirs, label).value or math.nan)
    return median_ratio((one[label].value for one in ours), (one[label].value for one in theirs))


def paired_results(title: str, rounds: FiguresBySystem, notes: Sequence[str], intact: bool) -> Results:
    """Return the results of a section whose rounds compute their own figures."""
    values = {
        first.name: {system: [one[label].value for one in own] for system, own in rounds.items() if label in own[0]}
        for label, first in rounds[RAYRAFT][0].items()
    }
    method = (
        f"latencies and their ratios cover all samples of {len(rounds[RAYRAFT])} rounds; counts are totals; other "
        "figures and ratios are medians over the rounds"
    )
    rows = Table("{system}.{figure}", "of_{system}.{figure}", keys={name: name.lower() for name in rounds}).figure_rows(
        rounds
    )
    return Results(title, rows, [method, *notes], details={"rounds": values}, intact=intact)
