"""Generate a load's values, track acknowledged writes, and verify that none were lost.

The history of operations is also recorded and checked for linearizability. Keys are independent, so sampling whole keys
keeps the verdict exact for those keys. The demo records every key. The benchmark reaches several hundred thousand ops/s
and records one key in `HISTORY_SAMPLE_INTERVAL`, which barely affects its results. The history ends after about
`HISTORY_SPAN` operations, and its report says so. Stale reads and lost writes are detected for all keys, at all times.
"""

import random
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from rayraft.bench.load.bounded_history import BoundedHistory, BoundedReport
from rayraft.bench.load.loops import pipelined
from rayraft.bench.load.ycsb import key_name
from rayraft.errors import BadConfiguration, CommandTimeout, Overloaded
from rayraft.lab.history import Kind, Operation, Verdict
from rayraft.lab.stats import clock

HISTORY_SAMPLE_INTERVAL: Final = 16
HISTORY_SPAN: Final = 1_000_000  # operations on all keys, not counting the preload
ABSENT_KEY_VERSION: Final = -1  # the version of a key that does not exist
CHUNK_BYTES: Final = 64 << 10
CHUNKS_IN_FLIGHT: Final = 4
# A key alternates among this many value suffixes, so consecutive versions differ throughout.
VALUE_SUFFIX_VARIANTS: Final = 2
_VALUE_HEADER: Final = struct.Struct("<qQ")  # version, key
VERSION_STRUCT: Final = struct.Struct("<q")
_RANDOM_POOL_BYTES: Final = 1 << 20


@dataclass(slots=True)
class Verification:
    """The result of reading back every key, and the linearizability verdict for the recorded history."""

    keys: int = 0
    lost: int = 0  # acknowledged writes that are missing
    damaged: int = 0  # values that were never written
    examples: list[str] = field(default_factory=list)
    history: BoundedReport = field(default_factory=BoundedReport)

    @property
    def intact(self) -> bool:
        """Whether no problem was found. An inconclusive linearizability check passes, but is flagged in the report."""
        return not self.lost and not self.damaged and self.history.verdict is not Verdict.VIOLATED


