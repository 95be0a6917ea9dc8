"""Every later version computes the checksums of results that a stored log records, or it would refuse that log."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.checks.packages import InstalledPackages
from tests.machine.support import replicated
from tests.releases.results import FILE, Results, Sample, results


@pytest.mark.parametrize("is_from_snapshot", [False, True])
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_replay_computes_the_logged_checksum(path: Path, is_from_snapshot: bool) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    machine, applied = replicated(Results), 0
    machine.record_outcomes(lambda: InstalledPackages({}))
    if is_from_snapshot:
        machine.restore(io.BytesIO(sample.snapshot))
        applied = sample.snapshot_index
    for entry in sample.entries:
        if entry.index > applied:
            machine.apply(entry)
    chain = machine.observer.results
    assert len(chain.history) > len(results())
    assert (chain.latest.entry, chain.latest.exact) == (chain.logged.entry, chain.logged.exact)
