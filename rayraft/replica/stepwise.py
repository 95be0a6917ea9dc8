"""Applying an entry call by call, to learn which call ends the process or to leave one out."""

from __future__ import annotations

import io
import pickle
import pickletools
from collections.abc import Callable, Collection
from typing import Any, cast

from rayraft.errors import CommandFailed
from rayraft.machine.calls import Raised, decode_item, decode_results, encode_call, encode_results
from rayraft.machine.determinism import describe
from rayraft.machine.objects import LATER, UPGRADE, ObjectMachine
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import RequestKey, decode_batch, pack, request_commands, request_packet, unpack
from rayraft.raft.types import Entry

Position = tuple[int, int]  # (request, call) in an entry, counted from 0


class CallByCall:
    """Stands for a machine while it applies one entry, and passes the calls on one at a time, with the same results.

    ``begin`` gets the position of each call before the call is made. The calls at ``skipped`` are not made: their
    callers get a CommandFailed that says so.
    """

    def __init__(
        self, machine: ObjectMachine, entry: Entry, skipped: Collection[Position], begin: Callable[[int, int], None]
    ) -> None:
        self._machine = machine
        self._packets = [request_packet(request) for request in decode_batch(entry.data).requests]
        self._next = 0  # the next request is this one or a later one: some are answered without the object
        self._skipped = skipped
        self._begin = begin
        self.tracebacks: dict[int, str] = {}

    def apply(self, packet: bytes) -> bytes:
        request = self._packets.index(packet, self._next)
        self._next = request + 1
        self._machine.calls_in(packet)  # raises if `apply` would
        results: list[Any] = []
        self.tracebacks = {}
        for number, call in enumerate(unpack(packet)):
            if (request, number) in self._skipped:
                results.append(Raised.of(_skipped(call)))
                _cancel_if_due(self._machine, call)
                continue
            self._begin(request, number)
            results += decode_results(self._machine.apply(pack([call])))
            if self._machine.tracebacks:
                self.tracebacks[number] = self._machine.tracebacks[0]
        return encode_results(results)


def apply_call_by_call(
    machine: ReplicatedMachine, entry: Entry, skipped: Collection[Position], begin: Callable[[int, int], None]
) -> list[tuple[RequestKey, bytes]]:
    """Do what ``machine.apply(entry)`` does, through `CallByCall`."""
    whole = machine.machine
    machine.machine = cast(ObjectMachine, CallByCall(whole, entry, skipped, begin))
    try:
        return machine.apply(entry)
    finally:
        machine.machine = whole


def upgrade(machine: ObjectMachine, packed: bytes) -> None:
    """Replace the object's class by the one in ``packed``, as an upgrade in the log would."""
    machine.apply(pack([encode_call(UPGRADE, (machine.version, packed), {})]))


def call_at(entry: Entry, position: Position) -> bytes:
    """Return the encoded call at ``position``."""
    request, number = position
    return request_commands(decode_batch(entry.data).requests[request])[number]


def format_call(call: bytes) -> str:
    """Return a call as Python code, without running any code that its arguments may bring along."""
    item = decode_item(call)
    if type(item) is not bytes:
        return describe(call)
    try:
        _PlainValues(io.BytesIO(item)).load()
    except Exception:
        names = (value for _, value, _ in pickletools.genops(item) if type(value) is str)
        return f"{next(names, 'a command')}(…)"
    return describe(call)


class _PlainValues(pickle.Unpickler):
    """An unpickler that refuses everything but Python's own containers, strings and numbers."""

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"{module}.{name} is not a plain value")


def _cancel_if_due(machine: ObjectMachine, call: bytes) -> None:
    """Cancel a call that `rayraft.after` had ordered: as long as it is due, each leader logs it again."""
    item = decode_item(call)
    if type(item) is list and item[0] == LATER:
        machine.services.timers.pop(item[1])


def _skipped(call: bytes) -> CommandFailed:
    return CommandFailed(
        f"{format_call(call)} was skipped by an operator, because it ended the process of every node that applied it: "
        "it has changed nothing"
    )
