"""Reassemble a large request from the entries that `rayraft.replica.fragmenting` has split it into."""

import mmap
import struct
from typing import BinaryIO

from msgspec.structs import replace

from rayraft.errors import StorageError
from rayraft.machine.wire.requests import Fragment, decode_batch, encode_batch
from rayraft.raft.types import Entry
from rayraft.util.buffers import prefer_huge_pages

MAX_REUSED_BYTES = 64 << 20  # a buffer up to this size is kept, because page faults cost more than the copy
_READ_BYTES = 1 << 20
_SAVED_HEADER = struct.Struct("<QQQ")  # term, total, received
_NO_BUFFER = memoryview(b"")


class Reassembly:
    """The applied fragments of an incomplete request. They are replicated state, so snapshots include them.

    1. A request has no effect before its last fragment, so a log may end or be cut at any entry.
    2. At most one request is incomplete. Another first fragment or a new term abandons it, and its client retries.
    3. Any other fragment continues that request exactly. Otherwise the node stops.
    """

    __slots__ = ("_buffer", "_term", "_total", "received")

    def __init__(self) -> None:
        self._buffer = _NO_BUFFER
        self._term = self._total = self.received = 0

    def add(self, term: int, fragment: Fragment) -> memoryview | None:
        """Return the request if ``fragment`` completes it. The view is valid until the next call."""
        if not fragment.offset:
            self._begin(term, fragment.total)
        elif (fragment.offset, fragment.total) != (self.received, self._total):
            raise StorageError(
                f"the log continues a request at byte {fragment.offset} of {fragment.total}, but the state has "
                f"{self.received} of {self._total}. Replace the node (`rayraft replace` or replace_node)"
            )
        self._append(fragment.data)
        if not fragment.is_last:
            return None
        request, self.received = self._buffer[: self._total], 0
        if len(self._buffer) > MAX_REUSED_BYTES:
            self._buffer = _NO_BUFFER
        return request

    def _begin(self, term: int, total: int) -> None:
        self._term, self._total, self.received = term, total, 0
        if len(self._buffer) < total:  # private, so that a forked snapshot does not see later writes
            self._buffer = memoryview(mmap.mmap(-1, total, access=mmap.ACCESS_COPY))
            prefer_huge_pages(self._buffer)

    def _append(self, data: bytes) -> None:
        self._buffer[self.received : self.received + len(data)] = data
        self.received += len(data)

    def release_unused(self, term: int) -> None:
        """Free the buffer, unless the leader of ``term`` is still filling it."""
        if term != self._term or not self.received:
            self.clear()

    def clear(self) -> None:
        self._buffer, self.received = _NO_BUFFER, 0

    def whole_entry(self, entry: Entry) -> Entry:
        """Return the next command entry to apply, with the request that it completes in place of its fragment."""
        batch = decode_batch(entry.data)
        if not isinstance(fragment := batch.requests, Fragment) or not fragment.is_last:
            return entry
        request = b"".join((self._buffer[: fragment.offset], fragment.data))
        return replace(entry, data=encode_batch(replace(batch, requests=[request])))

    def save(self, stream: BinaryIO) -> None:
        stream.write(_SAVED_HEADER.pack(self._term, self._total, self.received))
        for start in range(0, self.received, _READ_BYTES):
            stream.write(bytes(self._buffer[start : min(start + _READ_BYTES, self.received)]))

    def load(self, stream: BinaryIO) -> None:
        term, total, received = _SAVED_HEADER.unpack(stream.read(_SAVED_HEADER.size))
        self._begin(term, total)
        for start in range(0, received, _READ_BYTES):
            self._append(stream.read(min(_READ_BYTES, received - start)))

    def check(self) -> None:
        assert not self.received or self.received < self._total <= len(self._buffer), "2: the request is incomplete"
