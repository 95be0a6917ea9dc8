"""Logs and snapshots keep the queries that run as commands, and the effects of their calls."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from tests.machine.support import Log, replicated
from tests.releases.writers import FILE, Sample, Tickets


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_log_and_snapshot_with_a_writing_query_open(path: Path) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    log = Log(replayed := replicated(Tickets))
    log.rules = sample.rules
    log.open_session()
    assert [answer for request in sample.requests for _, answer in log.commit(request)] == sample.replies
    restored = replicated(Tickets)
    restored.restore(io.BytesIO(sample.snapshot))
    for machine in (replayed, restored):
        assert (machine.services.owner.count, machine.queries.query_check.writers()) == (12, ["take"])