class WriteVerifier:
    """Tracks the expected contents of the store. Safe to share between threads.

    Every value contains its key and version, so a read identifies the write that produced it.

    1. Each key has one writer, whose versions increase in the order in which its writes are applied.
    2. ``acknowledged`` is a key's latest acknowledged version. Reading an older version means a lost write.
    3. A value is derived from its key and version alone, so every byte can be checked without storing values.
    4. ``history`` holds the operations on the keys that are multiples of ``every``. Timestamps are taken before a
       call is sent and after its reply arrives.
    """

    def __init__(self, value_size: int, seed: int = 0, every: int = 1) -> None:
        if value_size < _VALUE_HEADER.size:
            raise BadConfiguration(
                f"values need at least {_VALUE_HEADER.size} bytes to hold the key and version, not {value_size}"
            )
        self.value_size, self.history_sample_interval = value_size, every
        self.make_value = _value_factory(value_size, seed)
        self.key_name: Callable[[int], str] = key_name
        self.history = BoundedHistory(HISTORY_SPAN // min(every, HISTORY_SAMPLE_INTERVAL))
        self._issued_versions: dict[int, int] = {}
        self._acknowledged_versions: dict[int, int] = {}
        self._versions_read_early: dict[int, int] = {}  # seen by a read before they were acknowledged

    @property
    def operations(self) -> list[Operation]:
        return self.history.operations

    def next_value(self, key: int) -> tuple[int, bytes]:
        """Return (version, value) for the next write of a key. Only the key's writer may call this."""
        version = self._issued_versions[key] = self.last_issued_version(key) + 1
        return version, self.make_value(key, version)

    def record_issued(self, keys: Iterable[int], version: int) -> None:
        """Record that these keys are being written with ``version``, which exceeds all earlier versions."""
        self._issued_versions.update(dict.fromkeys(keys, version))

    def last_issued_version(self, key: int) -> int:
        """Return the version of a key's last write, acknowledged or not."""
        return self._issued_versions.get(key, ABSENT_KEY_VERSION)

    def last_acknowledged_version(self, key: int) -> int:
        """Return a key's latest acknowledged version."""
        return self._acknowledged_versions.get(key, ABSENT_KEY_VERSION)

    def oldest_readable_version(self, key: int) -> int:
        """Return the latest version that was acknowledged or read. A read that starts now must not see an older one."""
        return max(self.last_acknowledged_version(key), self._versions_read_early.get(key, ABSENT_KEY_VERSION))

    def acknowledge(self, keys: Iterable[int], version: int) -> None:
        """Record that these keys' latest writes were acknowledged. The caller adds them to ``history``."""
        self._acknowledged_versions.update(dict.fromkeys(keys, version))

    def record_write(self, key: int, version: int, begin: float) -> None:
        """Record an acknowledged write that was sent after ``begin``, a `clock` timestamp."""
        if version > self.last_acknowledged_version(key):
            self._acknowledged_versions[key] = version
        self._add_to_history(Kind.WRITE, key, version, None, begin, clock())

    def record_failed_write(self, key: int, version: int, begin: float, error: Exception) -> None:
        """Record a failed write. It may still take effect unless the error rules that out."""
        if not (isinstance(error, Overloaded) or (isinstance(error, CommandTimeout) and error.outcome_known)):
            self._add_to_history(Kind.WRITE, key, version, None, begin, None)

    def record_read(self, key: int, read: bytes | None, begin: float) -> int:
        """Record the result of a read and return the version it saw."""
        version = version_in_value(read)
        if self.oldest_readable_version(key) < version <= self.last_issued_version(key):
            self._versions_read_early[key] = version
        self._add_to_history(Kind.READ, key, None, None if read is None else version, begin, clock())
        return version

    def _add_to_history(
        self, kind: Kind, key: int, given: int | None, read: int | None, begin: float, end: float | None
    ) -> None:
        if key % self.history_sample_interval == 0:
            self.history.add(kind, self.key_name(key), given, read, begin, end)

    # --- bulk operations ----------------------------------------------------------------------------------------------

    def put_many(self, handle: Any, keys: Sequence[int]) -> Callable[[], None]:
        """Send a new version of each key in one command. Return a function that awaits and records the reply."""
        made = {key: self.next_value(key) for key in keys}
        begin = clock()
        result = handle.put_many.remote({self.key_name(key): value for key, (_, value) in made.items()})

        def wait() -> None:
            result.result()
            for key, (version, _) in made.items():
                self.record_write(key, version, begin)

        return wait

    def preload_records(
        self, handle: Any, records: int | range, on_progress: Callable[[int], None] = lambda keys: None
    ) -> None:
        """Write the first version of every record in batches (YCSB's load phase)."""
        keys = range(records) if isinstance(records, int) else records
        self.history.limit += 2 * sum(key % self.history_sample_interval == 0 for key in keys)  # and their final reads
        sent = (self.put_many(handle, chunk) for chunk in self._key_chunks(keys, on_progress))
        for wait in pipelined(sent, CHUNKS_IN_FLIGHT):
            wait()

    def verify(self, handle: Any, on_progress: Callable[[int], None] = lambda keys: None) -> Verification:
        """Read back every key ever written and check the history. No writes may run concurrently.

        A full history is then replaced by one that starts from the values read, so the next load is checked too.
        """
        verification, following = Verification(len(self._issued_versions)), BoundedHistory(self.history.limit)
        chunks = self._key_chunks([*self._issued_versions], on_progress)
        sent = ((keys, clock(), handle.get_many.remote([*map(self.key_name, keys)])) for keys in chunks)
        for keys, begin, result in pipelined(sent, CHUNKS_IN_FLIGHT):
            values = result.result()
            for key in keys:
                read = values.get(self.key_name(key))
                self._check_read_value(verification, key, read, begin)
                if key % self.history_sample_interval == 0:
                    self._add_initial_state(following, key, version_in_value(read), begin)
        verification.history = self.check_history()
        if self.history.omitted:
            self.history = following
        return verification

    def _add_initial_state(self, history: BoundedHistory, key: int, version: int, at: float) -> None:
        """Add the write that a key holds, and its later writes, which failed but may still take effect."""
        if version != ABSENT_KEY_VERSION:
            history.add(Kind.WRITE, self.key_name(key), version, None, at, at)
        for later in range(max(version, self.last_acknowledged_version(key)), self.last_issued_version(key)):
            history.add(Kind.WRITE, self.key_name(key), later + 1, None, at, None)

    def _key_chunks(self, keys: Sequence[int], on_progress: Callable[[int], None]) -> Iterator[Sequence[int]]:
        size = max(1, CHUNK_BYTES // self.value_size)
        for start in range(0, len(keys), size):
            on_progress(start)
            yield keys[start : start + size]

    def _check_read_value(self, verification: Verification, key: int, read: bytes | None, begin: float) -> None:
        version, acknowledged = self.record_read(key, read, begin), self.last_acknowledged_version(key)
        if read is not None and (version > self._issued_versions[key] or read != self.make_value(key, version)):
            verification.damaged += 1
            problem = "holds a value that was never written"
        elif version < acknowledged:
            verification.lost += acknowledged - version
            problem = f"is at version {version}, but version {acknowledged} was acknowledged"
        else:
            return
        if len(verification.examples) < 5:
            verification.examples.append(f"{self.key_name(key)} {problem}")

    def check_history(self) -> BoundedReport:
        return self.history.check()


def _value_factory(size: int, seed: int) -> Callable[[int, int], bytes]:
    """Return a function that maps (key, version) to a value. Every write calls it, so it must be fast."""
    filling, pack = size - _VALUE_HEADER.size, _VALUE_HEADER.pack
    pool = random.Random(seed).randbytes(_RANDOM_POOL_BYTES + filling)  # random, so values are incompressible

    def make(key: int, version: int) -> bytes:
        start = (key * 7919 + version % VALUE_SUFFIX_VARIANTS * 104729) % _RANDOM_POOL_BYTES
        return pack(version, key) + pool[start : start + filling]

    return make


def version_in_value(read: bytes | None) -> int:
    """Return the version stored in a value, or ABSENT if the value is None or too short."""
    if read is None or len(read) < _VALUE_HEADER.size:
        return ABSENT_KEY_VERSION
    version: int = _VALUE_HEADER.unpack_from(read)[0]
    return version
