"""Store constants, weak references and hidden variables: ``python -m tests.releases.reached_values COMMIT``."""

import functools
import importlib
import lzma
import sys
import weakref
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.modules import Overlay
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.unpickling import ShippedClasses
from rayraft.machine.wire.requests import LATEST_RULES
from tests.machine.support import run, saved

FILE = "reached_values.snapshot.xz"
REMOVED = "<removed task>"
FEES = {"tea": 1}
USER = ContextVar("user", default="nobody")
last_id = 0


class Box:
    count = 0


class Counter:
    last = 0

    def __get__(self, obj: Any, cls: type) -> Any:
        if obj is None:  # the class is being inspected
            return self
        self.last += 1
        return self.last


@functools.cache
def cart_of(user: str) -> list[str]:
    return []


@functools.lru_cache(8)
def id_for(name: str) -> int:
    global last_id
    last_id += 1
    return last_id


@functools.singledispatch
def show(value: Any) -> str:
    return "any"


def remember(item: str, seen: list[str] = []) -> list[str]:  # noqa: B006
    seen.append(item)
    return seen


class Shop:
    ticket = Counter()

    def __init__(self) -> None:
        self.task, self.fees, self.rate = REMOVED, FEES, 1
        self.box = Box()
        self.proxy, self.reference = weakref.proxy(self.box), weakref.ref(self.box)
        self.boxes = weakref.WeakValueDictionary({"a": self.box})

    @functools.cache  # noqa: B019
    def quote(self, count: int) -> int:
        return count * self.rate

    def log_in(self, user: str) -> None:
        USER.set(user)
        show.register(int, hex)

    def buy(self, item: str) -> dict[str, Any]:
        cart_of("ann").append(item)
        FEES["tea"] += 1
        self.box.count += 1
        self.rate += 1
        return {
            "constant": self.task is REMOVED,
            "weak": [self.proxy.count, self.reference() is self.box, self.boxes["a"] is self.box],
            "shared": self.fees["tea"],
            "changed result": cart_of("ann"),
            "default": remember(item),
            "descriptor": self.ticket,
            "ids": [id_for(item), id_for(name="first")],
            "cached method": self.quote(10),
            "context": USER.get(),
            "generic": show(255),
        }


def new_machine(*, blank: bool) -> ObjectMachine:
    """Only a class with stored modules has its globals saved."""
    return ObjectMachine(Shop, names=ShippedClasses(overlay=Overlay({})), blank=blank)


if __name__ == "__main__":
    APPLY_CONTEXT.rules = LATEST_RULES
    machine = importlib.import_module("tests.releases.reached_values").new_machine(blank=False)  # `Box` keeps its name
    run(machine, "log_in", "ann")
    run(machine, "buy", "tea")
    (folder := Path(__file__).with_name(sys.argv[1])).mkdir(exist_ok=True)
    (folder / FILE).write_bytes(lzma.compress(saved(machine)))
