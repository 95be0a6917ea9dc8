"""Run many seeds on all cores, and print the progress, the totals and the traces of failed runs."""

import logging
import multiprocessing
import os
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field, replace
from itertools import repeat

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn
from rich.table import Table

from rayraft.errors import RayraftError
from rayraft.lab.simulation.features import INGREDIENTS, SUPPORTED_PAIRS, ingredients_of, random_features, with_features
from rayraft.lab.simulation.plan import Feature, Plan, display_name, random_plan
from rayraft.lab.simulation.record import FeaturePair
from rayraft.lab.simulation.run import Report, Simulation, SimulationFailed

MAX_PRINTED_FAILURE_TRACES = 3
# The `Report` fields that are summed over all runs, with their display names.
SUMMED_REPORT_FIELDS = {
    "simulated_seconds": "simulated seconds",
    "commits": "commits",
    "acknowledged": "acknowledged commands",
    "reads": "linearizable reads",
    "terms": "elections won",
    "snapshots_installed": "snapshots installed",
}
SEEDS_PER_TASK = 5  # seeds handed to a worker process at a time
NOTHING = "none"  # stands for an empty list of features and faults
# The features that each option requires, and those that it leaves to the seed.
PRESETS: dict[str, tuple[set[Feature], set[Feature]]] = {
    "core": (set(), set()),
    "workers": ({Feature.COORDINATION}, set()),
    "sharded": ({Feature.SHARDS, Feature.TWO_OPERATORS}, set()),
    "archive": ({Feature.ARCHIVE}, {Feature.UPGRADES, Feature.POISON_COMMANDS, Feature.TWO_OPERATORS}),
    "disk": ({Feature.DISK}, set()),
}


@dataclass(frozen=True, slots=True)
class Setting:
    """The simulation options shared by a batch of seeds. If ``nodes`` is None, each seed picks a group size."""

    nodes: int | None = None
    seconds: float = 20.0
    presets: tuple[str, ...] = ()
    is_mixed: bool = False  # the seed adds any other features, as it does without a preset
    only: tuple[str, ...] = INGREDIENTS  # the features and faults that may stay

    def plan(self, seed: int) -> Plan:
        required = {feature for name in self.presets for feature in PRESETS[name][0]}
        optional = random_features(seed)
        if self.presets and not self.is_mixed:
            optional &= {feature for name in self.presets for feature in PRESETS[name][1]}
        nodes = self.nodes or (3 if Feature.SHARDS in required | optional else None)
        return with_features(random_plan(seed, nodes, self.seconds), required, optional, self.only)

    def replay_command(self, seed: int) -> str:
        """Return the command line that replays one seed."""
        options = [f"--seed {seed}"]
        if self.nodes:
            options.append(f"--nodes {self.nodes}")
        options += [f"--seconds {self.seconds:g}", *(f"--{name}" for name in self.presets)]
        if self.presets and self.is_mixed:
            options.append("--mixed")
        if self.only != INGREDIENTS:
            options.append(f"--only {','.join(self.only) or NOTHING}")
        return f"rayraft simulate {' '.join(options)} --trace"


@dataclass(frozen=True, slots=True)
class Failure:
    """A run that violated ``invariant``. ``story`` is the failure message, including the end of the trace."""

    seed: int
    invariant: str
    story: str


@dataclass(frozen=True, slots=True)
class Outcome:
    result: Report | Failure
    cpu_seconds: float


@dataclass(slots=True)
class CampaignTotals:
    """Totals over the runs that passed, and a list of the runs that failed."""

    runs: int = 0
    cpu_seconds: float = 0.0
    report_field_sums: Counter[str] = field(default_factory=Counter)  # by `Report` field name
    fault_counts: Counter[str] = field(default_factory=Counter)
    pair_counts: Counter[FeaturePair] = field(default_factory=Counter)  # runs in which a pair met under a fault
    failures: list[Failure] = field(default_factory=list)

    @property
    def simulated_seconds_per_cpu_second(self) -> float:
        """Simulated seconds per CPU second."""
        return self.report_field_sums["simulated_seconds"] / self.cpu_seconds if self.cpu_seconds else 0.0

    def add(self, outcome: Outcome) -> None:
        self.runs += 1
        if isinstance(outcome.result, Failure):
            self.failures.append(outcome.result)
            return
        self.cpu_seconds += outcome.cpu_seconds
        self.report_field_sums.update({name: getattr(outcome.result, name) for name in SUMMED_REPORT_FIELDS})
        self.fault_counts.update(outcome.result.faults)
        self.pair_counts.update(outcome.result.pairs)


