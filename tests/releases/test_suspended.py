"""Suspended workflows and schedules continue on a later Python. These tests need neither Ray nor rocksdict."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.releases import suspended

HERE = Path(__file__).parent
WITHOUT_SOURCE = HERE / "4370ee6" / suspended.FILE  # from Python 3.11
WITH_SOURCE = sorted({*HERE.glob(f"*/{suspended.FILE}")} - {WITHOUT_SOURCE})
EXPECTED = {
    "deliver": [True, "before", [20, "before"], [0, 0], "7", ["released", "before"], ["go", "after"]],
    "sort": [[[[1, "before"], "go"], ["thread", "before"]], ["end", "after"]],
    "next": "2027-01-01 00:00:00+00:00",
    "tick": ["counted", "after"],
}
pytestmark = pytest.mark.long


def resume(path: Path, mode: str) -> dict[str, Any]:
    command = sys.executable, "-m", suspended.__name__, mode, path
    return json.loads(subprocess.check_output(command, cwd=HERE.parents[1], timeout=240))


def check_continued(found: dict[str, Any], kind: str) -> None:
    assert {name: found[f"{kind}/{name}"] for name in EXPECTED} == EXPECTED
    assert "Refused: 7" in found[f"{kind}/lose"]
    assert "<dynamic-code>" not in found[f"{kind}/lose"]


def check_refused(found: dict[str, Any], kind: str) -> None:
    for name in (*suspended.WORKFLOWS, "tick"):
        assert "finish or replace it under rayraft 2.0.0 and the old Python" in found[f"{kind}/{name}"]
    assert f"every run of the schedule 'yearly {kind}' fails" in found[f"{kind}/next"]


@pytest.mark.parametrize("path", WITH_SOURCE, ids=lambda path: path.parent.name)
def test_runs_continue_without_their_program(path: Path) -> None:
    found = resume(path, "resume")
    for kind in suspended.KINDS:
        check_continued(found, kind)
        assert "parcels.py" in found[f"{kind}/lose"]
        assert "line 38, in hand_over\n    raise Refused(parcel.label.name)" in found[f"{kind}/lose"]


def test_older_bytecode_continues_with_its_module_and_the_other_runs_fail_alone() -> None:
    found = resume(WITHOUT_SOURCE, "import")
    check_continued(found, "module")
    check_refused(found, "script")


def test_older_bytecode_that_has_failed_continues_with_the_functions_of_its_script() -> None:
    check_continued(resume(WITHOUT_SOURCE, "replace"), "script")
