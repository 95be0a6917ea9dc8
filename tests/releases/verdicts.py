"""Store a log that records a false guard as an outcome: ``python -m tests.releases.verdicts COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

import rayraft
from rayraft.machine.checks.packages import InstalledPackages
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.raft.types import Entry, NodeId
from tests.replica.support import Caller, Group

FILE = "verdicts.msgpack.xz"


class DelayQueue:
    def __init__(self) -> None:
        self.jobs: list[tuple[float, str]] = []

    @rayraft.command
    def put(self, job: str, delay: float) -> None:
        self.jobs.append((rayraft.wall_time() + delay, job))

    @rayraft.command(when=lambda self: self.jobs[0][0] <= rayraft.wall_time())
    def take(self) -> str:
        return self.jobs.pop(0)[1]


class RecordingGroup(Group):
    def make_machine(self, node: NodeId) -> ReplicatedMachine:
        machine = super().make_machine(node)
        machine.record_outcomes(lambda: InstalledPackages({}))
        return machine


def make() -> list[Entry]:
    group = RecordingGroup(DelayQueue, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller = Caller(group, leader)
    for call in ["put", "a", 1], ["put", "b", 1], ["take"], ["take"]:
        group.until(caller.submit(leader, *call).__len__)
        if call == ["take"]:
            group.rest(1.5)
    return leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
