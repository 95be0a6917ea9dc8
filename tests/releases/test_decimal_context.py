"""A stored snapshot still gives a new process the decimal context that a command has set."""

import decimal
import lzma
from pathlib import Path

import pytest

from tests.machine.support import restored, run
from tests.releases.decimal_context import FILE, Calculator


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_snapshot_restores_the_precision_and_the_traps(path: Path) -> None:
    with decimal.localcontext():
        machine = restored(Calculator, lzma.decompress(path.read_bytes()))
        assert run(machine, "divide", 2, 3) == "0.667"
        with pytest.raises(decimal.FloatOperation):
            run(machine, "divide", 0.5, 3)
