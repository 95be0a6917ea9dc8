"""A stored log gets the same times and random values in every later version."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from tests.machine.support import replicated
from tests.releases.ambient import FILE, Sample, Stamps


@pytest.mark.parametrize("is_from_snapshot", [False, True])
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_replay_reads_the_same_clocks_and_random_values(path: Path, is_from_snapshot: bool) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    machine, applied = replicated(Stamps), 0
    if is_from_snapshot:
        machine.restore(io.BytesIO(sample.snapshot))
        applied = sample.snapshot_index
    for entry in sample.entries:
        if entry.index > applied:
            machine.apply(entry)
    assert machine.services.owner.values == sample.values
