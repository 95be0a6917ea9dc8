"""A stored reshard request keeps its target and its driver, and a stored hold stays in force."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.sharding.reshard_request import decode_request
from rayraft.machine.sharding.routing_table import decode_table
from tests.machine.support import replicated
from tests.releases.reshard_request import FILE, Sample
from tests.sharding.support import Diary


@pytest.mark.parametrize("source", ["log", "snapshot"])
@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_stored_request_and_hold_open_whole(path: Path, source: str) -> None:
    sample, machine = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample), replicated(Diary)
    if source == "log":
        for entry in sample.entries:
            machine.apply(entry)
    else:
        machine.restore(io.BytesIO(sample.snapshot))
    shard = machine.services.shard
    request = decode_request(shard.request)
    assert (request.shards, request.driver, request.slots_left, request.is_running) == (3, "a process", 7, True)
    assert ([*shard.holds], decode_table(shard.table).version) == (["a client"], 1)
