"""The idempotency keys that a group has seen, each with the outcome of its command. They are replicated state."""

import hashlib
import re
import struct
from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from rayraft.errors import AlreadyApplied, BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.calls import Raised, decode_results, encode_results
from rayraft.machine.retired_keys import Buckets, RetiredKeys
from rayraft.machine.wire.requests import KEY_LIFETIME_RULES, KEY_RULES

# Each scope has its own limits, so that a busy actor cannot use up those of a user or a workflow. Logs contain these.
USER_KEYS, ACTOR_KEYS, WORKFLOW_KEYS = range(3)
# The next three are part of the protocol, because all replicas must forget and refuse the same keys.
KEY_LIFETIME_MS: Final = 3_600_000  # of log time
MAX_KEYS: Final = 100_000  # with a record, per scope
MAX_RETIRED_KEYS: Final = 10_000_000  # per scope
MAX_OUTCOME_BYTES: Final = 64 << 20  # per scope
ALL_SLOTS: Final = -2  # the slot of a command without a key, whose repeat may reach any shard
UNROUTED: Final = -1  # the slot of a command that stays in its shard
MAX_BATCH_GAP: Final = 1_000  # commands in a row that never ran; a command after more gets a record of its own
FINGERPRINT_BYTES: Final = 8  # a letter for the type of a user's key follows them, from `KEY_LIFETIME_RULES` on
RETIRED_KEYS_PER_RECORD: Final = 50  # that a move searches in the same time

_KEY_IN_BATCH = re.compile(r"(.*)\0([1-9][0-9]{0,8})", re.DOTALL)  # see `IdempotencyKey.in_batch`
_LIST_HEADER = struct.Struct(">BI")  # of a MessagePack list
_LIST_TAG = 0xDD


class BatchRecord(msgspec.Struct, array_like=True, gc=False):
    """The commands of a batch after the first. Once ``replies`` is dropped, its size does not depend on theirs."""

    length: int = 1  # the position after the last command that ran
    gaps: list[int] = []  # the positions whose method never ran
    replies: bytearray = bytearray()  # for each position from 1 on, its fingerprint and outcome in MessagePack


class KeyRecord(msgspec.Struct, array_like=True, gc=False, omit_defaults=True):
    """Snapshots and the pages of moves store these. A batch has the record of its first command.

    That command's slot is enough for a batch, because a repeat reaches one shard as a whole or has no effect.
    """

    key: bytes  # from `hash_key`
    fingerprint: bytes  # identifies the call
    slot: int  # the record follows this hash slot to other shards
    time: int  # log time in ms
    outcome: bytes  # from `encode_results`; empty once it is dropped
    batch: BatchRecord | None = None

    @property
    def outcome_bytes(self) -> int:
        return len(self.outcome) + (len(self.batch.replies) if self.batch else 0)

    def drop_outcomes(self) -> None:
        self.outcome = b""
        if self.batch is not None:
            self.batch.replies = bytearray()

    def exported(self, now: int) -> KeyRecord:
        """Return a copy for another shard. Its time is relative, since each shard has its own."""
        if self.slot != ALL_SLOTS:
            return KeyRecord(self.key, self.fingerprint, self.slot, self.time - now, self.outcome, self.batch)
        batch = self.batch and BatchRecord(self.batch.length, self.batch.gaps)
        return KeyRecord(self.key, self.fingerprint, self.slot, self.time - now, b"", batch)  # see `KeyTable.merge`


_RETIRED: Final = KeyRecord(b"", b"", UNROUTED, 0, b"")
_Records = dict[int, list[KeyRecord]]  # by scope


class _SavedKeys(msgspec.Struct, array_like=True):
    """Each part is written only if it is used, so that a node that does not know it fails instead of ignoring it."""

    records: _Records  # stands alone if it has no batches and nothing is retired
    retired: dict[int, Buckets] = {}  # by scope


_decode_saved = msgspec.msgpack.Decoder(_Records | _SavedKeys).decode
_decode_replies = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]]).decode


def hash_key(key: str) -> bytes:
    """Return a digest of fixed size, so that the length of keys needs no limit."""
    return hashlib.blake2b(key.encode(), digest_size=16).digest()


def _hash_of_batch(first_key: bytes) -> bytes:
    """Return the one hash that stands for all later commands of a retired batch."""
    return hashlib.blake2b(first_key, digest_size=16, person=b"batch").digest()


def _records_with_outcome(records: Iterable[KeyRecord]) -> deque[KeyRecord]:
    return deque(filter(attrgetter("outcome"), records))


