"""A stored shard still knows the attributes that its split hook has named."""

import lzma
from pathlib import Path

import pytest

from tests.machine.support import restored, run
from tests.releases.split_attributes import FILE, BoxOffice


@pytest.mark.usefixtures("latest_rules")
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_shard_keeps_its_split_attributes(path: Path) -> None:
    machine = restored(BoxOffice, lzma.decompress(path.read_bytes()))
    assert machine.services.shard.split_attributes == ["sold"]
    assert run(machine, "sell", "ann") == (2, 2)
