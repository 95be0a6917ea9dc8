"""Encode `DiskDict` values as records: an 8-byte hash of the key and value, a type tag, and the data.

This format is stored on disk. A table's digest is the sum of its records' hashes, so each write updates it in constant
time. Equal values may pickle to different bytes on different nodes, so a pickled value is hashed by its digest. The
hash detects divergence, not tampering, so it covers only a CRC of the value, which is several times faster.
"""

import io
import pickle
import struct
import sys
from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path
from typing import Any

import google_crc32c

from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.modules import MAIN_MODULE, SITE_DIRECTORIES
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.bytecode import CLOUDPICKLE_MARKER, GuardedUnpickler
from rayraft.machine.pickling.fidelity.fallback import load_with_fallback
from rayraft.machine.pickling.fidelity.subclasses import subclass_reducer
from rayraft.machine.pickling.locks import reduce_lock
from rayraft.machine.pickling.recursion import PICKLE_PROTOCOL
from rayraft.machine.pickling.reducers import ClosurePickler, reduce_value
from rayraft.machine.sealed import Sealed
from rayraft.machine.wire.requests import ACTOR_RULES, FALLBACK_RULES
from rayraft.util.plain_trees import plain_tree

MAX_VALUE_BYTES = 64 << 20
HASH_BYTES = 8
_DATA_START = HASH_BYTES + 1
_BYTES, _STRING, _SEALED, _SCALAR, _PICKLE = b"b", b"s", b"z", b"v", b"p"
_MOVED_PICKLE = b"m"  # a pickle from another table: a count, this table's position of each of its classes, the pickle
_POSITION = struct.Struct("<I")
_SCALAR_TYPES = frozenset({int, float, bool, type(None)})
IMMUTABLE_TYPES = _SCALAR_TYPES | {bytes, str, Sealed}
_HASH = struct.Struct("<Q")
_EMPTY_HASHER = blake2b(digest_size=HASH_BYTES)  # a copy is cheaper than a new one
_TAG_AND_CRC = struct.Struct("<cI")
FindGlobal = Callable[[tuple[str, str]], Any]  # returns the object with a module and name, or None to import it
_crc = google_crc32c.value


def _class_at(position: int) -> type:
    """Stand in for a class in stored pickles, which name this function. `_RecordUnpickler` replaces it."""
    raise NotImplementedError


class _RecordPickler(ClosurePickler):
    """Refers to classes by their position in a list, which is part of the state in memory.

    A script's class is therefore stored once instead of in every value, and a class upgrade applies to all values.
    """

    def __init__(self, stream: io.BytesIO, classes: list[type]) -> None:
        super().__init__(stream, PICKLE_PROTOCOL)
        self._classes = classes

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type) and obj.__module__ != "builtins":
            if obj not in self._classes:
                self._classes.append(obj)
            return _class_at, (self._classes.index(obj),)
        if obj is _class_at:  # cloudpickle would take long to find that it can be imported
            return NotImplemented
        if hasattr(type(obj), "_is_disk_dict"):
            raise TypeError("it contains a DiskDict. Use one DiskDict with tuples as keys instead")
        if not APPLY_CONTEXT.predates(ACTOR_RULES) and (lock := reduce_lock(obj)):
            return lock
        reduced = reduce_value(obj, _reduce_in_older_log)
        return super().reducer_override(obj) if reduced is NotImplemented else reduced


def _reduce_in_older_log(obj: Any) -> Any:
    reducer = None if APPLY_CONTEXT.predates(FALLBACK_RULES) else subclass_reducer(type(obj))
    return NotImplemented if reducer is None else reducer(obj)


class _RecordUnpickler(GuardedUnpickler):
    def __init__(self, data: bytes, classes: list[type], find: FindGlobal | None) -> None:
        super().__init__(io.BytesIO(data))
        self._classes, self._find = classes, find

    def find_class(self, module: str, name: str) -> Any:
        if name == _class_at.__name__ and module == __name__:
            return self._classes.__getitem__
        found = None if self._find is None else self._find((module, name))
        return super().find_class(module, name) if found is None else found


