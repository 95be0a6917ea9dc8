"""The idempotency keys that a group has seen, each with the outcome of its command. They are replicated state."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Container, Iterable
from operator import attrgetter
from typing import Any, Final

import msgspec

from rayraft.errors import BadCall, CommandFailed
from rayraft.machine.calls import Raised, decode_results, encode_results

# Each scope has its own limits, so that a busy actor cannot evict the keys of a user or a workflow. Logs contain these.
USER_KEYS, ACTOR_KEYS, WORKFLOW_KEYS = range(3)
MAX_KEYS: Final = 100_000  # per scope; part of the protocol, because all replicas must forget the same keys
MAX_OUTCOME_BYTES: Final = 64 << 20  # per scope
ALL_SLOTS: Final = -2  # the slot of a command without a key, whose repeat may reach any shard
UNROUTED: Final = -1  # the slot of a command that stays in its shard


class KeyRecord(msgspec.Struct, array_like=True, gc=False):
    """Snapshots and the pages of moves store these."""

    key: bytes  # from `hash_key`
    fingerprint: bytes  # identifies the call
    slot: int  # the record follows this hash slot to other shards
    time: int  # log time in ms
    outcome: bytes  # from `encode_results`; empty once it is dropped


_decode_records = msgspec.msgpack.Decoder(dict[int, list[KeyRecord]]).decode


def hash_key(key: str) -> bytes:
    """Return a digest of fixed size, so that the length of keys needs no limit."""
    return hashlib.blake2b(key.encode(), digest_size=16).digest()


class KeyTable:
    """The newest keys of one scope.

    1. It has at most `MAX_KEYS` records, and forgets the oldest first. This depends only on the log.
    2. The outcomes take at most `MAX_OUTCOME_BYTES`, or there is only one. Equal results may pickle to different
       sizes, so replicas may drop different outcomes. That only affects replies, because the key stays.
    """

    __slots__ = ("_by_key", "_outcome_bytes", "_with_outcome", "records")

    def __init__(self, records: Iterable[KeyRecord] = ()) -> None:
        self.records: deque[KeyRecord] = deque()  # oldest first
        self._with_outcome: deque[KeyRecord] = deque()
        self._by_key: dict[bytes, KeyRecord] = {}
        self._outcome_bytes = 0
        for record in records:
            self.add(record)

    def get(self, key: bytes) -> KeyRecord | None:
        return self._by_key.get(key)

    def add(self, record: KeyRecord) -> None:
        self._by_key[record.key] = record
        self.records.append(record)
        if record.outcome:
            self._with_outcome.append(record)
            self._outcome_bytes += len(record.outcome)
        if len(self.records) > MAX_KEYS and self._by_key.pop(self.records.popleft().key).outcome:
            self._drop_oldest_outcome()
        while self._outcome_bytes > MAX_OUTCOME_BYTES and len(self._with_outcome) > 1:
            self._drop_oldest_outcome()

    def _drop_oldest_outcome(self) -> None:
        record = self._with_outcome.popleft()
        self._outcome_bytes -= len(record.outcome)
        record.outcome = b""

    def check(self) -> None:
        assert len(self._by_key) == len(self.records) <= MAX_KEYS, "1: the keys are distinct and bounded"
        assert [each for each in self.records if each.outcome] == [*self._with_outcome], "2: outcomes are tracked"
        assert sum(len(each.outcome) for each in self.records) == self._outcome_bytes, "2: their size is accurate"
        assert self._outcome_bytes <= MAX_OUTCOME_BYTES or len(self._with_outcome) == 1, "2: they are bounded"


class IdempotencyKeys:
    """A `KeyTable` for each scope that has been used."""

    __slots__ = ("_tables",)

    def __init__(self, saved: bytes = b"") -> None:
        """``saved`` is the result of `dump`."""
        self._tables = {scope: KeyTable(records) for scope, records in _decode_records(saved).items()} if saved else {}

    def find(self, scope: int, key: str) -> KeyRecord | None:
        return self._tables[scope].get(hash_key(key)) if scope in self._tables else None

    def record(self, scope: int, key: str, fingerprint: bytes, slot: int, time: int, outcome: Any) -> None:
        """Remember a new key. ``outcome`` is a result from `freeze_result`, or a `Raised`."""
        if scope not in self._tables:
            self._tables[scope] = KeyTable()
        self._tables[scope].add(KeyRecord(hash_key(key), fingerprint, slot, time, encode_results([outcome])))

    def dump(self) -> bytes:
        return _encode({scope: [*table.records] for scope, table in self._tables.items()})

    def digest(self) -> bytes:
        """Return a hash of the keys, or nothing if there are none. Logs contain it."""
        keys = [b"".join(record.key for record in table.records) for _, table in sorted(self._tables.items())]
        return hashlib.blake2b(msgspec.msgpack.encode(keys), digest_size=16).digest() if keys else b""

    def export(self, slots: Container[int], now: int) -> bytes:
        """Return copies of the records that move with ``slots``. Times are relative, since each shard has its own."""
        return _encode(
            {
                scope: [
                    KeyRecord(each.key, each.fingerprint, each.slot, each.time - now, each.outcome)
                    for each in table.records
                    if each.slot in slots or each.slot == ALL_SLOTS
                ]
                for scope, table in self._tables.items()
            }
        )

    def merge(self, exported: bytes, now: int) -> None:
        """Add the result of another shard's `export`, and keep the newest keys of both."""
        for scope, arrivals in _decode_records(exported).items():
            records = {each.key: each for each in self._tables[scope].records} if scope in self._tables else {}
            for arrival in arrivals:
                arrival.time += now
                record = records.setdefault(arrival.key, arrival)
                if arrival.slot == ALL_SLOTS:  # the shards' results no longer add up to the original one
                    record.outcome = b""
            self._tables[scope] = KeyTable(sorted(records.values(), key=attrgetter("time")))

    def check(self) -> None:
        for table in self._tables.values():
            table.check()


def _encode(records: dict[int, list[KeyRecord]]) -> bytes:
    used = {scope: each for scope, each in records.items() if each}
    return msgspec.msgpack.encode(used) if used else b""


def repeated_outcome(record: KeyRecord, key: str, fingerprint: bytes) -> Any:
    """Return the reply to a call whose key is known. Errors are not raised, because the command does not run."""
    if fingerprint != record.fingerprint:
        return Raised.of(
            BadCall(
                f"the idempotency key {key!r:.200} was already used for another method or other arguments, so this "
                "call had no effect. Give each command its own key, for example f'{task_id}/{number}'"
            )
        )
    if not record.outcome:
        return Raised.of(
            CommandFailed(
                f"the command with the idempotency key {key!r:.200} has already run and was not repeated, but its "
                f"result is no longer stored. A group keeps the last {MAX_OUTCOME_BYTES >> 20} MiB of results, and a "
                "reshard drops those of commands to all shards. Use a query to read the current state"
            )
        )
    return decode_results(record.outcome)[0]
