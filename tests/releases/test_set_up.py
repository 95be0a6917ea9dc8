"""A stored snapshot still gives a new process the settings of its class's constructor."""

import decimal
import io
import lzma
from pathlib import Path

import pytest

from rayraft.machine.objects import ObjectMachine
from tests.releases.set_up import FILE, Till


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_marked_snapshot_sets_up_the_process(path: Path) -> None:
    with decimal.localcontext(prec=28):
        machine = ObjectMachine(Till, blank=True)
        machine.restore(io.BytesIO(lzma.decompress(path.read_bytes())))
        assert machine.instance.obj.split(7) == ["0.3333", "0.1429"]
