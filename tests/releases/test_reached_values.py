"""Stored constants, weak references and hidden variables continue where they were."""

import lzma
from pathlib import Path

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.support import run
from tests.releases.reached_values import FILE, new_machine


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_snapshot_restores_what_the_code_reaches(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    machine = new_machine(blank=True)
    with lzma.open(path) as file:
        machine.restore(file)
    assert run(machine, "buy", "jam") == {
        "constant": True,
        "weak": [2, True, True],
        "shared": 3,
        "changed result": ["tea", "jam"],
        "default": ["tea", "jam"],
        "descriptor": 2,
        "ids": [3, 2],
        "cached method": 20,
        "context": "ann",
        "generic": "0xff",
    }
