"""Detect query results that are too large to encode between two commands, and stream them to a file."""

from __future__ import annotations

import io
import pickle
import struct
import time
from collections.abc import Mapping
from operator import length_hint
from typing import Any, BinaryIO, NamedTuple

from rayraft.errors import QueryAborted
from rayraft.machine.arguments import PROTOCOL, is_flat
from rayraft.machine.calls import Pickled, Raised, ResultPickler, encode_tracebacks
from rayraft.machine.interrupter import QueryTimeLimitExceeded
from rayraft.machine.sealed import Sealed

# The most that a node encodes inline for one query packet. The largest value that a call can store fits.
INLINE_BYTES = 32 << 20
INLINE_ITEMS = 500_000
INLINE_SECONDS = 0.05  # of pickling, which is far slower for many small objects than for one large value
UNTIMED_BYTES = 1 << 20  # exempt from the time limit, so a busy machine never defers a small result
MAX_REPLY_BYTES = 1000 << 20  # fits in one frame, which is how older clients receive it
PAGINATION_ADVICE = (
    "Request less data per call: rayraft.iterate(kv, prefix) pages through a KeyValue, and your own query can take "
    "a limit and a key to start after"
)
_SIZE = struct.Struct("<Q")


class Unfrozen(NamedTuple):
    """An uncopied query result. It may alias the object's state, so it is valid only until the next command."""

    value: Any


class Oversized(Exception):
    """Query results are too large or too slow to encode in memory. Stream them with `write_results` instead."""

    def __init__(self, results: list[Any]) -> None:
        super().__init__()
        self.results = results


class _LimitReached(Exception):
    """A `_CappedStream` reached its size limit or deadline."""


class InlineBudget:
    """Limits the bytes, items and time spent on copying the results of one batch of queries."""

    __slots__ = ("_bytes_used", "_deadline", "_items")

    def __init__(self) -> None:
        self._bytes_used = self._items = 0
        self._deadline = 0.0

    def freeze(self, result: Any) -> Any:
        """Return an immutable copy of a query result, or an uncopied `Unfrozen` once the budget is exhausted."""
        kind = type(result)
        if kind is Sealed:
            self._bytes_used += len(result.data)
            return Pickled(result.data)
        if kind is list or kind is dict:
            self._items += len(result)
        if self._bytes_used <= INLINE_BYTES and self._items <= INLINE_ITEMS:
            if is_flat(result):
                self._bytes_used += sum(map(length_hint, result))
                self._bytes_used += sum(map(length_hint, result.values())) if kind is dict else 0
                return result.copy()
            self._deadline = self._deadline or time.monotonic() + INLINE_SECONDS
            stream = io.BytesIO()
            try:
                ResultPickler(_CappedStream(stream, INLINE_BYTES - self._bytes_used, self._deadline), PROTOCOL).dump(
                    result
                )
            except _LimitReached:
                pass
            else:
                self._bytes_used += stream.tell()
                return Pickled(stream.getvalue())
        self._bytes_used = INLINE_BYTES + 1
        return Unfrozen(result)

    def check(self, results: list[Any]) -> None:
        """Raise `Oversized` if the query results, including primitive values, exceed the budget."""
        if self._bytes_used + sum(map(length_hint, results)) > INLINE_BYTES:
            raise Oversized(results)


class _CappedStream:
    """Forwards writes until the stream holds ``size`` bytes or the ``deadline`` passes."""

    __slots__ = ("_deadline", "_size", "_stream")

    def __init__(self, stream: BinaryIO, size: int, deadline: float = float("inf")) -> None:
        self._stream, self._size, self._deadline = stream, size, deadline

    def write(self, data: Any) -> int:
        written = self._stream.tell()
        if written + memoryview(data).nbytes > self._size:
            raise _LimitReached
        if written > UNTIMED_BYTES and time.monotonic() > self._deadline:
            raise _LimitReached
        return self._stream.write(data)


def write_results(results: list[Any], tracebacks: Mapping[int, str], stream: BinaryIO) -> None:
    """Stream results in the format that `decode_results` reads, without buffering them in memory.

    A result that cannot be pickled, or would push the reply past `MAX_REPLY_BYTES`, becomes an error for that call
    only.
    """
    stream.write(pickle.PROTO + bytes((PROTOCOL,)) + pickle.EMPTY_LIST)
    for result in results:
        start = stream.tell()
        try:
            _write_result(result, stream)
        except (OSError, MemoryError, QueryTimeLimitExceeded):
            raise
        except BaseException as error:  # pickling runs the result's own methods, which may raise anything
            stream.seek(start)
            stream.truncate()
            too_large = QueryAborted(
                f"the reply is larger than the limit of {MAX_REPLY_BYTES >> 20:,} MiB. {PAGINATION_ADVICE}"
            )
            _write_result(Raised.of(too_large if isinstance(error, _LimitReached) else error), stream)
    stream.write(pickle.STOP + encode_tracebacks(tracebacks))


def _write_result(result: Any, stream: BinaryIO) -> None:
    """Append the opcodes that add a `Pickled` or a `Raised` to the list. Its size is filled in afterwards."""
    kind = Raised if type(result) is Raised else Pickled
    stream.write(pickle.GLOBAL + f"{kind.__module__}\n{kind.__name__}\n".encode() + pickle.BINBYTES8 + _SIZE.pack(0))
    start, capped = stream.tell(), _CappedStream(stream, MAX_REPLY_BYTES)
    if type(result) is Raised:
        stream.write(result.pickled)
    elif type(result) is Pickled:
        capped.write(result.data)
    else:
        ResultPickler(capped, PROTOCOL).dump(result.value if type(result) is Unfrozen else result)
    end = stream.tell()
    stream.seek(start - _SIZE.size)
    stream.write(_SIZE.pack(end - start))
    stream.seek(end)
    stream.write(pickle.TUPLE1 + pickle.REDUCE + pickle.APPEND)
