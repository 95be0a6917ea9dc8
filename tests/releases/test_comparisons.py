"""A replay reproduces the digest and the tag that a stored log records for a large state."""

import lzma
from pathlib import Path

import msgspec
import pytest

import rayraft
from rayraft.machine.hashing.tags import UNTAGGED
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.faults.divergence import TaggedVerdict
from tests.machine.support import replicated
from tests.releases.comparisons import FILE


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_a_logged_digest_still_verifies(path: Path) -> None:
    *entries, last = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[Entry])
    assert last.kind is EntryKind.DIGEST
    verdict = msgspec.msgpack.decode(last.data, type=TaggedVerdict)
    machine = replicated(rayraft.KeyValue)
    for entry in entries[: verdict.index]:
        machine.apply(entry)
    assert len(machine.services.owner._data) == 350
    logged = verdict.reports.get(1) or (UNTAGGED, verdict.digests[1])
    assert (machine.digests.comparison_tag, machine.digests.for_comparison()[:-1]) == logged
