"""The journals of a chaos run: JSON lines that clients and observers write outside the machines' disks.

Timestamps come from the monotonic clock, which all machines share.

1. A record is complete once its newline is written. An unterminated last line means that the writer was killed.
2. If an operation has no recorded reply, it is unknown whether it took effect.
"""

import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from rayraft.lab.history import History, Kind, Operation
from rayraft.lab.history.formats import with_hashable_values
from rayraft.lab.history.operations import Client


class Call(msgspec.Struct, frozen=True, tag="call", omit_defaults=True):
    """A client call, recorded once before it is sent and again when it completes."""

    at: float
    operation: Operation
    error: str = ""
    certain: bool = False  # the failed call has not taken effect and never will


class NodeObservation(msgspec.Struct, frozen=True, tag="seen", omit_defaults=True):
    """A status report from the node on a machine."""

    at: float
    machine: int
    node: int
    pid: int
    state: str
    role: str = ""
    term: int = 0
    leader: int = 0
    serves: bool = False
    last: int = 0  # the last log index
    commit: int = 0
    applied: int = 0
    voters: list[int] = []
    error: str = ""
    group: int = 0  # the shard number, if the object is sharded
    snapshots: int = 0  # taken by this process
    snapshots_installed: int = 0
    disk_state_bytes: int = 0
    error_type: str = ""


class WorkRecord(msgspec.Struct, frozen=True, tag="worked", omit_defaults=True):
    """A journal entry for a chaos worker's action. ``deed`` names the action, and ``what`` the lock, job or run."""

    at: float
    worker: str
    deed: str
    what: str = ""
    token: int = 0
    began: float = 0.0


Record = Call | NodeObservation | WorkRecord


class Journal:
    """An append-only file of records with a single writer. A record is in the file when `write` returns."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, record: Record) -> None:
        os.write(self._file, msgspec.json.encode(record) + b"\n")


class JournalReader:
    """Reads new records from all the journal files in a directory, like ``tail -f``."""

    _decoder: ClassVar = msgspec.json.Decoder(Record)

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._offsets: dict[str, int] = {}
        self._deferred_records: list[Record] = []

    def poll(self) -> Iterator[Record]:
        """Yield the records completed since the last call, holding back any written after this call began.

        The journals are read sequentially, so a reply in the last one could otherwise depend on a command that had not
        yet appeared in the first one.
        """
        now = time.monotonic()
        records, self._deferred_records = [*self._deferred_records, *self._read()], []
        for record in records:
            if record.at <= now:
                yield record
            else:
                self._deferred_records.append(record)

    def _read(self) -> Iterator[Record]:
        for name in sorted(os.listdir(self._directory)):
            path = f"{self._directory}/{name}"  # `Path` is too slow: every crashed process leaves a journal
            if not name.endswith(".jsonl") or os.stat(path).st_size == self._offsets.get(path, 0):
                continue
            with open(path, "rb") as file:
                file.seek(self._offsets.get(path, 0))
                data = file.read()
            end = data.rfind(b"\n") + 1
            self._offsets[path] = self._offsets.get(path, 0) + end
            for line in data[:end].splitlines():
                yield self._decoder.decode(line)


class OperationLog:
    """All client operations so far, with their replies and errors."""

    def __init__(self) -> None:
        self._operations: dict[tuple[Client, float], Operation] = {}  # a client makes one call at a time
        self.failures: list[Call] = []
        self.acknowledged: list[tuple[float, Client]] = []  # (time, client) for each acknowledged command

    def add(self, call: Call) -> None:
        operation = call.operation
        key = operation.client, operation.invoked
        if call.error:
            self.failures.append(call)
        if call.certain:
            del self._operations[key]
        elif not call.error:
            self._operations[key] = with_hashable_values(operation)
            if not operation.is_open and operation.kind is not Kind.READ:
                self.acknowledged.append((call.at, operation.client))

    @property
    def errors(self) -> dict[str, int]:
        """The number of errors of each type."""
        return dict(Counter(call.error for call in self.failures))

    def history(self) -> History:
        return History(self._operations.values())


def lost_commands(history: History, final: dict[str, Any], read_at: float) -> list[Operation]:
    """Return the appends and increments that were acknowledged before ``read_at`` but are missing from ``final``."""
    lost: list[Operation] = []
    for key, operations in history.by_key().items():
        done = [each for each in operations if each.returned is not None and each.returned < read_at]
        items = final[key] if isinstance(final.get(key), tuple) else ()
        lost += [each for each in done if each.kind is Kind.APPEND and each.input not in items]
        increments = [each for each in done if each.kind is Kind.INCREMENT]
        missing = sum(each.input for each in increments) - (final.get(key) or 0) if increments else 0
        lost += increments[: max(0, missing)]  # increments are indistinguishable, so report the first ones
    return lost


def duplicated_commands(final: dict[str, Any]) -> list[str]:
    """Return the list items that appear more than once, although each was appended by a single command."""
    return [
        f"{key}: {item}"
        for key, items in final.items()
        if isinstance(items, tuple)
        for item in set(items)
        if items.count(item) > 1
    ]
