"""Find the command that is not deterministic: make the same calls in two fresh processes and compare their states.

The two processes differ in all that a command must not depend on: the seed of hashes (and so the order of sets), the
clock, random numbers, the addresses of objects, the process. What is the same in both is not found: files, the network,
environment variables, and values that a global variable has kept from earlier calls.
"""

from __future__ import annotations

import io
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import cloudpickle
import msgspec

from rayraft.errors import CommandFailed, StateDiverged
from rayraft.machine.calls import decode_call, encode_call
from rayraft.machine.code.class_state import ClassState, explain
from rayraft.machine.code.classes import unpack_class
from rayraft.machine.depth import saved
from rayraft.machine.marks import marked_methods
from rayraft.machine.moment import MOMENT
from rayraft.machine.objects import UPGRADE, ObjectMachine
from rayraft.machine.planned import planned_calls
from rayraft.machine.replicated import ReplicatedMachine
from rayraft.machine.requests import (
    NEW_SESSION,
    CommandBatch,
    decode_batch,
    encode_batch,
    encode_opening,
    encode_request,
    pack,
    request_commands,
    request_header,
    session_id,
)
from rayraft.raft.types import Entry, EntryKind

PARTS = 32  # digests per pass: each pass searches one such part of the log, where the pass before found a difference
TTL = 1 << 40  # of the session that makes the calls, in milliseconds
Call: TypeAlias = "tuple[str, Sequence[Any]] | tuple[str, Sequence[Any], dict[str, Any]]"


@dataclass(frozen=True, slots=True)
class Evidence:
    """A state and what was applied to it. ``snapshot`` is from `ReplicatedMachine.save`, or empty for a new state."""

    snapshot: bytes
    entries: list[Entry]


class ReplayWork(NamedTuple):
    """The work of two processes."""

    path: list[str]
    machine: bytes  # cloudpickle of (class, args, kwargs)
    evidence: Evidence
    span: tuple[int, int, int]  # from and to which command the states are compared, and after how many each


@dataclass(frozen=True, slots=True)
class ReplayedState:
    """The state after a command, or after ``__init__``."""

    step: int  # the command's number, counted from 1 over all that were applied; 0: the new object
    index: int  # of the command's log entry
    call: str  # as it would be written in Python
    digest: bytes

    def __str__(self) -> str:
        if not self.step:
            return f"{self.call} is not deterministic: run twice it makes two states"
        return f"{self.call} (entry {self.index}) is not deterministic: applied twice it gives two states"


