"""Store the log of a shard that has refused and reverted stray writes, and its final snapshot."""

import lzma
import sys
from typing import Any

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.wire.requests import encode_request
from tests.machine.support import saved
from tests.releases.calls import HERE, PROGRAMS, commit
from tests.replica.support import Caller, Group

SAMPLE_NAME = "stray_writes.msgpack.xz"
ANN, NEAR, FAR = "user-1", "user-2", "user-0"  # of two shards, the first owns all but the last


def make_sample() -> dict[str, Any]:
    from purse import Purse

    group = Group(Purse, voters=(1,))
    node = group[1]
    node.timing.log_time.start()
    caller = Caller(group, group.elect())
    caller.run(node, ASSIGN_SHARD, 0, 2)
    batches = [
        [("deposit", ANN, 100), ("deposit", NEAR, 50), ("tip", ANN, ANN)],
        [("transfer", ANN, FAR, 10), ("deposit", ANN, 1), ("transfer", ANN, NEAR, 10), ("deposit", NEAR, 1)],
        [("transfer", ANN, f"{{{ANN}}}/savings", 20), ("tip", ANN, FAR)],
    ]
    for number, batch in enumerate(batches, caller.number + 1):
        calls = [encode_call(method, tuple(args), {}) for method, *args in batch]
        node.submit(encode_request(caller.session, number, 0, calls), lambda reply: None)
        group.rest()
    entries = node.raft.log.entries(1, sys.maxsize)
    return {
        "log": [(entry.index, entry.term, int(entry.kind), entry.data) for entry in entries],
        "snapshot": saved(node.machine),
        "digest": node.machine.digest(),
    }


if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "purse"))
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(make_sample())))