def encode_record(key: bytes, value: Any, classes: list[type], old: bytes = b"", *, is_recent: bool = False) -> bytes:
    """Raise TypeError if the value cannot be pickled, and ValueError if it is too large.

    The row's ``old`` record spares an unchanged value its digest. Whether two pickles are equal can differ between
    nodes, so the hash must be certain to be the same: either the running command wrote the record (``is_recent``), or
    the value has only built-in types. Any other hash can differ after a class is renamed or a package is upgraded.
    """
    kind = type(value)
    if kind is bytes:
        tag, data = _BYTES, value
    elif kind is str:
        tag, data = _STRING, value.encode("utf-8", "surrogatepass")
    elif kind is Sealed:
        tag, data = _SEALED, value.data
    elif kind in _SCALAR_TYPES:
        tag, data = _SCALAR, pickle.dumps(value, 3)  # this protocol has no frames, so it is the shortest
    else:
        tag, data = _PICKLE, _pickle(value, classes)
        if tag + data == old[HASH_BYTES:] and (is_recent or plain_tree(value) is not None):
            return old
    if len(data) > MAX_VALUE_BYTES:
        raise ValueError(
            f"a value of {len(data):,} bytes exceeds the limit of {MAX_VALUE_BYTES:,} for a value on disk: split it "
            "across several keys"
        )
    hasher = _EMPTY_HASHER.copy()
    hasher.update(key + _TAG_AND_CRC.pack(tag, _crc(content_digest(value) if tag is _PICKLE else data)))
    record: bytes = hasher.digest() + tag + data
    return record


def is_package_class(cls: type) -> bool:
    """Return whether a class comes from an installed package, so that an upgrade can change its instances' hashes."""
    module = str(cls.__module__)
    is_ours = module.partition(".")[0] in (MAIN_MODULE, "rayraft")
    return not is_ours and is_installed(getattr(sys.modules.get(module), "__file__", None) or "")


@lru_cache(maxsize=1024)
def is_installed(file: str) -> bool:
    return not SITE_DIRECTORIES.isdisjoint(Path(file).parts)


def _pickle(value: Any, classes: list[type]) -> bytes:
    stream = io.BytesIO()
    try:
        _RecordPickler(stream, classes).dump(value)
    except Exception as error:
        if isinstance(error, MemoryError):
            raise
        raise TypeError(f"this {type(value).__name__} cannot be stored in a DiskDict: {error}") from error
    return stream.getvalue()


def is_pickle(record: bytes) -> bool:
    """Return whether a record can refer to classes and functions."""
    return record[HASH_BYTES:_DATA_START] in (_PICKLE, _MOVED_PICKLE)


def decode_record(record: bytes, classes: list[type], find: FindGlobal | None = None) -> Any:
    tag, data = record[HASH_BYTES:_DATA_START], record[_DATA_START:]
    if tag == _BYTES:
        return data
    if tag == _STRING:
        return data.decode("utf-8", "surrogatepass")
    if tag == _SEALED:
        return Sealed(data)
    if tag == _MOVED_PICKLE:
        positions, data = _split_moved_pickle(data)
        classes = [classes[position] for position in positions]
    if tag == _SCALAR or not (classes or find or CLOUDPICKLE_MARKER in data):
        return pickle.loads(data)
    return load_with_fallback(_RecordUnpickler(data, classes, find), lambda: io.BytesIO(data))


def with_class_positions(record: bytes, positions: list[int]) -> bytes:
    """Return a record for another table, in which each class of the original one is at the given position."""
    tag, data = record[HASH_BYTES:_DATA_START], record[_DATA_START:]
    if tag == _MOVED_PICKLE:
        earlier, data = _split_moved_pickle(data)
        positions = [positions[position] for position in earlier]
    elif tag != _PICKLE:
        return record
    return b"".join((record[:HASH_BYTES], _MOVED_PICKLE, *map(_POSITION.pack, (len(positions), *positions)), data))


def _split_moved_pickle(data: bytes) -> tuple[list[int], bytes]:
    end = _POSITION.size * (1 + _POSITION.unpack_from(data)[0])
    return [position for (position,) in _POSITION.iter_unpack(data[_POSITION.size : end])], data[end:]


def record_hash(record: bytes) -> int:
    value: int = _HASH.unpack_from(record)[0]
    return value


def sum_of_hashes(records: Iterable[bytes]) -> int:
    return sum(value for (value,) in map(_HASH.unpack_from, records))
