"""`rayraft.uuid4` and `rayraft.wall_time`."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import pytest

import rayraft
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import CommandBatch, encode_batch, encode_timer_request
from rayraft.raft.types import Entry, EntryKind
from rayraft.testing import Sandbox
from tests.machine.support import replicated


@dataclass(frozen=True)
class Visit:
    id: uuid.UUID = field(default_factory=rayraft.uuid4)
    at: float = field(default_factory=rayraft.wall_time)


class Visits:
    def __init__(self) -> None:
        self.visits = [Visit()]

    @rayraft.command(atomic=True)
    def add(self, divisor: int = 1) -> int:
        self.visits += [Visit(), Visit(rayraft.uuid4(), rayraft.wall_time())]
        return 1 // divisor

    @rayraft.command
    def add_later(self) -> None:
        rayraft.after(3600, self.add)

    @rayraft.query
    def all(self) -> list[Visit]:
        return [*self.visits, Visit()]


class InterruptedVisits(Visits):
    def add(self, divisor: int = 1) -> int:
        with ThreadPoolExecutor() as other:
            other.submit(Visit).result()
        return super().add(divisor)


def test_values_are_unique_replay_equally_and_follow_the_sandbox_clock() -> None:
    with Sandbox() as sandbox:
        sandbox.advance(days=100)
        began, found = sandbox.now(), []
        for name in "ab":
            visits = sandbox.start(Visits, name=name)
            visits.add()
            with pytest.raises(ZeroDivisionError):
                visits.add(0)
            visits.add_later()
            sandbox.advance(hours=2)
            sandbox.restart()  # compares the state with a replay
            found += visits.all()
    assert len({visit.id for visit in found}) == 12
    assert {visit.id.version for visit in found} == {4}
    assert [round((visit.at - began) / 3600) for visit in found[:6]] == [0, 0, 0, 1, 1, 2]


def applied(cls: type, seed: bytes, index: int = 5) -> Any:
    machine, request = replicated(cls), encode_timer_request([encode_call("add", (), {})])
    batch = CommandBatch(1000, [request], wall_time=2500, seed=seed)
    machine.apply(Entry(index, 1, EntryKind.COMMAND, encode_batch(batch)))
    return machine.machine.instance.obj.visits[1]


def test_values_depend_only_on_the_entry() -> None:
    stored = Visit(uuid.UUID("a264a726-e963-4f13-a6f8-1a9c9a49d15e"), 2.5)
    assert applied(Visits, b"a") == applied(InterruptedVisits, b"a") == stored
    assert stored not in (applied(Visits, b"b"), applied(Visits, b"a", 6))
    assert applied(Visits, b"") == applied(Visits, b"")


def test_outside_a_group_they_are_the_standard_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 12.5)
    assert Visit().at == 12.5
    assert Visit().id != Visit().id


@pytest.mark.long
def test_determinism_checks_accept_them() -> None:
    rayraft.check_determinism(Visits, [("add", ()), ("add", (0,)), ("add", ()), ("all", ())])
