"""Measure how often the simulator detects each planted bug, and record the rates in tests/museum.md.

`python -m tests.simulation.museum` measures the bugs that the page lacks. Name bugs, or pass ``--all``, to measure them
again.
"""

from __future__ import annotations

import logging
import multiprocessing
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from rayraft.lab.simulation import SimulationFailed
from tests.raft.test_mutations import BUGS as CORE_TEST_BUGS
from tests.simulation import archive_mutations, feature_mutations, mixed_mutations, mutations, sync_mutations  # noqa: F401
from tests.simulation.named_tests import NAMED_TESTS, name_of
from tests.simulation.pinned_seeds import PINNED_SEEDS
from tests.simulation.support import PLANTED_BUGS

PAGE = Path(__file__).parents[1] / "museum.md"
MEASURED_DETECTIONS = 6
MAX_RUNS = 600
MAX_RUNS_WITH_NAMED_TEST = 60


class Rate(NamedTuple):
    detections: int
    runs: int
    invariant: str = ""  # the one that was violated most often

    @property
    def value(self) -> float:
        return self.detections / self.runs


def measure(name: str, detections: int = MEASURED_DETECTIONS, max_runs: int | None = None) -> Rate:
    """Plant a bug, and run seeds from 0 until it has been detected ``detections`` times."""
    bug, violations = PLANTED_BUGS[name], Counter[str]()
    max_runs = max_runs or (MAX_RUNS_WITH_NAMED_TEST if name in NAMED_TESTS else MAX_RUNS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.getLogger("rayraft"), "disabled", True)
        bug.plant(patch)
        for runs in range(1, max_runs + 1):
            try:
                bug.scenario(runs - 1)
            except SimulationFailed as failure:
                if isinstance(failure.violation.__cause__, AttributeError | NameError | TypeError):
                    raise AssertionError(f"the patch of {name} does not fit the code") from failure
                if failure.violation.name in (bug.invariants or [failure.violation.name]):
                    violations[failure.violation.name] += 1
            if violations.total() == detections:
                break
    return Rate(violations.total(), runs, max(violations, key=violations.__getitem__, default=""))


def recorded_rates() -> dict[str, Rate]:
    rows = re.findall(r"^\| `(\w+)` \|.*\| (.*) \| (\d+) of (\d+) \|$", PAGE.read_text(), re.MULTILINE)
    return {name: Rate(int(detections), int(runs), invariant) for name, invariant, detections, runs in rows}


def page(rates: Mapping[str, Rate]) -> str:
    return "".join(
        f"{line}\n" for line in _lines({name: rates[name] for name in sorted(PLANTED_BUGS) if name in rates})
    )


def _lines(rates: Mapping[str, Rate]) -> Iterator[str]:
    detected = sum(rate.detections > 0 for rate in rates.values())
    yield from (
        "# Planted bugs",
        "",
        "The tests plant each of these bugs in the real code, to show that they would find it there.",
        "`python -m tests.simulation.museum` writes this page.",
        "",
        "## Detected by the simulator",
        "",
        f"Random runs detect {detected} of these {len(rates)} bugs. Each bug is run from seed 0 until it has been",
        f"detected {MEASURED_DETECTIONS} times. `tests/simulation/test_mutations.py` fails when the rates fall.",
        "",
        "| Bug | What goes wrong | Violated invariant | Runs that detect it |",
        "| --- | --- | --- | ---: |",
    )
    for name, rate in rates.items():
        description = " ".join((PLANTED_BUGS[name].plant.__doc__ or "").split())
        yield f"| `{name}` | {description} | {rate.invariant} | {rate.detections} of {rate.runs} |"
    yield from (
        "",
        "## Also caught by a named test",
        "",
        f"Random runs rarely show these bugs, so only {MAX_RUNS_WITH_NAMED_TEST} seeds are tried with each.",
        "",
        "| Bug | Test |",
        "| --- | --- |",
        *(f"| `{name}` | `{name_of(test)}` |" for name, test in NAMED_TESTS.items()),
        "",
        "## Caught by a pinned seed",
        "",
        "`tests/simulation/test_pinned_seeds.py` shows that each seed passes, and fails with its bug planted.",
        "",
        "| Bug | What goes wrong | Seed |",
        "| --- | --- | ---: |",
        *(f"| `{each.plant.__name__}` | {each.plant.__doc__} | {each.seed} |" for each in PINNED_SEEDS),
        "",
        "## Caught by a test of the Raft core",
        "",
        "`tests/raft/test_mutations.py` plants each of these bugs and shows that the named test fails.",
        "",
        "| Bug | What goes wrong | Test |",
        "| --- | --- | --- |",
        *(f"| {bug.name} | {bug.wrong} | `{name_of(bug.test)}` |" for bug in CORE_TEST_BUGS),
    )


def main(arguments: list[str]) -> None:
    rates = {} if arguments == ["--all"] else recorded_rates()
    names = [name for name in PLANTED_BUGS if name not in rates or name in arguments]
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        for name, rate in zip(names, pool.map(measure, names), strict=True):
            print(f"{rate.detections} of {rate.runs:<4} {name}", flush=True)
            rates[name] = rate
            PAGE.write_text(page(rates))
    PAGE.write_text(page(rates))


if __name__ == "__main__":
    main(sys.argv[1:])
