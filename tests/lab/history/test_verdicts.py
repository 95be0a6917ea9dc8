"""Histories of real systems, with verdicts from elsewhere. `RAYRAFT_HISTORIES` names their directory."""

import csv
import os
from pathlib import Path

import pytest
from _pytest.mark import ParameterSet

from rayraft.lab.history import Verdict, check
from rayraft.lab.history.formats import read

pytestmark = pytest.mark.long

_ROOT = Path(__file__).resolve().parents[3]


def directory() -> Path:
    return Path(os.environ.get("RAYRAFT_HISTORIES") or _ROOT.parent / "shared" / "histories")


def known() -> list[ParameterSet]:
    """Return a parameter for each line of the verdicts, or one that skips the test if there are none."""
    verdicts = directory() / "verdicts.csv"
    if not verdicts.is_file():
        reason = f"no {verdicts}: set RAYRAFT_HISTORIES to the directory of recorded histories"
        return [pytest.param(Path(), False, id="absent", marks=pytest.mark.skip(reason=reason))]
    with verdicts.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return [
        pytest.param(directory() / row["history"], row["linearizable"] == "true", id=row["history"]) for row in rows
    ]


@pytest.mark.parametrize(("path", "linearizable"), known())
def test_checker_agrees_with_known_verdicts_of_real_histories(path: Path, linearizable: bool) -> None:
    recorded = read(path)
    report = check(recorded.history, recorded.model)
    assert report.verdict is (Verdict.LINEARIZABLE if linearizable else Verdict.VIOLATED), report.explain()
    assert report.operations > 10
    assert bool(report.explain()) != linearizable
