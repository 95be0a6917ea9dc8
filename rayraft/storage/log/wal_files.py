"""Parse RocksDB's append-only files: the write-ahead logs (WAL) and the MANIFEST, which lists its files.

Both consist of 32 KiB blocks. A record either fits in one block or is split into one fragment per block. Each fragment
has a header (checksum, length, kind). The end of a block is zero-padded if no header fits there.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

BLOCK_BYTES = 32 << 10
_SECTOR_BYTES = 512  # the smallest unit that a disk writes atomically
_FRAGMENT_HEADER = struct.Struct("<IHB")  # checksum, length, kind
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_UINT32_MASK = (1 << 32) - 1
_CRC32C_POLYNOMIAL = 0x82F63B78  # CRC-32C, reflected
_BATCH_HEADER = struct.Struct("<QI")  # a WAL record starts with its first sequence number and its operation count
_PUT_TAG = 1
# Tags of the leading fields of a MANIFEST record; the file lists follow them.
_NUMBER_TAGS, _STRING_TAGS, _MIN_LOG_TAG = {2, 3, 4, 9, 10, 203}, {1, 8193}, 10


class Record(NamedTuple):
    """An intact record and its position in the file."""

    start_offset: int
    end_offset: int
    fragment_payloads: tuple[memoryview, ...]

    @property
    def content(self) -> bytes:
        return b"".join(self.fragment_payloads)

    @property
    def sequence_range(self) -> tuple[int, int] | None:
        """The record's half-open range of sequence numbers, or None if it is not a WAL record."""
        head = self.fragment_payloads[0] if len(self.fragment_payloads[0]) >= _BATCH_HEADER.size else self.content
        if len(head) < _BATCH_HEADER.size:
            return None
        first, count = _BATCH_HEADER.unpack_from(head)
        return first, first + count


class _Fragment(NamedTuple):
    kind: int
    begin: int
    end: int


def _read_fragment(data: memoryview, at: int, checked: bool) -> _Fragment | None:
    """Return the fragment whose header is at ``at``, or None if it is not intact."""
    if at + _FRAGMENT_HEADER.size > len(data):
        return None
    checksum, length, kind = _FRAGMENT_HEADER.unpack_from(data, at)
    begin = at + _FRAGMENT_HEADER.size
    end = begin + length
    if not kind or end > len(data) or at % BLOCK_BYTES + _FRAGMENT_HEADER.size + length > BLOCK_BYTES:
        return None
    # RocksDB loops forever on some kinds that a damaged header can contain. A valid checksum vouches for the kind.
    intact = _checksum(data[begin - 1 : end]) == checksum if checked else kind <= _LAST
    return _Fragment(kind, begin, end) if intact else None


def _next_header(at: int) -> int:
    """Return the offset of the next header, skipping the padding at the end of a block."""
    remaining = BLOCK_BYTES - at % BLOCK_BYTES
    return at if remaining >= _FRAGMENT_HEADER.size else at + remaining


def read_records(data: bytes, *, checked: bool) -> Iterator[Record]:
    """Yield records up to the first one that is not intact. Checksums are verified only if ``checked``."""
    view = memoryview(data)
    start = at = 0
    parts: list[memoryview] = []
    while (fragment := _read_fragment(view, at := _next_header(at), checked)) is not None:
        if (fragment.kind in (_MIDDLE, _LAST)) != bool(parts):
            return
        if not parts:
            start = at
        at = fragment.end
        if fragment.kind <= _LAST:  # other kinds are internal to RocksDB
            parts.append(view[fragment.begin : fragment.end])
            if fragment.kind in (_FULL, _LAST):
                yield Record(start, at, tuple(parts))
                parts = []


def is_end_of_file(data: bytes, end: int) -> bool:
    """Return whether only block padding follows the last record, which ends at ``end``."""
    return end == len(data) or (len(data) == _next_header(end) and not any(data[end:]))


