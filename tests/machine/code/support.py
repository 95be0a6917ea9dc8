"""Clients that run a script, and nodes that receive its classes, each as if in its own process."""

from collections.abc import Iterator
from typing import Any

import pytest

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.wire.requests import DEFINITION_RULES, LATEST_RULES, pack_calls
from tests.machine.support import restored
from tests.model.processes import Process, separate_processes

SCRIPT = """
import enum
from dataclasses import dataclass

RATE = {rate}

def helper():
    return {rate}

class Status(enum.Enum):
    PAID = 1

    def amount(self):
        return RATE

@dataclass(frozen=True)
class Fee:
    RATES = ({rate},)
    scale = 1

    def amount(self):
        return (RATE + helper() + self.RATES[0]) / 3 * self.scale

    def version(self):
        return {version}

@dataclass(frozen=True)
class Order(Fee):
    status: object = Status.PAID

    def amount(self):
        return super().amount() if self.status is Status.PAID and isinstance(self, Fee) else 0

class Rush(Order):
    pass

@dataclass(frozen=True, slots=True)
class Tip:
    size: int = 1

    def amount(self):
        return RATE
"""


class Shop:
    def __init__(self) -> None:
        self.items: list[Any] = []

    @command
    def add(self, item: Any) -> tuple[float, int]:
        self.items.append(item)
        return item.amount(), self.items.count(item)

    @command
    def extend(self, *items: Any) -> list[Any]:
        self.items += items
        return self.items

    @command
    def clear(self) -> None:
        self.items.clear()

    @query
    def quote(self, item: Any) -> tuple[float, int]:
        return item.amount(), self.items.count(item)

    @query
    def amounts(self) -> list[float]:
        return [item.amount() for item in self.items]


class Client(Process):
    def __init__(self, rate: int = 10, version: int = 1, script: str = SCRIPT) -> None:
        super().__init__()
        self.version = version
        self.scope: dict[str, Any] = {"__name__": "__main__"}
        exec(script.format(rate=rate, version=version), self.scope)

    def call(self, method: str, *values: str) -> bytes:
        self.activate()
        return pack_calls([encode_call(method, tuple(eval(value, self.scope) for value in values), {})])


class Node(Process):
    def __init__(self, snapshot: bytes | None = None) -> None:
        super().__init__()
        self.activate()
        self._machine = ObjectMachine(Shop) if snapshot is None else restored(Shop, snapshot)

    @property
    def machine(self) -> ObjectMachine:
        self.activate()
        return self._machine

    def run(self, packet: bytes) -> Any:
        return unwrap_result(decode_results(self.machine.apply(packet))[0])

    def ask(self, packet: bytes) -> Any:
        return unwrap_result(decode_results(self.machine.query(packet))[0])


@pytest.fixture(autouse=True)
def earlier_rules(processes: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replay entries as the last release has logged them."""
    monkeypatch.setattr(APPLY_CONTEXT, "rules", DEFINITION_RULES - 1)


@pytest.fixture(autouse=True)
def processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(APPLY_CONTEXT, "rules", LATEST_RULES)
    with separate_processes():
        yield
