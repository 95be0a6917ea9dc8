"""Store a log with a comparison of a state that has a large dict: ``python -m tests.releases.comparisons COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

import rayraft
from rayraft.raft.types import Entry
from tests.replica.support import Caller, Group, compare

FILE = "comparisons.msgpack.xz"


def make() -> list[Entry]:
    group = Group(rayraft.KeyValue, voters=(1,), digest_entries=1000)
    leader = group.elect()
    leader.timing.log_time.start()
    values = [1, 0.5, float("nan"), "text", b"bytes", None, {"field": [1, 2]}]
    Caller(group, leader).run(leader, "put_many", {f"key{number}": each for number, each in enumerate(values * 50)})
    compare(group)
    return leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
