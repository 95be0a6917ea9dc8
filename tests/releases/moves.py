"""Store two shards in the middle of a move: their snapshots, and the commands that they applied afterwards."""

import lzma
import sys
from typing import Any

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.sharding.moves.commands import END_RECEIVING, STORE_PAGE
from tests.machine.shards import Shards
from tests.machine.support import run, saved
from tests.releases.calls import HERE, PROGRAMS, commit

SAMPLE_NAME = "moves.msgpack.xz"
USERS = [f"user-{number}" for number in range(40)]


def make_sample() -> dict[str, Any]:
    from mail import Mail

    shards = Shards(Mail, 2)
    for user in USERS:  # the shards meet the classes in opposite orders
        for content in ("hello", 7)[:: 1 if shards.owner(user) is shards.machines[0] else -1]:
            shards.call("send", user, content)
    stray = next(user for user in USERS if shards.owner(user) is shards.machines[0])
    run(
        shards.machines[0], "forward", stray, next(each for each in "abcd" if shards.owner(each) is shards.owner(stray))
    )
    inboxes = {user: shards.call("inbox", user) for user in USERS}
    steps = shards.steps(1)
    next(step for step in steps if step.method == END_RECEIVING)
    snapshots, log = [saved(machine) for machine in shards.machines], []
    log.append((0, encode_call(END_RECEIVING, (1, True, 0), {})))
    for step in steps:
        if step.method == END_RECEIVING and any(STORE_PAGE.encode() in call for _, call in log):
            break
        if not step.is_query:
            log.append((step.group, encode_call(step.method, step.args, {})))
    digests = [machine.digest() for machine in shards.machines]
    return {"snapshots": snapshots, "log": log, "digests": digests, "inboxes": inboxes}


if __name__ == "__main__":
    sys.path.insert(0, str(PROGRAMS / "mail"))
    path = HERE / commit()[:7] / SAMPLE_NAME
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(make_sample())))
