"""The executing process's local view of a run's history."""

import struct
import threading
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from rayraft.client.waiting import WaitableFuture
from rayraft.machine.coordination.holdings import HOLDING, NONCE
from rayraft.machine.coordination.runs import ARGUMENTS, INTERNAL, MAIL, QUERY, RECORDED_CALLS, Step
from rayraft.workflows.engine.rules import ORIGINAL, OWNED_CHILDREN, HistoryRules

# Entry flags. These values are stored.
FLAG_REFERS_TO_ARGUMENTS: Final = 1  # the data refers to the step's arguments or contains changes to them
FLAG_CANCELLED_DURING_STEP: Final = 2  # the task was cancelled while the step ran
FLAG_RECEIVED_MESSAGE: Final = 4  # the data is the key of the received message
FLAG_REUSED_AFTER_RETRY: Final = 8  # the entry is a copy of a step that completed before a retry
FLAG_LEGACY_KEYS: Final = 16  # the run names its branches like versions that predate `_HEADER`
FLAG_CONCURRENT_MUTATIONS: Final = 32  # the changes may include those of other tasks
FLAG_SKIP_ARGUMENT_CHECK: Final = 64  # other tasks may have changed the arguments, so a replay ignores their hash
FLAG_OWNED_CHILDREN: Final = 128  # the history's rules are of at least that generation
FLAG_STRICT: Final = 256  # the history's rules are `HistoryRules.is_strict`
FLAG_PLAIN_TREES: Final = 512  # the history hashes the arguments of its steps with ``plain_trees``; see `call_hash`

# Key prefix, followed by the sequence number and key of a completed step that a retry drops.
REUSABLE_STEP_PREFIX: Final = f"{INTERNAL}spare:"
# Key prefixes of markers. They are followed by the key of a step that a retry drops although later steps remain, by the
# key of a pending wait for a message or a run, and by the name given to `rayraft.patched`.
DROPPED_STEP_PREFIX, WAIT_PREFIX, PATCH_PREFIX = f"{INTERNAL}dropped:", f"{INTERNAL}waiting:", f"{INTERNAL}patch:"
# A replay need not reach these.
UNPOSITIONED_PREFIXES: Final = HOLDING, REUSABLE_STEP_PREFIX, DROPPED_STEP_PREFIX, PATCH_PREFIX
# The size of a history is that of its entries' data, plus an estimate for each entry's key, call and header.
HISTORY_WARNING_BYTES, HISTORY_LIMIT_BYTES, ENTRY_OVERHEAD_BYTES = 64 << 20, 256 << 20, 200
NO_HASH: Final = bytes(8)
# The hash of the call, the low and high byte of the flags, and the sequence number. Without `FLAG_STRICT`, that number
# may have been packed into the last eight bytes.
_HEADER: Final = struct.Struct(">8sBB3xI")


class HistoryEntry(NamedTuple):
    """The outcome of a step, or a decision such as a timeout."""

    key: str
    call: str
    hash: bytes = NO_HASH
    succeeded: bool = True
    data: bytes = b""
    flags: int = 0
    seq: int = 0  # the order in which the workflow sees entries, or 0 if the entry is unordered

    @classmethod
    def load(cls, key: str, step: Step) -> HistoryEntry:
        call, header, succeeded, data, _ = step
        if len(header) != _HEADER.size:  # a message or arguments, or a step with a bare hash
            return cls(key, call, header, succeeded, data, FLAG_LEGACY_KEYS if header else 0)
        digest, low_flags, high_flags, seq = _HEADER.unpack(header)
        return cls(key, call, digest, succeeded, data, high_flags << 8 | low_flags, seq)

    @property
    def header(self) -> bytes:
        return _HEADER.pack(self.hash, self.flags & 0xFF, self.flags >> 8, self.seq)

    @property
    def is_step(self) -> bool:
        return not self.key.startswith(INTERNAL)

    @property
    def is_query(self) -> bool:
        """Whether it is a query to a handle or primitive. Its data is empty if the result could not be stored."""
        return self.key.startswith(QUERY)

    @property
    def is_call(self) -> bool:
        return self.is_step or self.is_query

    def is_call_to(self, name: str) -> bool:
        return self.call.startswith((f"{name}(", f"{name}["))  # an earlier version appended the key of a ``put``


