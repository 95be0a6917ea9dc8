"""Store a first shard with a reshard request and a hold: ``python -m tests.releases.reshard_request COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec
from msgspec.structs import replace

from rayraft.machine.sharding.commands import ASSIGN_SHARD, REPORT_RESHARD, RESHARD_REQUEST
from rayraft.machine.sharding.reshard_request import ReshardRequest
from rayraft.machine.sharding.routing_table import HOLD_TABLE, ROUTING_TABLE, decode_stored_table, encode_table
from rayraft.raft.types import Entry
from tests.machine.support import saved
from tests.replica.support import Caller, Group
from tests.sharding.support import Diary

FILE = "reshard_request.msgpack.xz"


class Sample(msgspec.Struct):
    entries: list[Entry]
    snapshot: bytes


def make() -> Sample:
    group = Group(Diary, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller = Caller(group, leader)
    for method, arguments in (
        (ASSIGN_SHARD, (0, 2)),
        (HOLD_TABLE, ("a client", 300_000)),
        (RESHARD_REQUEST, (ReshardRequest(id="first", cluster_id="cluster", shards=3, previous=2).encode(),)),
        (REPORT_RESHARD, ("first", "a process", False, {"phase": "moving keys", "slots_left": 7})),
        (ROUTING_TABLE, (0, encode_table(replace(decode_stored_table(b"", 2), version=1)), "a process")),
    ):
        group.until(caller.submit(leader, method, *arguments).__len__)
    return Sample(leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1), saved(leader.machine))


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
