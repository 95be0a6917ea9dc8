"""Store a log that edits a class twice, and a comparison with enums: ``python -m tests.releases.edits COMMIT``."""

import linecache
import lzma
import sys
from http import HTTPStatus
from pathlib import Path

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import attach_sources, pack_class
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import LATEST_RULES, encode_request
from rayraft.ray.constructor_arguments import pickle_initial_class
from rayraft.ray.startup.initial_class import make_initial_machine
from tests.machine.support import Log, saved
from tests.model.processes import Process, separate_processes

FILE = "edits.msgpack.xz"
FIRST_CELL = """
from dataclasses import dataclass, field

@dataclass
class Run:
    name: str

class Tracker:
    def __init__(self):
        self.runs = [Run("first")]
        self.migrations = 0

    def describe(self):
        return [vars(run) for run in self.runs], self.migrations
"""
MIGRATION = """
    @classmethod
    def __rayraft_migrate__(cls, old):
        new = cls.__new__(cls)
        new.runs = old.runs
        new.migrations = old.migrations + 1
        return new
"""
SECOND_CELL = FIRST_CELL.replace("name: str", "name: str\n    tags: list = field(default_factory=list)") + MIGRATION
THIRD_CELL = SECOND_CELL + "\n    def count(self):\n        return len(self.runs)\n"


class Sample(msgspec.Struct):
    rules: int
    founding: bytes
    requests: list[bytes]  # of the first session, one for each entry
    snapshot: bytes
    swap: bytes  # a call of `KeyValue`, which has the values of its enum members appended


def tracker_of(cell: str) -> type:
    scope = {"__name__": "__main__"}
    name = f"<cell of {len(cell)} characters>"
    linecache.cache[name] = len(cell), None, cell.splitlines(keepends=True), name  # as IPython does
    exec(compile(cell, name, "exec", dont_inherit=True), scope)
    return scope["Tracker"]


def new_node(founding: bytes) -> ReplicatedMachine:
    """Return a machine in a process of its own. Call this inside `separate_processes`."""
    Process().activate()
    return ReplicatedMachine(make_initial_machine(founding))


def make() -> Sample:
    first = tracker_of(FIRST_CELL)
    founding = attach_sources(pickle_initial_class(first, (), {}), first, (), {})
    edited = [pack_class(tracker_of(cell)) for cell in (SECOND_CELL, THIRD_CELL)]
    log = Log(machine := new_node(founding))
    log.rules = LATEST_RULES
    session = log.open_session()
    requests = []
    for version, packed in enumerate(edited):
        call = encode_call(UPGRADE_COMMAND, (version, packed, True), {})
        requests.append(encode_request(session, version + 1, 0, [call]))
        log.commit(requests[-1])
    sealed = KeyValue.__rayraft_sealed__["compare_and_swap"]
    swap = encode_call("compare_and_swap", ("status", {HTTPStatus.OK: 1}, None), {}, sealed)
    return Sample(log.rules, founding, requests, saved(machine), swap)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    with separate_processes():
        (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
