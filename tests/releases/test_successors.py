"""Today's code uses the successors that an earlier commit chose in an upgrade."""

import lzma
from pathlib import Path

import pytest

from tests.machine.support import restored, run
from tests.releases.calls import HERE
from tests.releases.successors import SAMPLE_NAME, run_as_script


@pytest.mark.parametrize("path", sorted(HERE.glob(f"*/{SAMPLE_NAME}")), ids=lambda path: path.parent.name)
def test_older_snapshot_accepts_arguments_whose_class_moved_from_a_script_to_a_module(path: Path) -> None:
    script = run_as_script()
    machine = restored(script["Stock"], lzma.decompress(path.read_bytes()))
    assert machine.cls.__module__ == "stock"
    assert run(machine, "add", script["Sku"]("tea")) == (2, 2)
