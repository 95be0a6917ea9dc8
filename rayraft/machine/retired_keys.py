"""Short hashes of the idempotency keys whose records were dropped before their time was up.

The stored source of `Coordinator` imports `RetiredKeys` for the IDs of jobs, so its behavior must never change.
"""

import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Set
from itertools import compress
from typing import Final

_HASH_BYTES: Final = 10
_ENTRY: Final = struct.Struct(f"<{_HASH_BYTES}shI")  # the hash, the slot, and the minute of log time when it expires
_BUCKET_COUNT: Final = 16_384  # a lookup searches about 10 KB of a full table
_MINUTE_MS: Final = 60_000

Buckets = dict[int, bytearray]


class RetiredKeys:
    """A hash set that takes 16 bytes per key, where a dict would take over 100. Its content depends only on the log.

    1. No bucket is empty, and the entries of each are in the order of their expiry.
    2. A key stays until its expiry, rounded up to a minute. Only `expire` and `discard` remove it.
    """

    __slots__ = ("_expired_minute", "buckets", "count")

    def __init__(self, buckets: Buckets | None = None) -> None:
        self.buckets = buckets or {}
        self.count = sum(map(len, self.buckets.values())) // _ENTRY.size
        self._expired_minute = -1

    def __contains__(self, key: bytes) -> bool:
        bucket = self.buckets.get(_bucket_number(key))
        return bucket is not None and _find(bucket, key[:_HASH_BYTES]) >= 0

    def add(self, key: bytes, slot: int, expires_at: int) -> None:
        """Remember the hash ``key`` until the log time ``expires_at``, in ms."""
        self._insert(_bucket_number(key), key[:_HASH_BYTES], slot, expires_at // _MINUTE_MS + 1)

    def _insert(self, number: int, short_hash: bytes, slot: int, minute: int) -> None:
        bucket = self.buckets.setdefault(number, bytearray())
        if (known := _find(bucket, short_hash)) >= 0:  # its row has been in this shard before
            minute = max(minute, _minute_at(bucket, known))
            del bucket[known : known + _ENTRY.size]
            self.count -= 1
        offset = _offset_after(bucket, minute)
        bucket[offset:offset] = _ENTRY.pack(short_hash, slot, minute)
        self.count += 1

    def discard(self, key: bytes) -> None:
        number = _bucket_number(key)
        bucket = self.buckets.get(number, bytearray())
        if (offset := _find(bucket, key[:_HASH_BYTES])) >= 0:
            del bucket[offset : offset + _ENTRY.size]
            self.count -= 1
            if not bucket:
                del self.buckets[number]

    def expire(self, now: int) -> None:
        """Remove the keys whose time is up."""
        minute = now // _MINUTE_MS
        if minute == self._expired_minute:
            return
        self._expired_minute = minute
        for number, bucket in [*self.buckets.items()]:
            if _minute_at(bucket, 0) > minute:
                continue
            end = _offset_after(bucket, minute)
            del bucket[:end]
            self.count -= end // _ENTRY.size
            if not bucket:
                del self.buckets[number]

    def export(self, slots: Set[int], now: int) -> Buckets:
        """Return the keys of ``slots`` with the minutes that they have left, since each shard has its own time."""
        exported: Buckets = {}
        for number, bucket in self.buckets.items():
            for short_hash, slot, minute in _entries_of_slots(bucket, slots):
                if (minutes_left := minute - now // _MINUTE_MS) > 0:
                    exported.setdefault(number, bytearray()).extend(_ENTRY.pack(short_hash, slot, minutes_left))
        return exported

    def merge(self, exported: Buckets, now: int) -> None:
        """Add the result of another shard's `export`."""
        next_minute = now // _MINUTE_MS + 1
        for number, bucket in exported.items():
            for short_hash, slot, minutes_left in _ENTRY.iter_unpack(bucket):
                self._insert(number, short_hash, slot, next_minute + minutes_left)

    def digest(self) -> bytes:
        """Return a checksum of the keys, or nothing if there are none. Logs contain it."""
        checksum = 0
        for number in sorted(self.buckets):
            checksum = zlib.crc32(self.buckets[number], checksum)
        return struct.pack("<QI", self.count, checksum) if self.count else b""

    def check(self) -> None:
        assert sum(map(len, self.buckets.values())) == self.count * _ENTRY.size, "the count is accurate"
        for bucket in self.buckets.values():
            minutes = [minute for _, _, minute in _ENTRY.iter_unpack(bucket)]
            assert minutes, "1: no bucket is empty"
            assert minutes == sorted(minutes), "1: entries are in the order of their expiry"


def _bucket_number(key: bytes) -> int:
    """Use bytes that the entry omits, so that 94 bits of the key are compared."""
    return int.from_bytes(key[-2:], "little") % _BUCKET_COUNT


def _find(bucket: bytearray, short_hash: bytes) -> int:
    """Return the offset of an entry, or -1."""
    offset = bucket.find(short_hash)
    while offset > 0 and offset % _ENTRY.size:
        offset = bucket.find(short_hash, offset + 1)
    return offset


def _minute_at(bucket: bytearray, offset: int) -> int:
    minute: int = _ENTRY.unpack_from(bucket, offset)[2]
    return minute


def _offset_after(bucket: bytearray, minute: int) -> int:
    """Return the offset of the first entry that expires after ``minute``."""
    if not bucket or _minute_at(bucket, len(bucket) - _ENTRY.size) <= minute:
        return len(bucket)
    offsets = range(0, len(bucket), _ENTRY.size)
    return bisect_right(offsets, minute, key=lambda offset: _minute_at(bucket, offset)) * _ENTRY.size


def _entries_of_slots(bucket: bytearray, slots: Set[int]) -> Iterator[tuple[bytes, int, int]]:
    """Every move searches the whole table, so only the matching entries are unpacked."""
    column = memoryview(bytes(bucket)).cast("h")[_HASH_BYTES // 2 :: _ENTRY.size // 2]
    for offset in compress(range(0, len(bucket), _ENTRY.size), map(slots.__contains__, column)):
        yield _ENTRY.unpack_from(bucket, offset)
