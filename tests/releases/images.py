"""Store a log with the digest of a state that holds an image: ``python -m tests.releases.images COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

from rayraft.raft.types import Entry
from tests.replica.faults.test_replayed_digests import Tables
from tests.replica.support import compare
from tests.replica.test_agreement import Agreeing

FILE = "images.msgpack.xz"


def make() -> list[Entry]:
    group = Agreeing(Tables, voters=(1,))
    group.call("note")
    compare(group)
    log = group.elect().raft.log
    return log.entries(1, 1 << 20, log.last + 1)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
