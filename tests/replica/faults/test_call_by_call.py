"""Applying an entry call by call has the same effect as applying it whole.

A call can be described without running its code.
"""

from typing import Any

import pytest

import rayraft
from rayraft.errors import CommandFailed
from rayraft.machine.api.decorators import command
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling.state import object_state
from rayraft.machine.protocol import Replies
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.timer_calls import FIRE_TIMER_COMMAND
from rayraft.machine.wire.requests import (
    CommandBatch,
    Status,
    encode_batch,
    encode_open_session,
    encode_request,
    encode_timer_request,
)
from rayraft.raft.types import Entry, EntryKind
from rayraft.replica.faults.call_by_call import CallByCallMachine, encoded_call_at, format_call


class Shop(KeyValue):
    @command
    def fail(self, why: str) -> None:
        raise ValueError(why)


class Landmine:
    """Raises when it is unpickled, which must not happen only to learn the name of a call."""

    def __reduce__(self) -> Any:
        return _explode, ()


def apply_call_by_call(machine: ReplicatedMachine, entry: Entry, skipped: Any, begin: Any) -> Replies:
    return machine.apply(entry, CallByCallMachine(machine.machine, entry, skipped, begin))


def _explode() -> None:
    raise AssertionError("the argument's code was run")


def opened() -> tuple[ReplicatedMachine, int]:
    machine = ReplicatedMachine(ObjectMachine(Shop))
    [(_, answer)] = machine.apply(
        Entry(1, 1, EntryKind.COMMAND, encode_batch(CommandBatch(1, [encode_open_session(7, 0)])))
    )
    return machine, int.from_bytes(answer[1:], "little")


def entry(session: int) -> Entry:
    """Return an entry with three requests, the second of which repeats the first."""
    put, fail = encode_call("put", ("a", [1, 2]), {}), encode_call("fail", ("sold out",), {})
    first = encode_request(session, 1, 0, [put, fail, encode_call("get", ("a",), {})])
    last = encode_request(
        session, 2, 0, [encode_call("increment", ("n", 5), {}), encode_call("increment", ("n", 1), {})]
    )
    return Entry(2, 1, EntryKind.COMMAND, encode_batch(CommandBatch(2, [first, first, last])))


def test_applying_the_calls_of_an_entry_one_at_a_time_equals_applying_the_whole_entry() -> None:
    (whole, session), (careful, _) = opened(), opened()
    places: list[tuple[int, int]] = []
    expected = whole.apply(entry(session))
    given = apply_call_by_call(careful, entry(session), (), lambda *place: places.append(place))
    assert places == [(0, 0), (0, 1), (0, 2), (2, 0), (2, 1)]
    assert [key for key, _ in given] == [key for key, _ in expected]
    assert given[2] == expected[2]
    assert careful.digest() == whole.digest()
    [_, failed, _] = decode_results(given[0][1][1:])
    assert "in fail" in failed.where
    with pytest.raises(ValueError, match="sold out"):
        unwrap_result(failed)


def test_skipped_call_is_not_executed_and_returns_command_failed() -> None:
    machine, session = opened()
    replies = apply_call_by_call(machine, entry(session), {(2, 0)}, lambda *place: None)
    assert replies[2][1][0] == Status.OK
    skipped, done = decode_results(replies[2][1][1:])
    assert done == 1
    with pytest.raises(CommandFailed, match=r"increment\('n', 5\) was skipped"):
        unwrap_result(skipped)


class Offers:
    def __init__(self) -> None:
        self.ended: list[str] = []

    @command
    def offer(self, name: str) -> None:
        rayraft.after(1, self.end, name)

    def end(self, name: str) -> None:
        self.ended.append(name)


def test_skipped_scheduled_call_is_removed_from_the_pending_timers() -> None:
    """Each leader would log it again, and end the processes again."""
    offers = ObjectMachine(Offers)
    machine = ReplicatedMachine(offers)

    def apply(index: int, request: bytes, skipped: set[tuple[int, int]]) -> None:
        batch = encode_batch(CommandBatch(index * 1_000, [request]))
        apply_call_by_call(machine, Entry(index, 1, EntryKind.COMMAND, batch), skipped, lambda *place: None)

    opening = encode_batch(CommandBatch(1, [encode_open_session(7, 0)]))
    [(_, answer)] = machine.apply(Entry(1, 1, EntryKind.COMMAND, opening))
    session = int.from_bytes(answer[1:], "little")
    apply(2, encode_request(session, 1, 0, [encode_call("offer", (name,), {}) for name in "ab"]), set())
    assert offers.services.timers.due_timer_ids(3_000) == [1, 2]
    apply(3, encode_timer_request([encode_call(FIRE_TIMER_COMMAND, (number,), {}) for number in (1, 2)]), {(0, 0)})
    assert offers.services.timers.due_timer_ids(3_000) == []
    assert object_state(offers._object)["ended"] == ["b"]


def test_formatting_a_call_does_not_run_code_in_its_pickled_arguments() -> None:
    _, session = opened()
    assert format_call(encoded_call_at(entry(session), (2, 1))) == "increment('n', 1)"
    assert format_call(encode_call("put", ("a",), {"value": {1, 2}})) == "put('a', value={1, 2})"
    assert format_call(encode_call("put", ("a", Landmine()), {})) == "put(…)"
