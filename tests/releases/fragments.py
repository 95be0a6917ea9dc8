"""Store a snapshot between two fragments, and the next entry: ``python -m tests.releases.fragments COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

from rayraft import KeyValue
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import FRAGMENT_RULES, CommandBatch, Fragment, encode_batch, encode_request
from rayraft.raft.types import Entry, EntryKind
from tests.machine.support import replicated, saved

FILE = "fragments.msgpack.xz"
VALUE = bytes(range(200))


def sample() -> tuple[bytes, Entry]:
    machine = replicated(KeyValue)
    machine.sessions.open(7)
    request = encode_request(7, 1, 0, [encode_call("put", ("k", VALUE), {})])
    fragments = Fragment(0, len(request), request[:100]), Fragment(100, len(request), request[100:], 1)
    first, last = (encode_batch(CommandBatch(0, each, rules=FRAGMENT_RULES)) for each in fragments)
    machine.apply(Entry(2, 1, EntryKind.COMMAND, first))
    return saved(machine), Entry(3, 1, EntryKind.COMMAND, last)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(sample())))