class KeyTable:
    """The keys of one scope.

    1. The newest `MAX_KEYS` have records, whatever their age. An older key is retired until `KEY_LIFETIME_MS` after its
       use. This depends only on the log.
    2. The outcomes take at most `MAX_OUTCOME_BYTES`, or there is only one. Equal results may pickle to different
       sizes, so replicas may drop different outcomes. That only affects replies, because the key stays.
    3. A batch's record tells which of its commands ran, and has the replies of all of them or of none.
    """

    __slots__ = ("_by_key", "_outcome_bytes", "_with_outcome", "records", "retired", "retired_mark")

    def __init__(self, records: Iterable[KeyRecord] = (), retired: Buckets | None = None) -> None:
        self.retired = RetiredKeys(retired)
        self.retired_mark = self.retired.digest()  # changes when a key with `ALL_SLOTS` is retired
        self.records = deque(records)  # oldest first
        self._by_key = {record.key: record for record in self.records}
        self._with_outcome = _records_with_outcome(self.records)
        self._outcome_bytes = sum(record.outcome_bytes for record in self._with_outcome)
        self._trim_outcomes()

    def get(self, key: bytes) -> KeyRecord | None:
        return self._by_key.get(key)

    def add(self, record: KeyRecord) -> None:
        """Add a record with an outcome."""
        self._by_key[record.key] = record
        self.records.append(record)
        self._with_outcome.append(record)
        self._outcome_bytes += record.outcome_bytes
        self._trim(record.time)

    def add_to_batch(self, position: int, command: KeyRecord) -> bool:
        """Add a later command to the batch of the newest record. Return False if the position does not continue it."""
        first = self.records[-1]
        batch = first.batch or BatchRecord()
        if not 0 <= position - batch.length <= MAX_BATCH_GAP:
            return False
        gaps = range(batch.length, position)
        replies = msgspec.msgpack.encode((b"", b"")) * len(gaps)
        replies += msgspec.msgpack.encode((command.fingerprint, command.outcome))
        batch.gaps += gaps
        batch.replies += replies
        batch.length = position + 1
        first.batch = batch
        if first.slot == UNROUTED:
            first.slot = command.slot
        self._outcome_bytes += len(replies)
        self._trim_outcomes()
        return True

    def merge(self, arrivals: Iterable[KeyRecord], retired: Buckets, now: int) -> None:
        """Add the records and the retired keys of another shard. Every move runs this, so it must be fast."""
        if retired:
            self.retired.merge(retired, now)
            self.retired_mark = self.retired.digest()
        for arrival in arrivals:
            if arrival.key not in self._by_key:
                self._by_key[arrival.key] = arrival
                self.records.append(arrival)
                self._outcome_bytes += arrival.outcome_bytes
            # Once keys have moved, the shards' results of a command for all slots no longer add up to the original.
            if arrival.slot == ALL_SLOTS:
                self._drop_outcomes(self._by_key[arrival.key])
        self.records = deque(sorted(self.records, key=attrgetter("time")))
        self._with_outcome = _records_with_outcome(self.records)
        self._trim(now)

    def comparable_keys(self) -> bytes:
        """Encode what all replicas share: the keys, and which commands of a batch ran, but no outcomes."""
        parts = []
        for record in self.records:
            parts.append(record.key)
            if record.batch is not None:
                parts.append(msgspec.msgpack.encode((record.batch.length, record.batch.gaps)))
        return b"".join(parts) + self.retired.digest()

    def _trim(self, now: int) -> None:
        """Restore the limits."""
        keeps_keys = not APPLY_CONTEXT.predates(KEY_LIFETIME_RULES)
        if keeps_keys:
            self.retired.expire(now)
        while len(self.records) > MAX_KEYS:
            oldest = self._by_key.pop(self.records.popleft().key)
            if oldest.outcome:
                self._drop_outcomes(self._with_outcome.popleft())
            if keeps_keys and now <= oldest.time + KEY_LIFETIME_MS:
                self._retire(oldest)
        self._trim_outcomes()

    def _retire(self, record: KeyRecord) -> None:
        expires_at = record.time + KEY_LIFETIME_MS
        self.retired.add(record.key, record.slot, expires_at)
        if record.batch is not None:
            self.retired.add(_hash_of_batch(record.key), record.slot, expires_at)
        if record.slot == ALL_SLOTS:
            self.retired_mark = record.key

    def _trim_outcomes(self) -> None:
        while self._outcome_bytes > MAX_OUTCOME_BYTES and len(self._with_outcome) > 1:
            self._drop_outcomes(self._with_outcome.popleft())

    def _drop_outcomes(self, record: KeyRecord) -> None:
        self._outcome_bytes -= record.outcome_bytes
        record.drop_outcomes()

    def check(self) -> None:
        self.retired.check()
        assert len(self._by_key) == len(self.records) <= MAX_KEYS, "1: the keys are distinct and bounded"
        assert [each for each in self.records if each.outcome] == [*self._with_outcome], "2: outcomes are tracked"
        assert sum(each.outcome_bytes for each in self.records) == self._outcome_bytes, "2: their size is accurate"
        assert self._outcome_bytes <= MAX_OUTCOME_BYTES or len(self._with_outcome) == 1, "2: they are bounded"
        for batch in filter(None, map(attrgetter("batch"), self.records)):
            assert all(0 < gap < batch.length - 1 for gap in batch.gaps), "3: the first and last commands ran"
            assert not batch.replies or len(_replies_of(batch)) == batch.length - 1, "3: no reply is missing"


