"""Undoing a query that writes does not repeat what earlier commands did to the test's globals."""

from typing import Any

import pytest

import rayraft
from rayraft.testing import Sandbox

last_number = 0
step = 1
ISSUED: list[int] = []


class Tickets:
    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.issued = ISSUED
        self.looks = 0

    @rayraft.command
    def take(self) -> int:
        global last_number
        last_number += step
        self.numbers.append(last_number)
        ISSUED.append(last_number)
        return last_number

    @rayraft.query
    def look(self) -> tuple[list[int], list[int]]:
        self.looks += 1
        return self.numbers, self.issued


@pytest.fixture(autouse=True)
def first_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "last_number", 0)
    monkeypatch.setitem(globals(), "ISSUED", [])


@pytest.mark.parametrize("event", ["none", "restart", "upgrade"])
def test_global_counter_continues_after_a_query_is_undone(event: str) -> None:
    issued = ISSUED
    with Sandbox() as sandbox:
        tickets: Any = sandbox.start(Tickets)
        assert tickets.take() == 1
        if event == "restart":
            sandbox.restart()
        elif event == "upgrade":
            tickets.cluster.upgrade(Tickets)
        assert tickets.take() == 2
        is_shared = event != "upgrade"  # which separates an attribute from a global, as on a node
        assert tickets.look() == ([1, 2], [1, 2] if is_shared else [1])
        assert tickets.take() == 3
        assert tickets.look() == ([1, 2, 3], [1, 2, 3] if is_shared else [1])
        assert ISSUED is issued
        assert issued == [1, 2, 3]


def test_global_that_the_test_has_patched_applies_while_a_query_is_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    with Sandbox() as sandbox:
        tickets = sandbox.start(Tickets, verify=False)
        monkeypatch.setitem(globals(), "step", 10)
        assert tickets.take() == 10
        assert tickets.look() == ([10], [10])
        assert tickets.take() == 20
