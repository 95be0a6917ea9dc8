"""A replay answers and declines the same streamed queries as the first run, and so runs the same commands."""

import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.keyvalue import KeyValue
from tests.machine.support import Log, replicated
from tests.releases.streamed_queries import FILE, Sample


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_log_with_streamed_queries_replays_as_it_ran(path: Path) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    log = Log(machine := replicated(KeyValue))
    log.rules = sample.rules
    log.open_session()
    assert [answer for request in sample.requests for _, answer in log.commit(request)] == sample.replies
    assert machine.digest() == sample.digest
    assert machine.services.owner.get("answered") == 5