class _NewestKey(NamedTuple):
    log_index: int
    scope: int
    key: str


class IdempotencyKeys:
    """A `KeyTable` for each scope that has been used.

    The commands of a batch arrive one after another in one log entry. Only those share a record, so a record that has
    been copied to another shard never gains commands.
    """

    __slots__ = ("_newest", "_repeated", "_tables")

    def __init__(self, saved: bytes = b"") -> None:
        """``saved`` is the result of `dump`."""
        keys = _decode(saved) if saved else _SavedKeys({})
        self._tables = {
            scope: KeyTable(keys.records.get(scope, ()), keys.retired.get(scope))
            for scope in keys.records | keys.retired
        }
        self._newest: _NewestKey | None = None
        # The batch that is being repeated, with its decoded replies.
        self._repeated: tuple[BatchRecord, list[tuple[bytes, bytes]]] | None = None

    @property
    def has_new_keys(self) -> bool:
        """Whether a command has stored its result here since the snapshot was loaded."""
        return self._newest is not None

    @property
    def search_cost(self) -> int:
        """The work of one `export`, as a number of records."""
        tables = self._tables.values()
        return sum(len(table.records) + table.retired.count // RETIRED_KEYS_PER_RECORD for table in tables)

    def find(self, scope: int, key: str) -> KeyRecord | None:
        """Return the record of a command, which has neither fingerprint nor outcome if its key is retired.

        That of a batch's later command loses its fingerprint with its outcome.
        """
        if (table := self._tables.get(scope)) is None:
            return None
        hashed = hash_key(key)
        # First, because a result that is stored here may be only a part of one that another shard has retired.
        if hashed in table.retired:
            return _RETIRED
        if (record := table.get(hashed)) is not None:
            return record
        batch_key, position = _split_key(key)
        if not position:
            return None
        hashed = hash_key(batch_key)
        if _hash_of_batch(hashed) in table.retired:
            return _RETIRED
        first = table.get(hashed)
        if first is None or first.batch is None or position >= first.batch.length or position in first.batch.gaps:
            return None
        fingerprint, outcome = self._reply_in_batch(first.batch, position)
        return KeyRecord(first.key, fingerprint, first.slot, first.time, outcome)

    def _reply_in_batch(self, batch: BatchRecord, position: int) -> tuple[bytes, bytes]:
        if not batch.replies:
            return b"", b""
        if self._repeated is None or self._repeated[0] is not batch or position > len(self._repeated[1]):
            self._repeated = batch, _replies_of(batch)
        return self._repeated[1][position - 1]

    def has_room(self, scope: int, key: str, now: int) -> bool:
        """Return whether a new key may be recorded. A batch that has begun is never cut short."""
        table = self._tables.get(scope)
        if table is None or self._continues_batch(scope, key):
            return True
        table.retired.expire(now)
        return table.retired.count < MAX_RETIRED_KEYS

    def _continues_batch(self, scope: int, key: str) -> bool:
        return self._newest == (APPLY_CONTEXT.index, scope, _split_key(key)[0])

    def record(self, scope: int, key: str, fingerprint: bytes, slot: int, time: int, outcome: Any) -> None:
        """Remember a new key. ``outcome`` is a result from `freeze_result`, or a `Raised`."""
        if scope not in self._tables:
            self._tables[scope] = KeyTable()
        table = self._tables[scope]
        record = KeyRecord(hash_key(key), fingerprint, slot, time, encode_results([outcome]))
        shares_record = self._continues_batch(scope, key) and not APPLY_CONTEXT.predates(KEY_RULES)
        if shares_record and table.add_to_batch(_split_key(key)[1], record):
            return
        self._newest = _NewestKey(APPLY_CONTEXT.index, scope, key)
        table.add(record)

    def dump(self) -> bytes:
        records = {scope: [*table.records] for scope, table in self._tables.items()}
        return _encode(records, {scope: table.retired.buckets for scope, table in self._tables.items()})

    def digest(self) -> bytes:
        """Return a hash of the keys, or nothing if there are none. Logs contain it."""
        if not self._tables:
            return b""
        keys = [table.comparable_keys() for _scope, table in sorted(self._tables.items())]
        return hashlib.blake2b(msgspec.msgpack.encode(keys), digest_size=16).digest()

    def all_slots_mark(self) -> bytes:
        """Return a value that changes when a command adds a record with `ALL_SLOTS`, but not when one is forgotten."""
        return b"".join(
            next((each.key for each in reversed(table.records) if each.slot == ALL_SLOTS), table.retired_mark)
            for _, table in sorted(self._tables.items())
        )

    def export(self, slots: Iterable[int], now: int, *, with_all_slots: bool = True) -> bytes:
        """Return copies of the records that move with ``slots``."""
        moving = {*slots, ALL_SLOTS} if with_all_slots else {*slots}
        records = {
            scope: [each.exported(now) for each in table.records if each.slot in moving]
            for scope, table in self._tables.items()
        }
        return _encode(records, {scope: table.retired.export(moving, now) for scope, table in self._tables.items()})

    def merge(self, exported: bytes, now: int) -> None:
        """Add the result of another shard's `export`. Raise BadCall if a node of this shard cannot read it."""
        keys = _decode(exported)
        if APPLY_CONTEXT.predates(KEY_RULES) and _has_batches(keys.records):
            raise BadCall(
                "the idempotency keys of batches cannot move to a shard that may have a node with rayraft 1.2.0 or "
                "older. Upgrade the nodes with `rayraft restart NAME`, start or remove any that is down, and reshard "
                "again"
            )
        if APPLY_CONTEXT.predates(KEY_LIFETIME_RULES) and keys.retired:
            raise BadCall(
                f"more than {MAX_KEYS:,} idempotency keys cannot move to a shard that may have a node with rayraft "
                "1.3.0 or older. Upgrade the nodes with `rayraft restart NAME`, start or remove any that is down, and "
                "reshard again"
            )
        self._newest = None
        for scope in keys.records | keys.retired:
            arrivals = keys.records.get(scope, [])
            for arrival in arrivals:
                arrival.time += now
            self._tables.setdefault(scope, KeyTable()).merge(arrivals, keys.retired.get(scope, {}), now)

    def check(self) -> None:
        for table in self._tables.values():
            table.check()


def _split_key(key: str) -> tuple[str, int]:
    """Return the key of a command's batch, and its position in it. A single command has position 0."""
    match = _KEY_IN_BATCH.fullmatch(key) if "\0" in key else None
    return (key, 0) if match is None else (match[1], int(match[2]))


def _replies_of(batch: BatchRecord) -> list[tuple[bytes, bytes]]:
    return _decode_replies(_LIST_HEADER.pack(_LIST_TAG, batch.length - 1) + batch.replies)


def _has_batches(records: _Records) -> bool:
    return any(any(map(attrgetter("batch"), each)) for each in records.values())


def _encode(records: _Records, retired: dict[int, Buckets]) -> bytes:
    records = {scope: each for scope, each in records.items() if each}
    retired = {scope: each for scope, each in retired.items() if each}
    if retired:
        return msgspec.msgpack.encode(_SavedKeys(records, retired))
    if not records:
        return b""
    return msgspec.msgpack.encode([records] if _has_batches(records) else records)


def _decode(data: bytes) -> _SavedKeys:
    saved: _Records | _SavedKeys = _decode_saved(data)
    return _SavedKeys(saved) if isinstance(saved, dict) else saved


def repeated_outcome(record: KeyRecord, key: str, fingerprint: bytes) -> Any:
    """Return the reply to a call whose key is known. Errors are not raised, because the command does not run."""
    if record.fingerprint and fingerprint[:FINGERPRINT_BYTES] != record.fingerprint[:FINGERPRINT_BYTES]:
        return Raised.of(
            BadCall(
                f"the idempotency key {key!r:.200} was already used for another method or other arguments, so this "
                "call had no effect. Give each command its own key, for example f'{key}/{number}'"
            )
        )
    if not fingerprint.startswith(record.fingerprint) and len(fingerprint) > FINGERPRINT_BYTES:
        return Raised.of(
            BadCall(
                f"the idempotency key {key!r:.200} was already used as a value of another type, like 17 and '17', so "
                "this call had no effect. Pass the same type to repeat that command, or add a prefix for a new one"
            )
        )
    if not record.outcome:
        return Raised.of(
            AlreadyApplied(
                f"the command with the idempotency key {key!r:.200} has already run and was not repeated, but its "
                f"result is no longer stored. A group keeps the last {MAX_KEYS:,} results, up to "
                f"{MAX_OUTCOME_BYTES >> 20} MiB, and a reshard drops those of commands to all shards. Catch "
                "rayraft.AlreadyApplied to go on, and use a query to read the current state"
            )
        )
    return decode_results(record.outcome)[0]