def run_seed(seed: int, setting: Setting) -> Outcome:
    started, disabled = time.process_time(), logging.root.manager.disable
    logging.disable(logging.WARNING)  # nodes log warnings about the injected faults
    try:
        result: Report | Failure = Simulation(setting.plan(seed)).run()
    except SimulationFailed as failed:
        result = Failure(seed, failed.violation.name, str(failed))
    except Exception:  # in code that runs outside a node, such as a restore
        result = Failure(seed, "no unexpected error", traceback.format_exc())
    finally:
        logging.disable(disabled)
    return Outcome(result, time.process_time() - started)


def reduce_failure(failure: Failure, setting: Setting) -> Setting:
    """Return a setting whose run violates the same invariant, and does not if any one feature or fault is removed."""

    def fails_with(names: Sequence[str]) -> bool:
        result = run_seed(failure.seed, replace(setting, only=tuple(names))).result
        return isinstance(result, Failure) and result.invariant == failure.invariant

    def remaining(names: Sequence[str]) -> list[str]:
        return ingredients_of(replace(setting, only=tuple(names)).plan(failure.seed))

    kept = ingredients_of(setting.plan(failure.seed))
    # Each removal changes the timing of the other faults, so one at a time may get stuck. Try large ones first.
    for candidate in ([], *([name] for name in kept), kept[: len(kept) // 2], kept[len(kept) // 2 :]):
        if fails_with(candidate):
            kept = remaining(candidate)
            break
    tried: list[str] = []
    while tried != kept:
        tried = kept
        for name in tried:
            if name in kept and fails_with(others := [other for other in kept if other != name]):
                kept = remaining(others)
    return replace(setting, only=tuple(kept))


def run_seeds(seeds: Sequence[int], setting: Setting, *, jobs: int | None = None) -> Iterator[Outcome]:
    """Run the seeds in ``jobs`` processes (default: one per core), and yield the outcomes in order."""
    jobs = min(jobs or os.cpu_count() or 1, len(seeds))
    if jobs <= 1:
        yield from (run_seed(seed, setting) for seed in seeds)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _exit_with_parent) as pool:
        yield from pool.map(run_seed, seeds, repeat(setting), chunksize=SEEDS_PER_TASK)


def _exit_with_parent() -> None:
    """The pool's workers would wait for work forever if their parent is killed."""

    def watch() -> None:
        if (parent := multiprocessing.parent_process()) is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


# --- console output ---------------------------------------------------------------------------------------------------


def print_trace(seed: int, setting: Setting) -> int:
    """Run one seed and print its trace. Return the exit code: 0 if all invariants held, otherwise 1."""
    simulation = Simulation(setting.plan(seed))
    trace = simulation.trace
    print(simulation.plan.describe())
    try:
        report = simulation.run()
    except SimulationFailed as failure:
        print(f"{trace.text()}\n=> {failure.violation}")
        return 1
    except Exception:
        print(trace.text())
        raise
    print(
        f"{trace.text()}\n=> all invariants held: {report.acknowledged} commands acknowledged, {report.reads} reads, "
        f"{report.terms} leader{'s' * (report.terms != 1)}, "
        f"converged {report.recovery:.2f} s after healing; digest {report.digest}"
    )
    return 0


def run_with_progress(
    seeds: Sequence[int], setting: Setting, jobs: int | None, out: Console, err: Console
) -> CampaignTotals:
    """Run the seeds, showing progress on ``err`` and results on ``out``.

    After Ctrl-C or the death of a worker, print the totals so far and then raise KeyboardInterrupt or RayraftError.
    """
    totals = CampaignTotals()
    try:
        _run_and_count(seeds, setting, jobs, totals, out, err)
    except BrokenProcessPool:
        raise RayraftError(
            "a worker process was killed, perhaps for lack of memory. Lower --jobs or --seconds, and continue with "
            f"--from {seeds[totals.runs]}"
        ) from None
    finally:
        _print_summary(totals, setting, out)
        if totals.runs < len(seeds):
            _print_plain(out, f"unfinished: only {totals.runs} of {len(seeds)} seeds were run")
    return totals


def _run_and_count(
    seeds: Sequence[int], setting: Setting, jobs: int | None, totals: CampaignTotals, out: Console, err: Console
) -> None:
    columns = "seeds", BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), "{task.fields[note]}"
    with Progress(*columns, console=err, disable=not err.is_terminal) as progress:
        task = progress.add_task("", total=len(seeds), note="")
        for outcome in run_seeds(seeds, setting, jobs=jobs):
            totals.add(outcome)
            if isinstance(outcome.result, Failure) and len(totals.failures) <= MAX_PRINTED_FAILURE_TRACES:
                _print_failure(outcome.result, setting, out)
            speed = totals.simulated_seconds_per_cpu_second
            note = f"{speed:.0f} simulated s per CPU second, {len(totals.failures)} failed"
            progress.update(task, advance=1, note=note)


