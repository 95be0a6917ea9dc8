"""Helpers to use a machine in a test: calls by name, snapshots as bytes."""

import collections
import io
from typing import Any

import pytest
from hypothesis import settings

from rayraft.machine.api.decorators import command, query
from rayraft.machine.calls import decode_results, encode_call, unwrap_result
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.keyvalue_disk import DiskKeyValue
from rayraft.machine.objects import ObjectMachine
from rayraft.machine.pickling import recursion
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.wire.requests import (
    NEW_SESSION,
    CommandBatch,
    RequestKey,
    Status,
    encode_batch,
    encode_request,
    pack_calls,
)
from rayraft.raft.types import Entry, EntryKind

QUICK = settings(max_examples=40, deadline=None)  # a busy machine must not fail a test
for_both_stores = pytest.mark.parametrize("store_class", [KeyValue, DiskKeyValue])


def run(machine: ObjectMachine, method: str, *args: Any, **kwargs: Any) -> Any:
    """Run a command, and return or raise what it does."""
    return unwrap_result(decode_results(machine.apply(pack_calls([encode_call(method, args, kwargs)])))[0])


def ask(machine: ObjectMachine, method: str, *args: Any, **kwargs: Any) -> Any:
    """Run a query, and return or raise what it does."""
    return unwrap_result(decode_results(machine.query(pack_calls([encode_call(method, args, kwargs)])))[0])


def saved(machine: ObjectMachine | ReplicatedMachine) -> bytes:
    return recursion.save_to_bytes(machine.save)


def restored(cls: type, data: bytes, *args: Any) -> ObjectMachine:
    machine = ObjectMachine(cls, args)
    machine.restore(io.BytesIO(data))
    return machine


class Journal:
    """Keeps every note in order, so that lost, repeated and reordered ones can be seen."""

    def __init__(self) -> None:
        self.notes: list[Any] = []

    @command
    def note(self, what: Any) -> int:
        self.notes.append(what)
        return len(self.notes)

    @command
    def note_set(self, *items: str) -> set[str]:
        self.notes.append(set(items))
        return set(items)

    @query
    def all(self) -> list[Any]:
        return self.notes


class Log:
    """Gives a machine entries as a committed log does."""

    def __init__(self, machine: ReplicatedMachine) -> None:
        self.machine = machine
        self.index = self.rules = 0

    def commit(self, *requests: bytes, time: int = 0) -> list[tuple[RequestKey, bytes]]:
        """Apply one entry with these requests, and return their replies."""
        self.index += 1
        return self.machine.apply(
            Entry(self.index, 1, EntryKind.COMMAND, encode_batch(CommandBatch(time, list(requests), rules=self.rules)))
        )

    def open_session(self, nonce: int = 7) -> int:
        [(_, answer)] = self.commit(encode_request(NEW_SESSION, nonce, 0, []))
        assert answer[0] == Status.OK
        return int.from_bytes(answer[1:], "little")

    def send(self, session: int, number: int, method: str, *args: Any, answered: int = 0, time: int = 0) -> bytes:
        """Apply one request with one command, and return its encoded reply."""
        request = encode_request(session, number, answered, [encode_call(method, args, {})])
        [(key, answer)] = self.commit(request, time=time)
        assert key == (session, number)
        return answer


def replicated(cls: type = Journal) -> ReplicatedMachine:
    return ReplicatedMachine(ObjectMachine(cls))


def value(answer: bytes) -> Any:
    """Return the result of the only command of a successful request."""
    assert answer[0] == Status.OK, Status(answer[0])
    [result] = decode_results(answer[1:])
    return unwrap_result(result)


def large_values() -> list[Any]:
    numpy = pytest.importorskip("numpy")
    pairs = [(str(number), [number]) for number in range(10_000)]
    cyclic = collections.OrderedDict(pairs)
    cyclic["self"] = [cyclic]  # type: ignore[list-item]
    grid = numpy.arange(400_000).reshape(400, -1)
    arrays = [grid, grid.astype(">f4"), grid > 7, grid.astype("U3"), grid[:, :1].copy().repeat(900), grid.T, grid[::2]]
    return [collections.defaultdict(list, pairs), cyclic, collections.deque(pairs), *arrays]
