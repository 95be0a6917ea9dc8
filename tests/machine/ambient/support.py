"""Run any function as a command, in an entry whose inputs the test chooses."""

import io
from collections.abc import Callable
from typing import Any

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import LATEST_RULES, CommandBatch, encode_batch, encode_timer_request
from rayraft.raft.types import Entry, EntryKind
from tests.machine.support import saved

LOG_TIME, WALL_TIME = 1_000_000, 1_000_000_000  # in seconds; the latter is in September 2001


class Runner:
    def __init__(self, prepare: Callable[[], object] = int) -> None:
        prepare()

    @rayraft.command
    def run(self) -> None:
        try:
            Node.outcome = Node.action()
        except Exception as error:
            Node.outcome = error


class Node:
    action: Callable[[], Any]
    outcome: Any

    def __init__(self, prepare: Callable[[], object] = int) -> None:
        self.machine = ReplicatedMachine(ObjectMachine(Runner, (prepare,)))
        self.machine.show_output(is_leading=lambda term: True)
        self.index = 1

    def run(
        self, action: Callable[[], Any], seed: bytes = b"seed", rules: int = LATEST_RULES, wall_time: float = WALL_TIME
    ) -> Any:
        """Return what ``action`` returns or raises."""
        self.index += 1
        request = encode_timer_request([encode_call("run", (), {})])
        batch = CommandBatch(LOG_TIME * 1000, [request], wall_time=round(wall_time * 1000), rules=rules, seed=seed)
        Node.action = action
        self.machine.apply(Entry(self.index, 1, EntryKind.COMMAND, encode_batch(batch)))
        return Node.outcome

    def restored(self) -> Node:
        node = Node()
        node.machine.restore(io.BytesIO(saved(self.machine)))
        node.index = self.index
        return node