class History:
    """The entries of one run. Thread-safe.

    1. An entry is in ``entries`` only once the group has committed it.
    2. Sequence numbers increase, and each number that is assigned but not yet committed is in flight.
    """

    def __init__(self, stored: Iterable[HistoryEntry] = (), generation: int = RECORDED_CALLS) -> None:
        """An earlier ``generation`` than `RECORDED_CALLS` is not stored, and applies only if no entry shows another."""
        self.entries = {entry.key: entry for entry in stored}
        self.loaded_hashes = {entry.hash for entry in self.entries.values()}
        self.has_legacy_keys = any(entry.flags & FLAG_LEGACY_KEYS for entry in self.entries.values())
        ordered = [entry.flags & FLAG_OWNED_CHILDREN for entry in self.entries.values() if entry.seq]
        if self.has_legacy_keys or not all(ordered):
            generation = ORIGINAL
        elif ordered:
            generation = max(generation, OWNED_CHILDREN)
        strict = [entry.flags & FLAG_STRICT for entry in self.entries.values() if entry.seq or entry.key == NONCE]
        self.rules = HistoryRules(generation, is_strict=not strict or any(strict))
        trees = [entry.flags & FLAG_PLAIN_TREES for entry in self.entries.values() if entry.seq]
        self.hashes_plain_trees = any(trees) if trees else self.rules.is_strict
        self.last_seq = self.last_loaded_seq = max((entry.seq for entry in self.entries.values()), default=0)
        self.has_gaps = len(ordered) < self.last_seq  # a retry has dropped entries, or a crash has lost one
        self.size = self.loaded_size = sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in self.entries.values())
        # The loaded entries that the function has not reached yet, in order.
        self.unreplayed_keys = dict.fromkeys(
            key for key in self.entries if not key.startswith((MAIL, ARGUMENTS, *UNPOSITIONED_PREFIXES))
        )
        self._unreplayed_by_seq = sorted(((self.entries[key].seq, key) for key in self.unreplayed_keys), reverse=True)
        self.patch_answers: dict[str, bool] = {}  # those of `rayraft.patched` that had no entry, by key
        self.version = 0  # incremented on every event that a waiter may care about
        self.lock = threading.Condition()
        self.listeners: list[Callable[[HistoryEntry | None], None]] = []  # called with the lock held
        self._in_flight: dict[int, None] = {}
        self._commit_futures: dict[str, WaitableFuture] = {}

    def first_unreplayed_seq(self) -> int:
        """Return the lowest sequence number that the workflow has not reached, or 0 if there is none."""
        with self.lock:
            while self._unreplayed_by_seq and (
                not self._unreplayed_by_seq[-1][0] or self._unreplayed_by_seq[-1][1] not in self.unreplayed_keys
            ):
                self._unreplayed_by_seq.pop()
            return self._unreplayed_by_seq[-1][0] if self._unreplayed_by_seq else 0

    def assign_seq(self, entry: HistoryEntry) -> HistoryEntry:
        """Return the entry with the next sequence number assigned. The caller must then call `finish_commit`."""
        with self.lock:
            self.last_seq += 1
            self._in_flight[self.last_seq] = None
            flags = entry.flags | (FLAG_LEGACY_KEYS if self.has_legacy_keys else 0)
            flags |= FLAG_OWNED_CHILDREN if self.rules.generation >= OWNED_CHILDREN else 0
            flags |= FLAG_STRICT if self.rules.is_strict else 0
            flags |= FLAG_PLAIN_TREES if self.hashes_plain_trees else 0
            return HistoryEntry(*entry[:5], flags, self.last_seq)

    def finish_commit(self, entry: HistoryEntry, *, committed: bool) -> None:
        with self.lock:
            del self._in_flight[entry.seq]
            if committed:
                self.entries.setdefault(entry.key, entry)
                self.size += len(entry.data) + ENTRY_OVERHEAD_BYTES
                if (arrival := self._commit_futures.pop(entry.key, None)) is not None:
                    arrival.resolve(None)
            self.notify(entry if committed else None)

    @property
    def settled_below_seq(self) -> int:
        """The sequence number below which no entry is still being committed. Read it with the lock held."""
        return next(iter(self._in_flight), self.last_seq + 1)

    @property
    def is_settled(self) -> bool:
        return not self._in_flight

    def notify(self, entry: HistoryEntry | None = None) -> None:
        with self.lock:
            self.version += 1
            self.lock.notify_all()
            for listener in self.listeners:
                listener(entry)

    def wait_for_change(self, version: int, seconds: float) -> bool:
        with self.lock:
            return self.lock.wait_for(lambda: self.version != version, seconds)

    def commit_future(self, key: str) -> WaitableFuture:
        """Return a future that is done when the entry is committed, or after `abandon`."""
        with self.lock:
            if key not in self.entries:
                return self._commit_futures.setdefault(key, WaitableFuture())
        (done := WaitableFuture()).resolve(None)
        return done

    def abandon(self) -> None:
        """Wake all waiters because the execution is stopping."""
        with self.lock:
            while self._commit_futures:
                self._commit_futures.popitem()[1].resolve(None)
            self.notify()

    def check_invariants(self) -> None:
        assert self._in_flight.keys().isdisjoint(entry.seq for entry in self.entries.values()), "1: committed first"
        assert [*self._in_flight] == sorted(self._in_flight), "2: sequence numbers grow"
