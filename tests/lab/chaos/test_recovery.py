"""The nemesis tells a node that resumes from its disk from one that is rebuilt or stays away."""

from pathlib import Path

import pytest

from rayraft.lab.chaos import nemesis
from rayraft.lab.chaos.schedule import Fault, FaultKind
from tests.lab.chaos.support import ScriptedGroup


@pytest.mark.parametrize(
    ("successor", "error"),
    [(2, ""), (4, "a node was rebuilt although its disk is intact"), (None, "the nodes of m2 did not resume")],
)
def test_machine_replacement_reports_an_error_unless_the_same_node_resumes_from_its_disk(
    successor: int | None, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nemesis, "RECOVERY_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(nemesis, "FRESH_SECONDS", 0.0)
    fault = Fault(1, FaultKind.MACHINE_REPLACED, delay=0.0, seconds=0.0, target_selection_seed=0)
    injection = nemesis.Nemesis(ScriptedGroup(tmp_path, successor)).run_fault(fault)
    assert not injection.failed
    assert injection.recovery_error.startswith(error)
    assert bool(injection.recovery_error) == bool(error)
