"""The layout of a pickle that starts with its script classes, so that a receiver that has them can skip them.

It is an ordinary pickle, which any unpickler loads whole:

1. A header pushes and pops two numbers: the length of the prefix, and the number of memo slots that the classes take.
2. The classes are pickled and popped.
3. The *exports* are memoized again, in the next slots, and popped as a tuple. They are all the script classes, and the
   sentinels of theirs that the value contains.
4. The *body* is the value. Of the earlier slots it uses only those of the exports, and it contains no code.

The first three are the *prefix*. It has the same bytes in all pickles of values with the same classes.
"""

import pickle
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from rayraft.util.buffers import LARGE_BYTES

EXPORTS_MODULE = "<exports>"  # `body_pickle` names each export as a global of this module
_PROTOCOL = pickle.PROTO + b"\x05"
_NUMBERS = struct.Struct("<ciccic")


def _frame(opcodes: bytes) -> bytes:
    return pickle.FRAME + struct.pack("<Q", len(opcodes)) + opcodes


def _header(length: int, slots: int) -> bytes:
    return _PROTOCOL + _frame(_NUMBERS.pack(pickle.BININT, length, pickle.POP, pickle.BININT, slots, pickle.POP))


_HEADER_BYTES = len(_header(0, 0))
_NUMBERS_OFFSET = _HEADER_BYTES - _NUMBERS.size
_HEADER_START = _header(0, 0)[:_NUMBERS_OFFSET] + pickle.BININT


def make_prefix(classes: bytes, slots: int, export_slots: Sequence[int]) -> bytes:
    """Turn the pickle ``classes``, whose memo has this many ``slots``, into a prefix."""
    exports = b"".join(pickle.LONG_BINGET + struct.pack("<I", slot) + pickle.MEMOIZE for slot in export_slots)
    opcodes = classes.removesuffix(pickle.STOP) + pickle.POP + _frame(pickle.MARK + exports + pickle.TUPLE + pickle.POP)
    return _header(_HEADER_BYTES + len(opcodes), slots) + opcodes


def prefix_of(data: bytes | memoryview, likely: bytes | None = None) -> bytes | None:
    """Return a pickle's prefix. Return None if it has none, or is too large to gain from skipping it.

    If the prefix is ``likely``, that object is returned, which has cached its hash.
    """
    if type(data) is not bytes:
        return (bytes(data[: prefix_length(data)]) or None) if len(data) <= LARGE_BYTES else None
    if not data.startswith(_HEADER_START) or not _HEADER_BYTES < len(data) <= LARGE_BYTES:
        return None
    if likely is not None and data.startswith(likely):
        return likely
    return data[: prefix_length(data)] or None


def prefix_length(data: bytes | memoryview) -> int:
    """Return where the body of a pickle of any size begins, which is 0 without a prefix."""
    if len(data) <= _HEADER_BYTES or data[: len(_HEADER_START)] != _HEADER_START:
        return 0
    _, length, after_length, *_ = _NUMBERS.unpack_from(data, _NUMBERS_OFFSET)
    return int(length) if after_length == pickle.POP else 0


def slots_of_classes(prefix: bytes) -> int:
    """Return how many memo slots the classes take."""
    *_, slots, _ = _NUMBERS.unpack_from(prefix, _NUMBERS_OFFSET)
    return int(slots)


def exports_pickle(prefix: bytes) -> bytes:
    """Return a pickle of the tuple of exports."""
    return prefix.removesuffix(pickle.POP) + pickle.STOP


def body_pickle(data: bytes | memoryview, prefix: bytes, exports: Sequence[Any]) -> bytes:
    """Return the pickle without its prefix, for a `ClassMappingUnpickler` that has the ``exports``."""
    return _memo_filler(slots_of_classes(prefix), len(exports)) + data[len(prefix) :]


@lru_cache(maxsize=64)
def _memo_filler(slots: int, export_count: int) -> bytes:
    """Return opcodes that fill the slots of the classes with None, and the next ones with the exports."""
    opcodes = pickle.NONE + pickle.MEMOIZE * slots + pickle.POP
    for position in range(export_count):
        opcodes += _string(EXPORTS_MODULE) + _string(str(position)) + pickle.STACK_GLOBAL + pickle.MEMOIZE + pickle.POP
    return _PROTOCOL + _frame(opcodes)


def _string(text: str) -> bytes:
    return pickle.SHORT_BINUNICODE + bytes([len(text)]) + text.encode()
