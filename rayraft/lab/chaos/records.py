"""The journals of a chaos run: one record a line, written by clients and observers where no fault reaches them.

Times are those of the monotonic clock, which all machines share.

1. A record is complete when its line has ended. An unfinished last line was cut off by the death of its writer.
2. Without a recorded answer it is unknown whether an operation took effect.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar, TypeAlias

import msgspec

from rayraft.lab.history import History, Kind, Operation
from rayraft.lab.history.formats import hashable
from rayraft.lab.history.operations import Client


class Call(msgspec.Struct, frozen=True, tag="call", omit_defaults=True):
    """A call of a client: recorded before it is sent, and once more when it has ended."""

    at: float
    operation: Operation
    error: str = ""
    certain: bool = False  # the call that failed has no effect, now or later


class Seen(msgspec.Struct, frozen=True, tag="seen", omit_defaults=True):
    """What the node on a machine has reported."""

    at: float
    machine: int
    node: int
    pid: int
    state: str
    role: str = ""
    term: int = 0
    leader: int = 0
    serves: bool = False
    last: int = 0  # of its log
    commit: int = 0
    applied: int = 0
    voters: list[int] = []
    error: str = ""
    group: int = 0  # of the object's groups, if it is spread over several


class Worked(msgspec.Struct, frozen=True, tag="worked", omit_defaults=True):
    """What a worker has done (`rayraft.lab.chaos.work`)."""

    at: float
    worker: str
    deed: str
    what: str = ""
    token: int = 0
    began: float = 0.0


Record: TypeAlias = Call | Seen | Worked


class Journal:
    """A file to which one process appends records. A record is in the file when `write` returns."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, record: Record) -> None:
        os.write(self._file, msgspec.json.encode(record) + b"\n")


class Tail:
    """Reads the journals of a directory while they grow."""

    _decoder: ClassVar = msgspec.json.Decoder(Record)

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets: dict[Path, int] = {}
        self._newer: list[Record] = []

    def poll(self) -> Iterator[Record]:
        """Yield the records that were completed since the last call, without those from after this one began.

        The journals are read one after another: an answer in the last one may be due to a command that was not yet in
        the first one.
        """
        now = time.monotonic()
        records, self._newer = [*self._newer, *self._read()], []
        for record in records:
            if record.at <= now:
                yield record
            else:
                self._newer.append(record)

    def _read(self) -> Iterator[Record]:
        for path in sorted(self._directory.glob("*.jsonl")):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                data = file.read()
            end = data.rfind(b"\n") + 1
            self._offsets[path] = self._offsets.get(path, 0) + end
            for line in data[:end].splitlines():
                yield self._decoder.decode(line)


class Books:
    """All operations of the clients so far, with their answers and errors."""

    def __init__(self) -> None:
        self._operations: dict[tuple[Client, float], Operation] = {}  # a client makes one call at a time
        self.failures: list[Call] = []
        self.acknowledged: list[tuple[float, Client]] = []  # when each command was, and its client

    def add(self, call: Call) -> None:
        operation = call.operation
        key = operation.client, operation.invoked
        if call.error:
            self.failures.append(call)
        if call.certain:
            del self._operations[key]
        elif not call.error:
            self._operations[key] = hashable(operation)
            if not operation.is_open and operation.kind is not Kind.READ:
                self.acknowledged.append((call.at, operation.client))

    @property
    def errors(self) -> dict[str, int]:
        """How often each kind of error occurred."""
        return dict(Counter(call.error for call in self.failures))

    def history(self) -> History:
        return History(self._operations.values())


def lost_commands(history: History, final: dict[str, Any], read_at: float) -> list[Operation]:
    """Return the appends and increments that were acknowledged before ``read_at`` and are missing in ``final``."""
    lost: list[Operation] = []
    for key, operations in history.by_key().items():
        done = [each for each in operations if each.returned is not None and each.returned < read_at]
        items = final[key] if isinstance(final.get(key), tuple) else ()
        lost += [each for each in done if each.kind is Kind.APPEND and each.input not in items]
        increments = [each for each in done if each.kind is Kind.INCREMENT]
        missing = sum(each.input for each in increments) - (final.get(key) or 0) if increments else 0
        lost += increments[: max(0, missing)]  # it is unknown which of them
    return lost


def repeated_commands(final: dict[str, Any]) -> list[str]:
    """Return the items that are in a list more than once, although one command added each."""
    return [
        f"{key}: {item}"
        for key, items in final.items()
        if isinstance(items, tuple)
        for item in set(items)
        if items.count(item) > 1
    ]
