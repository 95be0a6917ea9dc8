"""Run a single node in a process of its own, with everything that it has in a group except Ray. It can lose its disk.

It prints a line for each change of its state, for every acknowledged number, and for every refusal. `support.Solo` runs
it.
"""

import itertools
import os
import sys
import threading
from typing import Any

import msgspec

from rayraft.lab.chaos.sync_errors import fail_next_sync
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import Status, encode_open_session, encode_request
from rayraft.ray.process import disk_monitor, lifecycle, loop
from rayraft.ray.process.service import NodeService
from rayraft.ray.spec import NodeSpec, NodeState
from rayraft.storage.log import rocks_store
from tests.disks.support import Order, solo_spec


def say(*words: Any) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())  # in one piece, because several threads print


def come_up(spec: NodeSpec) -> NodeService:
    solo = NodeService(spec)
    if solo.report().state is NodeState.BLANK:
        solo.format("c1", (1,))
        solo.seal()
    report = solo.report()
    say("state", report.state.value, type(report.error).__name__, " ".join(str(report.error).split()))
    ever = threading.Event()
    while solo.report().state is not NodeState.RUNNING:  # it may start by itself
        ever.wait(0.02)
    say("state", "running")
    solo.campaign()
    return solo


def write(solo: NodeService, order: Order) -> None:
    """Add one number after another without end. Repeat those that are refused."""
    nonce = 1
    while (answer := solo.submit(encode_open_session(nonce, 0)))[0] != Status.OK:
        nonce += 1
    session = int.from_bytes(answer[1:], "little")
    for number in itertools.count(1):
        if number == order.fail_sync_after:
            fail_next_sync(os.getpid())
        command = encode_call("add", (f"{order.prefix}{number}", bytes(order.padding)), {})
        while (answer := solo.submit(encode_request(session, number, number - 1, [command])))[0] != Status.OK:
            say("refused", Status(answer[0]).name, " ".join(answer[1:].decode(errors="replace").split()))
            threading.Event().wait(0.05)
        say("done", f"{order.prefix}{number}")
        if order.snapshot_every and number % order.snapshot_every == 0:
            replica = solo.report().replica
            say("snapshot", replica.snapshot if replica else 0)
        if number == order.count:
            say("idle", 0)
            threading.Event().wait()


def main() -> None:
    order = msgspec.json.decode(sys.argv[1], type=Order)
    lifecycle.EXIT_AFTER_FAILURE_SECONDS = loop.EXIT_AFTER_FAILURE_SECONDS = 0.3
    disk_monitor.POLL_SECONDS = 0.1
    rocks_store.MIN_FILED_BYTES = order.min_filed_bytes
    write(come_up(solo_spec(order)), order)


if __name__ == "__main__":
    main()
