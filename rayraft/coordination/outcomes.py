"""Serializes the results and exceptions of steps for storage in a group. Large results spill to files."""

from __future__ import annotations

import asyncio
import builtins
import concurrent
import contextlib
import hashlib
import os
import secrets
import traceback
from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple, TypeAlias

from rayraft.client.handle import Handle
from rayraft.coordination.spill_storage import delete_results, read_result, write_result
from rayraft.errors import BadCall, CommandFailed, Unreadable
from rayraft.machine.arguments import pickle_value
from rayraft.machine.code.unpickling import loads_result
from rayraft.machine.coordination.retries import MAX_ERROR

Serializer: TypeAlias = Callable[[Any], bytes]
COMMAND_OVERHEAD_BYTES: Final = 4096  # bytes that a command needs in addition to the step's result
SPILL_THRESHOLD_BYTES: Final = 100 << 10  # results of at least this size go to a file if the step has a spill_dir
MAX_ERROR_BYTES: Final = 1 << 20
SMALL_ERROR_BYTES: Final = 16 << 10  # limit for each further error once a chain or group has exceeded `MAX_ERROR_BYTES`
LOST_TYPE_ATTRIBUTE: Final = (
    "rayraft_lost_type"  # attribute set on the substitute for an error that cannot be recreated
)
# Python 3.11+.
_EXCEPTION_GROUPS: Final[tuple[Any, ...]] = tuple(filter(None, [getattr(builtins, "BaseExceptionGroup", None)]))
_SPILL_PREFIX: Final = b"F"  # no pickle starts with this byte; the file's SHA-256 and path or URL follow
_SPILL_PATH_OFFSET: Final = len(_SPILL_PREFIX) + hashlib.sha256().digest_size
_LIBRARY_DIRS: Final = Path(__file__).parents[1], *asyncio.__path__, *concurrent.__path__
_LIBRARY_FRAME_PREFIXES: Final = tuple(f'  File "{folder}/' for folder in _LIBRARY_DIRS)


# --- results ----------------------------------------------------------------------------------------------------------


class Outcome(NamedTuple):
    """The result or error of an attempt. Errors are values because generators cannot raise StopIteration."""

    value: Any = None
    error: BaseException | None = None
    data: bytes | None = None  # the serialized form, if the outcome comes from another process

    def get(self) -> Any:
        if self.error is None:
            return self.value
        context = self.error.__context__
        try:
            raise self.error
        finally:
            self.error.__context__ = context or self.error.__context__


def pack(call: str, value: Any, spill_dir: str | None = None, dumps: Serializer = pickle_value) -> bytes:
    """Serialize a call's result, spilling it to a file if needed. Raise BadCall, or an error of `write_result`."""
    try:
        data = dumps(value)
    except Exception as error:
        raise BadCall(
            f"{call} returned a {type(value).__name__}, which cannot be stored ({error}): return plain data"
        ) from error
    return spill(data, spill_dir)


def spill(data: bytes, spill_dir: str | None) -> bytes:
    """Write large data to a file in ``spill_dir``, if given, and return its path and hash. Otherwise return it."""
    if spill_dir is None or len(data) < SPILL_THRESHOLD_BYTES:
        return data
    name = f"{secrets.token_hex(16)}.result"  # a worker presumed dead writes a different file
    path = write_result(spill_dir, name, data)
    return _SPILL_PREFIX + hashlib.sha256(data).digest() + os.fsencode(path)


def read_spilled(data: bytes) -> bytes:
    """Return the data that was passed to `spill`. Raise Unreadable if its file is missing or corrupt."""
    if not data.startswith(_SPILL_PREFIX):
        return data
    path = os.fsdecode(data[_SPILL_PATH_OFFSET:])
    content = read_result(path)
    if hashlib.sha256(content).digest() != data[len(_SPILL_PREFIX) : _SPILL_PATH_OFFSET]:
        raise Unreadable(f"{path} is damaged")
    return content


def unpack(data: bytes) -> Any:
    """Deserialize the output of `pack` or `pack_error`. Raise Unreadable on failure."""
    return loads_result(read_spilled(data))


def spilled_files(results: Iterable[bytes]) -> list[bytes]:
    """Return the paths of the results that were spilled to files."""
    return [data[_SPILL_PATH_OFFSET:] for data in results if data.startswith(_SPILL_PREFIX)]


def remove_files(paths: Iterable[bytes]) -> None:
    delete_results(map(os.fsdecode, paths))


def check_size(coordinator: Handle, what: str, data: bytes) -> bytes:
    """Return the data. Raise BadCall if it is too large for one command."""
    limit = coordinator._access.config.max_call_bytes
    if len(data) + COMMAND_OVERHEAD_BYTES > limit:
        raise BadCall(
            f"{what} takes {len(data)} bytes, but the limit is {limit} (ClientConfig.max_call_bytes): write it to a "
            "durable file or bucket and pass its path instead. For a step, @rayraft.step(spill_dir=...) does this "
            "automatically"
        )
    return data


# --- errors -----------------------------------------------------------------------------------------------------------


class RemoteTraceback(Exception):
    """The traceback of an error that was raised in another process."""


def with_remote_traceback(error: BaseException, trace: str, *, as_cause: bool = False) -> BaseException:
    """Append the remote traceback to the error's chain and return the error. An existing cause is preserved."""
    last, seen = error, {id(error)}
    while (earlier := last.__cause__ or last.__context__) is not None and id(earlier) not in seen:
        last = earlier
        seen.add(id(last))
    if trace and as_cause and error.__cause__ is None:
        error.__cause__ = RemoteTraceback(f"\n{trace}")
    elif trace and earlier is None:
        last.__context__, last.__suppress_context__ = RemoteTraceback(f"\n{trace}"), False
    return error