def first_difference(founding: bytes, evidence: Evidence, *, timeout_s: float = 600.0) -> ReplayedState | None:
    """Return the first state in ``evidence`` that differs between two processes; None if none does.

    ``founding`` is the cloudpickle of (class, args, kwargs). This takes a few passes; in each, two processes apply the
    entries and hash the state at most `PARTS` times. Raises CommandFailed when it fails, or takes longer than
    ``timeout_s`` seconds.
    """
    low, high = 0, sum(_count(entry) for entry in evidence.entries)  # the states are equal after ``low`` commands
    deadline = time.monotonic() + timeout_s
    while high:
        stride = max(1, -(-(high - low) // PARTS))
        work = ReplayWork(sys.path, founding, evidence, (low, high, stride))
        states = _replay_twice(work, deadline - time.monotonic())
        for one, other in states:
            if one.digest == other.digest:
                low = one.step
            elif stride == 1 or not one.step:
                return one
            else:
                high = one.step
                break
        else:
            return None
    return None


def check_determinism(
    machine: type, calls: Sequence[Call], *, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
) -> None:
    """Check in your own tests that a class is deterministic: make the same ``calls`` in two fresh processes.

    Each call is (name, args) or (name, args, kwargs). Raises StateDiverged when the two objects differ, and names the
    first command after which they do (or ``__init__``); also when a query changes the object, when commands keep state
    in the class, and when the object is different after it was saved and restored, as snapshots do it. Raises BadCall
    for a call that cannot be made: there is no such method, or it takes other arguments.
    """
    methods = marked_methods(machine)
    planned = planned_calls(machine, methods, calls)
    log = _log_of(planned, {name for name, mark in methods.items() if mark.is_command})
    found = first_difference(cloudpickle.dumps((machine, tuple(args), kwargs or {})), Evidence(b"", log.entries))
    if found is not None:
        what, then = f"{machine.__name__}.__init__", "made the object"
        if found.step:
            number = log.commands[found.step - 1]
            what, then = f"call {number} of {len(planned)}, {found.call},", "made the same calls"
        raise StateDiverged(
            f"{what} is not deterministic: two processes that {then} have different states after it. It may depend "
            "only on the state and its arguments: pass times, random numbers and ids as arguments, and go through sets "
            "in sorted order"
        )
    of_the_class = ClassState(machine)
    try:
        with_it = _check_here(ObjectMachine(machine, args, kwargs), log)
        changed = {name for _, name in of_the_class.changed()}
        of_the_class.replace({})
        if changed:  # a cache may be there, so make the calls without it: answers and state must be the same
            anew, answers = ReplicatedMachine(ObjectMachine(machine, args, kwargs)), []
            for entry in log.entries:
                answers.append(anew.apply(entry))
                of_the_class.replace({})
            if (answers, anew.machine.digest()) != with_it:
                kept = {name: value for name, value in of_the_class.originals.items() if name in changed}
                raise StateDiverged(explain(machine, kept))
    finally:
        of_the_class.replace({})  # the caller's process stays as it was
        MOMENT.time = None


class _Log(NamedTuple):
    """Calls as a group would get them: commands in the entries of a log, queries in between."""

    entries: list[Entry]
    queries: dict[int, list[bytes]]  # by the index of the entry after which they are made
    commands: list[int]  # which of the calls are commands, counted from 1


def _log_of(calls: Iterable[tuple[str, tuple[Any, ...], dict[str, Any]]], commands: Collection[str]) -> _Log:
    opening = encode_opening(1, TTL)
    requests, session = [opening], session_id(request_header(opening).number, index=1, place=0)
    numbers: list[int] = []
    queries: dict[int, list[bytes]] = {}
    for number, (method, args, kwargs) in enumerate(calls, 1):
        call = encode_call(method, args, kwargs)
        if method in commands:
            requests.append(encode_request(session, len(numbers) + 1, len(numbers), [call]))
            numbers.append(number)
        else:
            queries.setdefault(len(requests), []).append(call)
    entries = [
        Entry(index, 1, EntryKind.COMMAND, encode_batch(CommandBatch(index * 1000, [request])))
        for index, request in enumerate(requests, 1)
    ]
    return _Log(entries, queries, numbers)


def _check_here(machine: ObjectMachine, log: _Log) -> tuple[list[Any], bytes]:
    """Check that queries change nothing, and that the object is the same after it was saved and restored.

    Return the answers, and a hash of the state.
    """
    replicated, limit, answers = ReplicatedMachine(machine), sys.getrecursionlimit(), []
    for entry in log.entries:
        answers.append(replicated.apply(entry))
        for query in log.queries.get(entry.index, ()):
            found = machine.guard.changed_by([pack([query])]) if machine.guard is not None else {}
            if changed := [name for names in found.values() for name in names]:
                raise StateDiverged(
                    f"the query {describe(query)} changed the object ({', '.join(changed)}). A query runs on one node "
                    "only, so it must not change anything. Mark it with @rayraft.command, or let it work on a copy"
                )
    sys.setrecursionlimit(limit)  # `apply` sets it, and this is the process of the caller
    before = machine.digest()
    machine.restore(io.BytesIO(saved(machine.save)))
    if machine.digest() != before:
        raise StateDiverged(
            "the object is different after it was saved and restored, as snapshots do it. Look at what its "
            "__getstate__ leaves out, and for an attribute that is not equal once it was pickled and unpickled"
        )
    return answers, before


def _count(entry: Entry) -> int:
    """Return how many commands an entry has; some may be repeats."""
    if entry.kind is not EntryKind.COMMAND or not entry.data:
        return 0
    count = 0
    for request in decode_batch(entry.data).requests:
        with suppress(msgspec.DecodeError):  # it was answered as malformed
            count += len(request_commands(request)) if request_header(request).session != NEW_SESSION else 0
    return count


# --- the two processes ------------------------------------------------------------------------------------------------


def _replay_twice(work: ReplayWork, timeout_s: float) -> list[tuple[ReplayedState, ReplayedState]]:
    """Do ``work`` in two different processes, and return the states of both."""
    data, processes, states = pickle.dumps(work), [_start(0), _start(1)], []

    def kill() -> None:
        for process in processes:
            process.kill()

    timer = threading.Timer(timeout_s, kill)
    timer.daemon = True
    timer.start()
    try:
        for process in processes:
            process.stdin.write(data)  # type: ignore[union-attr]
            process.stdin.flush()  # type: ignore[union-attr]
        for process in processes:
            states.append(pickle.load(process.stdout))  # type: ignore[arg-type]
    except (OSError, EOFError, pickle.UnpicklingError) as error:
        text = f"the commands could not be applied again: the process ended with status {process.poll()}"
        raise CommandFailed(text) from error
    finally:
        timer.cancel()
        kill()
        for process in processes:
            process.communicate()
    return list(zip(*states, strict=True))


def _start(place: int) -> subprocess.Popen[bytes]:
    path = os.pathsep.join(filter(None, sys.path))
    return subprocess.Popen(
        [sys.executable, "-m", "rayraft.machine.replay", str(place)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONHASHSEED": str(place + 1), "PYTHONPATH": path},
    )


def describe(command: bytes) -> str:
    """Return a command as it would be written in Python."""
    call = decode_call(command)
    if call.method == UPGRADE:
        return f"the upgrade to {unpack_class(call.args[1]).name}"
    arguments = [_short(value) for value in call.args]
    arguments += [f"{name}={_short(value)}" for name, value in call.kwargs.items()]
    return f"{call.method}({', '.join(arguments)})"


def _short(value: Any, limit: int = 80) -> str:
    try:
        text = repr(value)
    except Exception:
        text = object.__repr__(value)
    return text if len(text) <= limit else text[: limit - 1] + "…"