def _print_summary(totals: CampaignTotals, setting: Setting, out: Console) -> None:
    _print_totals(totals, out)
    if totals.runs > 1 and (setting.is_mixed or not setting.presets):
        _print_pairs(totals, out)
    if totals.failures:
        failed = ", ".join(f"{failure.seed} ({failure.invariant})" for failure in totals.failures)
        _print_plain(out, f"failed seeds: {failed}")


def _print_plain(out: Console, text: str) -> None:
    out.print(text, markup=False, highlight=False, soft_wrap=True)


def _print_failure(failure: Failure, setting: Setting, out: Console) -> None:
    _print_plain(out, f"{failure.story}\nto replay: {setting.replay_command(failure.seed)}")
    _print_plain(out, f"reduced:   {reduce_failure(failure, setting).replay_command(failure.seed)}\n")


def _print_pairs(totals: CampaignTotals, out: Console) -> None:
    features, counts = list(Feature), totals.pair_counts
    width = len(str(max(10, *counts.values(), 0))) + 1
    lines = ["Runs in which two features were at work during the same faults (-: not supported together)"]
    for row, feature in enumerate(features):
        pairs = [frozenset((feature, other)) for other in features[:row]]
        cells = "".join(f"{counts[pair] if pair in SUPPORTED_PAIRS else '-':>{width}}" for pair in pairs)
        lines.append(f"{row + 1:>2} {feature.value:<15}{cells}")
    lines.append(" " * 18 + "".join(f"{column:>{width}}" for column in range(1, len(features))))
    lines.append(f"{len(SUPPORTED_PAIRS & counts.keys())} of {len(SUPPORTED_PAIRS)} supported pairs are covered")
    _print_plain(out, "\n".join(lines))


def _print_totals(totals: CampaignTotals, out: Console) -> None:
    table = Table(title=f"{totals.runs} run{'s' * (totals.runs != 1)}, {len(totals.failures)} failed")
    table.add_column("runs that passed")
    table.add_column("total", justify="right")
    table.add_row("CPU seconds", f"{totals.cpu_seconds:,.1f}")
    table.add_row("simulated seconds per CPU second", f"{totals.simulated_seconds_per_cpu_second:.1f}")
    for name, title in SUMMED_REPORT_FIELDS.items():
        table.add_row(title, f"{totals.report_field_sums[name]:,.0f}")
    table.add_section()
    for fault, count in sorted((display_name(kind), count) for kind, count in totals.fault_counts.items()):
        table.add_row(fault, f"{count:,}")
    out.print(table)
