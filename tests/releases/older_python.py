"""Store a notebook's class and values with Python 3.11.2, whose bytecode has no source.

Copy this file into a checkout of 2.0.0, and run ``python3.11 -m tests.releases.older_python FOLDER`` there. The sample
has each snapshot twice: as it was, and after the migration has replaced its lambda.
"""

import lzma
import sys
from http import HTTPStatus
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec

import rayraft
from rayraft.machine.code.classes import with_attached_sources
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.arguments import pickle_value
from rayraft.machine.sealed import Sealed
from rayraft.ray.startup.initial_class import make_initial_machine
from tests.machine.support import run, saved

FILE = "older_python.msgpack.xz"
CELL = """
import collections, dataclasses, enum, rayraft

@dataclasses.dataclass(frozen=True)
class Page:
    path: str

class Access(enum.Flag):
    READ = 1
    WRITE = 2
    OWN = 4

class Packed:
    def __setstate__(self, state):
        self.size = state["size"]

class Visits:
    def __init__(self):
        self.counts = collections.defaultdict(lambda: 0)
        self.rule = None

    @rayraft.command
    def hit(self, path):
        self.counts[Page(path)] += 1
        return sum(self.counts.values())

    @rayraft.command
    def set_rule(self, rule):
        self.rule = rule

    @rayraft.command
    def use_rule(self, number):
        return self.rule(number)
"""


def run_cell(text: str) -> dict[str, Any]:
    scope: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, "<cell>", "exec", dont_inherit=True), scope)
    return scope


def make_sample() -> dict[str, bytes]:
    cell = run_cell(CELL + "negate = lambda number: -number\npacked = Packed()\npacked.size = 3")
    founding = with_attached_sources(cloudpickle.dumps((cell["Visits"], (), {})), {})
    visits, store = make_initial_machine(founding), ObjectMachine(rayraft.KeyValue)
    run(visits, "hit", "home")
    run(visits, "set_rule", cell["negate"])
    access = cell["Access"].READ | cell["Access"].OWN
    values = {"access": access, "packed": cell["packed"], "rule": cell["negate"], "status": {HTTPStatus.OK: 1}}
    for key, value in values.items():
        store.instance.obj.put(key, Sealed(pickle_value(value)))
    sample = {"founding": founding, "visits": saved(visits), "store": saved(store)}
    run(visits, "set_rule", abs)
    store.instance.obj.put("rule", Sealed(pickle_value(abs)))
    return sample | {"migrated visits": saved(visits), "migrated store": saved(store)}


if __name__ == "__main__":
    Path(sys.argv[1], FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make_sample())))
