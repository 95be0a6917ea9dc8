"""Store shards that have dropped the others' initial rows: ``python -m tests.releases.trimming COMMIT``."""

import lzma
import sys
from pathlib import Path

import cloudpickle
import msgspec

import rayraft
from rayraft.machine.sharding.attributes.trimming import DROP_COPIES, FIND_COPIES, TRIM_NEW_SHARD
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from tests.machine.support import saved
from tests.releases.reshard_request import Sample
from tests.replica.support import Caller, Group, ask, result_of

FILE = "trimming.msgpack.xz"


@rayraft.by_key("stock")
class Shop:
    def __init__(self) -> None:
        self.stock = {f"item {number}": [number] for number in range(12)}
        self.cash = 100

    @rayraft.command(merge=sum)
    def count(self) -> int:
        return len(self.stock)


def make(*, is_new: bool) -> Sample:
    group = Group(Shop, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller = Caller(group, leader)
    caller.run(leader, ASSIGN_SHARD, 1, 2)
    if is_new:
        caller.run(leader, TRIM_NEW_SHARD, cloudpickle.dumps({"cash": 0}))
    else:
        answers = ask(leader, FIND_COPIES, False)
        group.until(lambda: answers)
        version, copies = result_of(answers)
        caller.run(leader, DROP_COPIES, version, [(row, digest) for row, digest, _ in copies])
    return Sample(leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1), saved(leader.machine))


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    samples = {"new": make(is_new=True), "stored": make(is_new=False)}
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(samples)))
