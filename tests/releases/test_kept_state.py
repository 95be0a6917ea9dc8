"""A stored global continues where it was, and a stored reference still changes its `DiskDict` value."""

import lzma
from pathlib import Path

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.support import run
from tests.releases.kept_state import FILE, new_machine


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_global_and_kept_value_are_restored(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    machine = new_machine(blank=True)
    with lzma.open(path) as file:
        machine.restore(file)
    run(machine, "place")
    assert machine.instance.obj.carts["ann"] == [1, 2]
