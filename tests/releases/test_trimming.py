"""A shard that has dropped the other shards' initial rows opens without them."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.sharding.routes import initial_shard_for_key
from tests.machine.support import replicated
from tests.releases.reshard_request import Sample
from tests.releases.trimming import FILE, Shop


@pytest.mark.parametrize("source", ["log", "snapshot"])
@pytest.mark.parametrize(("kind", "cash"), [("new", 0), ("stored", 100)])
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_trimmed_shard_opens_with_only_its_own_rows(path: Path, kind: str, cash: int, source: str) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=dict[str, Sample])[kind]
    machine = replicated(Shop)
    if source == "log":
        for entry in sample.entries:
            machine.apply(entry)
    else:
        machine.restore(io.BytesIO(sample.snapshot))
    own = {item: row for item, row in Shop().stock.items() if initial_shard_for_key(item, 2) == 1}
    assert vars(machine.machine.instance.obj) == {"stock": own, "cash": cash}
    assert machine.services.shard.trimmed_version == 0