def count_fragments_after_damage(data: bytes, end: int) -> int:
    """Count the intact fragments, at any offset, after the first damaged one.

    ``end`` is the end of the last intact record.
    """
    view, count = memoryview(data), 0
    at = _first_damaged_offset(view, end) + 1
    while at < len(view):
        fragment = _read_fragment(view, at, False)
        if fragment is not None and fragment.kind <= _LAST and _read_fragment(view, at, True) is not None:
            count, at = count + 1, fragment.end
        else:
            at += 1
    return count


def has_flipped_bit(data: bytes, end: int) -> bool:
    """Return whether a single flipped bit is the only defect in the first damaged fragment.

    ``end`` is the end of the last intact record. A power loss affects whole sectors, so it cannot cause this.
    """
    view = memoryview(data)
    at = _first_damaged_offset(view, end)
    if at + _FRAGMENT_HEADER.size > len(view):
        return False
    checksum, length, _ = _FRAGMENT_HEADER.unpack_from(view, at)
    begin = at + _FRAGMENT_HEADER.size
    max_length = min(BLOCK_BYTES - at % BLOCK_BYTES - _FRAGMENT_HEADER.size, len(view) - begin)
    changed = None
    for bit in range(16):
        fixed = length ^ 1 << bit
        if fixed <= max_length and _checksum(view[begin - 1 : begin + fixed]) == checksum:
            changed, length = at + 4 + bit // 8, fixed
            break
    else:
        if length > max_length:
            return False
        actual = _checksum(view[begin - 1 : begin + length])
        if (difference := actual ^ checksum).bit_count() == 1:
            changed = at + (difference.bit_length() - 1) // 8
        elif (distance := _find_flipped_bit(actual, checksum, length + 1)) is not None:
            changed = begin + length - 1 - distance // 8
    if changed is None:
        return False
    sector = changed - changed % _SECTOR_BYTES
    return any(view[max(at, sector) : min(begin + length, sector + _SECTOR_BYTES)])  # all zeros: a lost sector


def _first_damaged_offset(data: memoryview, at: int) -> int:
    """Return the offset of the first damaged fragment at or after ``at``."""
    while (fragment := _read_fragment(data, at := _next_header(at), True)) is not None:
        at = fragment.end
    return at


def _find_flipped_bit(actual: int, stored: int, size: int) -> int | None:
    """Return which bit of ``size`` bytes, counted from the end, turns one checksum into the other if flipped.

    A bit's effect on a CRC depends only on the number of bits that follow it.
    """
    difference, effect = _unmask_crc(actual) ^ _unmask_crc(stored), _CRC32C_POLYNOMIAL
    for distance in range(8 * size):
        if effect == difference:
            return distance
        effect = effect >> 1 ^ (_CRC32C_POLYNOMIAL if effect & 1 else 0)
    return None


def _checksum(data: memoryview) -> int:
    from google_crc32c import value  # only needed after a crash

    crc = int(value(bytes(data)))
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & _UINT32_MASK  # RocksDB stores masked checksums


def _unmask_crc(checksum: int) -> int:
    crc = (checksum - 0xA282EAD8) & _UINT32_MASK
    return (crc >> 17 | crc << 15) & _UINT32_MASK


def oldest_needed_wal_number(edit: bytes) -> int:
    """Return the number of the oldest WAL still needed, or 0 if this MANIFEST record does not specify it."""
    at = 0
    try:
        while at < len(edit):
            tag, at = _read_varint(edit, at)
            value, at = _read_varint(edit, at)
            if tag == _MIN_LOG_TAG:
                return value
            if tag in _STRING_TAGS:
                at += value
            elif tag not in _NUMBER_TAGS:
                break
    except IndexError:
        pass
    return 0


def read_puts(batch: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values that a WAL record stores. The log's only other operation is a range deletion."""
    at = _BATCH_HEADER.size
    while at < len(batch):
        tag = batch[at]
        key, at = _read_string(batch, at + 1)
        value, at = _read_string(batch, at)
        if tag == _PUT_TAG:
            yield key, value


def _read_string(data: bytes, at: int) -> tuple[bytes, int]:
    length, at = _read_varint(data, at)
    return data[at : at + length], at + length


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[at]
        value |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            return value, at
