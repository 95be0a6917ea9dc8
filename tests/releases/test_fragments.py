"""A request that a release has left incomplete in a snapshot is completed by that release's log."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft import KeyValue
from rayraft.raft.types import Entry
from tests.machine.support import replicated
from tests.releases.fragments import FILE, VALUE


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_fragments_are_reassembled(path: Path) -> None:
    snapshot, entry = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=tuple[bytes, Entry])
    machine = replicated(KeyValue)
    machine.restore(io.BytesIO(snapshot))
    assert machine.services.owner.get("k") is None
    machine.apply(entry)
    assert machine.services.owner.get("k") == VALUE
