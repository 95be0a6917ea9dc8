"""The edits in a snapshot, and the outlines in a logged call, still let an older caller's argument in."""

import io
import lzma
from pathlib import Path

import msgspec
import pytest

from rayraft.machine.wire.requests import encode_request
from tests.machine.support import Log, value
from tests.model.processes import separate_processes
from tests.releases.callers import FILE, Sample
from tests.releases.edits import new_node


@pytest.mark.parametrize("path", sorted(Path(__file__).parent.glob(f"*/{FILE}")), ids=lambda path: path.parent.name)
def test_argument_keeps_a_removed_field_and_gets_a_new_one(path: Path) -> None:
    sample = msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=Sample)
    with separate_processes():
        log = Log(machine := new_node(sample.founding))
        machine.restore(io.BytesIO(sample.snapshot))
        log.rules, log.index = sample.rules, 3
        [(_, answer)] = log.commit(encode_request(log.open_session(8), 1, 0, [sample.call]))
        assert value(answer) == {"name": "first", "note": "old", "tags": []}
