"""Results of queries that are too large to encode between two commands: detect them, and stream them to a file."""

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
from rayraft.machine.interrupter import Overtime
from rayraft.machine.sealed import Sealed

# What a node encodes at once for one packet of queries. The largest value that a call can store fits.
INLINE_BYTES = 32 << 20
INLINE_ITEMS = 500_000
INLINE_SECONDS = 0.05  # of pickling, which is far slower for many small objects than for one large value
UNTIMED_BYTES = 1 << 20  # are pickled however long it takes, so that a busy machine defers no small result
MAX_REPLY = 1000 << 20  # fits into one frame, which is how older clients receive it
ADVICE = (
    "Ask for less at a time: rayraft.iterate(kv, prefix) pages through a KeyValue, and a query of your own class can "
    "take a limit and the key to start after"
)
_SIZE = struct.Struct("<Q")


class Unfrozen(NamedTuple):
    """A result as its query returned it. It may be a part of the object, so it is valid until the next command."""

    value: Any


class Oversized(Exception):
    """The results of a packet exceed the `Budget`. They can be passed to `write_results`."""

    def __init__(self, results: list[Any]) -> None:
        super().__init__()
        self.results = results


class _Full(Exception):
    """A stream takes no more."""


class Budget:
    """Freezes the results of one packet for as long as that is cheap."""

    __slots__ = ("_deadline", "_items", "_spent")

    def __init__(self) -> None:
        self._spent = self._items = 0
        self._deadline = 0.0

    def freeze(self, result: Any) -> Any:
        """Do as `rayraft.machine.calls.freeze`, or return `Unfrozen` if the budget is used up."""
        kind = type(result)
        if kind is Sealed:
            self._spent += len(result.data)
            return Pickled(result.data)
        if kind is list or kind is dict:
            self._items += len(result)
        if self._spent <= INLINE_BYTES and self._items <= INLINE_ITEMS:
            if is_flat(result):
                self._spent += sum(map(length_hint, result))
                self._spent += sum(map(length_hint, result.values())) if kind is dict else 0
                return result.copy()
            self._deadline = self._deadline or time.monotonic() + INLINE_SECONDS
            stream = io.BytesIO()
            try:
                ResultPickler(_Capped(stream, INLINE_BYTES - self._spent, self._deadline), PROTOCOL).dump(result)
            except _Full:
                pass
            else:
                self._spent += stream.tell()
                return Pickled(stream.getvalue())
        self._spent = INLINE_BYTES + 1
        return Unfrozen(result)

    def check(self, results: list[Any]) -> None:
        """Raise Oversized unless the results, with the plain ones among them, are within the budget."""
        if self._spent + sum(map(length_hint, results)) > INLINE_BYTES:
            raise Oversized(results)


class _Capped:
    """Passes writes on until the stream has ``size`` bytes, or the ``deadline`` has passed."""

    __slots__ = ("_deadline", "_size", "_stream")

    def __init__(self, stream: BinaryIO, size: int, deadline: float = float("inf")) -> None:
        self._stream, self._size, self._deadline = stream, size, deadline

    def write(self, data: Any) -> int:
        written = self._stream.tell()
        if written + memoryview(data).nbytes > self._size:
            raise _Full
        if written > UNTIMED_BYTES and time.monotonic() > self._deadline:
            raise _Full
        return self._stream.write(data)


def write_results(results: list[Any], tracebacks: Mapping[int, str], stream: BinaryIO) -> None:
    """Write what `decode_results` reads, without holding it in memory.

    A result that cannot be pickled, or would take the reply beyond `MAX_REPLY`, becomes an error for its caller alone.
    """
    stream.write(pickle.PROTO + bytes((PROTOCOL,)) + pickle.EMPTY_LIST)
    for result in results:
        start = stream.tell()
        try:
            _write_result(result, stream)
        except (OSError, MemoryError, Overtime):
            raise
        except BaseException as error:  # pickling runs methods of the result, and they may raise anything
            stream.seek(start)
            stream.truncate()
            too_large = QueryAborted(f"the reply is larger than the limit of {MAX_REPLY >> 20:,} MiB. {ADVICE}")
            _write_result(Raised.of(too_large if isinstance(error, _Full) else error), stream)
    stream.write(pickle.STOP + encode_tracebacks(tracebacks))


def _write_result(result: Any, stream: BinaryIO) -> None:
    """Append the opcodes that add a `Pickled` or a `Raised` to the list. Its size is filled in afterwards."""
    kind = Raised if type(result) is Raised else Pickled
    stream.write(pickle.GLOBAL + f"{kind.__module__}\n{kind.__name__}\n".encode() + pickle.BINBYTES8 + _SIZE.pack(0))
    start, capped = stream.tell(), _Capped(stream, MAX_REPLY)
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
