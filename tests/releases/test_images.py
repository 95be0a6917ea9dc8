"""A replay reproduces both parts of the digest that a stored log records for a state with an image."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.hashing.graph import DIGEST_SIZE
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.faults.divergence import TaggedVerdict
from tests.machine.support import replicated
from tests.releases.images import FILE
from tests.replica.faults.test_replayed_digests import Tables


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_logged_digest_with_an_image_still_verifies(path: Path) -> None:
    entries = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[Entry])
    [data] = [entry.data for entry in entries if entry.kind is EntryKind.DIGEST and entry.data]
    verdict = msgspec.msgpack.decode(data, type=TaggedVerdict)
    machine = replicated(Tables)
    for entry in entries[: verdict.index]:
        machine.apply(entry)
    _, logged = verdict.reports[1]
    assert len(logged) == 2 * DIGEST_SIZE
    assert machine.digests.for_comparison()[:-1] == logged
