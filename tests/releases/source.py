"""Store a notebook's class, a script's values and a durable actor's state: ``python -m tests.releases.source COMMIT``.

They hold the source of their functions, so every version of Python loads them without the program.
"""

import linecache
import lzma
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayraft
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.calls import encode_call
from rayraft.machine.code.classes import attach_sources, load_initial_class
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.argument_pickler import pickle_sealed
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.wire.requests import MISSING_CODE_RULES, pack_calls
from rayraft.testing import Sandbox
from tests.machine.support import saved
from tests.model.processes import Process, separate_processes

FILE = "source.msgpack.xz"
CELL = "<ipython-input-7-0123456789ab>"
PROGRAM = """\
import collections, dataclasses, enum, functools, math, typing
import attrs, pydantic, rayraft

PASSWORD = "correct horse"

class Color(enum.Enum):
    RED = 1

    def shout(self):
        return f"{self.name}!"

@dataclasses.dataclass(frozen=True, order=True, slots=True)
class Order:
    number: int
    color: Color = Color.RED
    notes: tuple = dataclasses.field(default_factory=lambda: ("new",))

    def __post_init__(self):
        if self.number < 0:
            raise ValueError("a negative number")

@dataclasses.dataclass(frozen=True)
class Coupon:
    percent: int

    def rate(self):
        return self.percent / 100

class Point(typing.NamedTuple):
    x: int
    y: int = 4

    def norm(self) -> float:
        return math.hypot(*self)

@attrs.frozen
class Parcel:
    weight: int = attrs.field(converter=lambda value: int(value))

class Customer(pydantic.BaseModel):
    name: str

    @pydantic.field_validator("name")
    @classmethod
    def capitalize(cls, name):
        return name.title()

class Doubled:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *args):
        return 2 * self.__wrapped__(*args)

@Doubled
def area(side: int) -> int:
    return side * side

def adder(step):
    return lambda number: number + step

class Base:
    def total(self):
        return sum(self.counts.values())

class Shop(Base):
    def __init__(self):
        self.counts = collections.defaultdict(lambda: 100)
        self.__orders = []

    @rayraft.command
    def add(self, name, item=None):
        self.counts[name] += 1
        self.__orders.append(item or Order(len(self.__orders)))
        return self.__orders.count(self.__orders[-1])

    @rayraft.query
    def total(self):
        return super().total()

    @rayraft.query
    def share(self, parts):
        return self.total() / parts

VALUES = {
    "order": Order(1),
    "point": Point(3),
    "parcel": Parcel("2"),
    "customer": Customer(name="ada"),
    "area": area,
    "adder": adder(5),
}
"""


def run_cell(text: str, name: str = CELL) -> dict[str, Any]:
    """Run text as a notebook does, and return its variables."""
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, name, "exec"), variables)
    return variables


def durable_state(values: dict[str, Any]) -> bytes:
    """Return the pickle of an actor's state. Only writing it needs Ray."""
    from rayraft.durable_actors.methods import keeper_of
    from tests.durable_actors.support import FakeRay

    @rayraft.durable("values", store="actors", key="keeper")
    class Keeper:
        def __init__(self) -> None:
            self.values: dict[str, Any] = {}

        def keep(self, values: dict[str, Any]) -> None:
            self.values = values

    with Sandbox() as sandbox, pytest.MonkeyPatch.context() as patch:
        fake = FakeRay(sandbox, patch)
        actor = fake.start(Keeper)
        fake.call(actor.keep, values)
        return keeper_of(actor)._codec.dump_state({"values": actor.values}).stream


def make() -> dict[str, Any]:
    APPLY_CONTEXT.rules = MISSING_CODE_RULES
    with separate_processes():
        Process().activate()
        cell = run_cell(PROGRAM)
        sample = {
            "class": attach_sources(pickle_with_visitor((cell["Shop"], (), {})), cell["Shop"], (), {}),
            "values": {name: pickle_sealed({}, value) for name, value in cell["VALUES"].items()},
            # The model has a bound method, which a state refers to through a module that imports Ray.
            "durable": durable_state(cell["VALUES"] | {"customer": None}),
            "call": pack_calls([encode_call("add", ("tea", cell["Coupon"](10)), {})]),
        }
        Process().activate()
        del linecache.cache[CELL]
        machine = ObjectMachine(*load_initial_class(sample["class"]))
        machine.apply(sample["call"])
        return sample | {"snapshot": saved(machine)}


if __name__ == "__main__":
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(make())))
