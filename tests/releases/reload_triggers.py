"""Store a log in which a move reloads the object: ``python -m tests.releases.reload_triggers COMMIT``."""

import lzma
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

import rayraft
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.sharding.commands import ASSIGN_SHARD
from rayraft.machine.sharding.moves.commands import BEGIN_SENDING, PREPARE_RESHARD
from rayraft.machine.sharding.routes import slot_for_key
from rayraft.machine.wire.requests import RESHARD_RULES
from rayraft.raft.types import Entry
from rayraft.replica.log_time import LogTime
from tests.machine.support import replicated
from tests.replica.support import Caller, Group

FILE = "reload_triggers.msgpack.xz"


@rayraft.by_key("numbers")
class Numbering:
    """Only the bytecode shows that ``last`` is not a constant. A reload resets it, which the next row reveals."""

    def __init__(self) -> None:
        self.__setstate__({"numbers": {}})

    def __getstate__(self) -> Any:
        return {"numbers": self.numbers}

    def __setstate__(self, state: Any) -> None:
        self.numbers, self.last = state["numbers"], 0

    @rayraft.command(key="key")
    def add(self, key: str) -> None:
        self.last += 1
        self.numbers[key] = self.last


def log_of_a_move(rules: int = RESHARD_RULES - 1) -> list[Entry]:
    """Return what a leader logs for two rows, between which a move begins."""
    with patch.object(LogTime, "shared_rules", lambda self: rules):
        return _log_of_a_move()


def _log_of_a_move() -> list[Entry]:
    group = Group(Numbering, voters=(1,))
    leader = group.elect()
    leader.timing.log_time.start()
    caller = Caller(group, leader)
    caller.run(leader, ASSIGN_SHARD, 0, 1)
    caller.run(leader, "add", "before")
    caller.run(leader, PREPARE_RESHARD, 10, True)
    caller.run(leader, BEGIN_SENDING, 1, [slot_for_key("before")])
    caller.run(leader, "add", "after")
    return leader.raft.log.entries(1, 1 << 20, leader.raft.log.last + 1)


def replay(entries: list[Entry]) -> ReplicatedMachine:
    machine = replicated(Numbering)
    for entry in entries:
        machine.apply(entry)
    return machine


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(log_of_a_move())))
