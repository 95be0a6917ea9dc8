"""Store an edited class, and a call from its first version: ``python -m tests.releases.callers COMMIT``."""

import lzma
import sys
from pathlib import Path

import msgspec

from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import attach_sources, pack_class
from rayraft.machine.objects import UPGRADE_COMMAND
from rayraft.machine.wire.requests import LATEST_RULES, encode_request
from rayraft.ray.constructor_arguments import pickle_initial_class
from tests.machine.support import Log, saved
from tests.model.processes import separate_processes
from tests.releases.edits import new_node, tracker_of

FILE = "callers.msgpack.xz"
CELL = """
from dataclasses import dataclass, field

@dataclass
class Run:
    name: str
    {field}

class Tracker:
    item = Run

    def __init__(self):
        self.runs = []

    def add(self, run):
        self.runs.append(run)
        return vars(run)
"""
FIELDS = "note: str = ''", "", "tags: list = field(default_factory=list)"


class Sample(msgspec.Struct):
    rules: int
    founding: bytes
    snapshot: bytes  # after one upgrade has removed a field, and another has added one
    call: bytes


def make() -> Sample:
    first, *later = (tracker_of(CELL.format(field=field)) for field in FIELDS)
    founding = attach_sources(pickle_initial_class(first, (), {}), first, (), {})
    call = encode_call("add", (first.item("first", "old"),), {})
    edited = [*map(pack_class, later)]
    log = Log(machine := new_node(founding))
    log.rules = LATEST_RULES
    session = log.open_session()
    for version, packed in enumerate(edited):
        log.commit(encode_request(session, version + 1, 0, [encode_call(UPGRADE_COMMAND, (version, packed, True), {})]))
    return Sample(log.rules, founding, saved(machine), call)


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    with separate_processes():
        (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