def pack_error(error: BaseException, dumps: Serializer = pickle_value, outer: BaseException | None = None) -> bytes:
    """Serialize an error with its cause, its context and, for an exception group, its members.

    ``outer`` is the error that the caller was already handling. The chain ends before it.
    """
    errors, index = [error], {id(error): 0}

    def link(other: BaseException | None) -> int | None:
        if other is None or other is outer or type(other) is RemoteTraceback:
            return None
        if index.setdefault(id(other), len(errors)) == len(errors):
            errors.append(other)
        return index[id(other)]

    nodes, size = [], 0
    for each in errors:  # the list grows during iteration
        members = [link(member) for member in each.exceptions] if isinstance(each, _EXCEPTION_GROUPS) else None
        data = _pack_single_error(each, dumps, MAX_ERROR_BYTES if size < MAX_ERROR_BYTES else SMALL_ERROR_BYTES)
        size += len(data)
        nodes.append((data, members, link(each.__cause__), link(each.__context__), each.__suppress_context__))
    if nodes[0][1:4] == (None, None, None):
        return nodes[0][0]
    return pickle_value(_PicklesAsCall(rebuild_chain, nodes))


def _pack_single_error(error: BaseException, dumps: Serializer, limit: int) -> bytes:
    """Serialize one error so that the same ``except`` clause catches it on replay.

    Many exception classes cannot be recreated from their ``args``, as pickle attempts, or they hold a connection or a
    whole document. Such errors are stored without the parts that do not fit.
    """
    small, usable = partial(_storable_part, dumps, limit // 16), []

    def in_parts() -> bytes:
        attributes = {name: small(value) for name, value in vars(error).items()}
        if isinstance(error, _EXCEPTION_GROUPS):
            return dumps((type(error), error.message, attributes))
        slots = {name: small(value) for name, value in _slot_attributes(error).items()}
        return dumps(_PicklesAsCall(rebuild_error, type(error), tuple(map(small, error.args)), attributes, slots))

    for pack_it in (in_parts,) if isinstance(error, _EXCEPTION_GROUPS) else (partial(dumps, error), in_parts):
        with contextlib.suppress(Exception):
            if len(data := pack_it()) <= (MAX_ERROR_BYTES if pack_it is in_parts else limit):
                if isinstance(error, _EXCEPTION_GROUPS) or _is_faithful_copy(copy := unpack(data), error):
                    return data
                usable += (
                    [data] if isinstance(copy, BaseException) and type(copy).__name__ == type(error).__name__ else []
                )
    if usable:
        return usable[-1]
    substitute = CommandFailed(traceback_of(error))
    vars(substitute)[LOST_TYPE_ATTRIBUTE] = type(error).__name__
    return pickle_value(substitute)


def _slot_attributes(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an error that are not in its ``__dict__``, such as ``errno``."""
    members = [each for base in type(error).__mro__ for each in vars(base).values()]
    names = [each.__name__ for each in members if type(each) is MemberDescriptorType]
    return {name: value for name in names if name[:2] != "__" and (value := getattr(error, name, None)) is not None}


def _is_faithful_copy(copy: Any, error: BaseException) -> bool:
    def shape(each: Any) -> Any:
        return type(each), str(each), len(each.args), vars(each).keys(), _slot_attributes(each).keys()

    return bool(shape(copy) == shape(error))


class _PicklesAsCall:
    """A placeholder that unpickles as the result of calling a function with the given arguments."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._call = function, args

    def __reduce__(self) -> Any:
        return self._call


def _storable_part(dumps: Serializer, limit: int, value: Any) -> Any:
    """Return a value if it can be stored, a truncated copy of a long string, or None."""
    if isinstance(value, (str, bytes)):
        return value[:limit]
    with contextlib.suppress(Exception):
        if len(data := dumps(value)) <= limit:
            return unpack(data)
    return None


def rebuild_error(
    cls: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any], slots: dict[str, Any] | None = None
) -> BaseException:
    """Create an error without calling its ``__init__``. Stored pickles refer to this function by name."""
    error = cls.__new__(cls, *args)
    error.args = args
    vars(error).update(attributes)
    for name, value in (slots or {}).items():
        with contextlib.suppress(AttributeError, TypeError):
            setattr(error, name, value)
    return error


def rebuild_chain(nodes: list[tuple[bytes, list[int] | None, int | None, int | None, bool]]) -> BaseException:
    """Create an error and the errors chained to it. Stored pickles refer to this function by name."""

    @cache
    def build(number: int) -> Any:
        data, members, *_ = nodes[number]
        loaded = unpack(data)
        if members is None or isinstance(loaded, BaseException):
            return loaded
        cls, message, attributes = loaded
        group = _EXCEPTION_GROUPS[0].__new__(cls, message, [build(member) for member in members if member is not None])
        vars(group).update(attributes)
        return group

    for number, (_, _, cause, context, suppresses) in enumerate(nodes):
        error = build(number)
        error.__cause__, error.__context__ = (None if each is None else build(each) for each in (cause, context))
        error.__suppress_context__ = suppresses
    return build(0)  # type: ignore[no-any-return]


def traceback_of(error: BaseException) -> str:
    """Return the end of the traceback, without the library frames that would crowd out the user's code."""
    parts = traceback.format_exception(error)
    return "".join(part for part in parts if not part.startswith(_LIBRARY_FRAME_PREFIXES))[-MAX_ERROR:]
