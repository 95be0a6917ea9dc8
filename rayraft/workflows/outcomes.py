"""Serializes the results and exceptions of steps for storage in a group. Large results spill to files."""

import asyncio
import concurrent
import contextlib
import hashlib
import os
import secrets
import traceback
from collections.abc import Awaitable, Callable, Iterable
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from rayraft.client.config import DEFAULT_MAX_CALL_BYTES
from rayraft.client.handle import Handle, provider_of
from rayraft.coordination.held import Holding
from rayraft.errors import BadCall, CommandFailed, FlowStopped, Unreadable
from rayraft.machine.coordination.retries import MAX_ERROR
from rayraft.machine.pickling.arguments import PLAIN_TYPES, pickle_value
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.fidelity.fallback import without_fallback
from rayraft.machine.pickling.fidelity.subclasses import exception_fields
from rayraft.machine.pickling.reducers import omitting_cause
from rayraft.machine.pickling.unpickling import loads_result
from rayraft.workflows.spill_storage import delete_results, read_result, write_result

type Serializer = Callable[[Any], bytes]
DEFAULT_MAX_PAYLOAD_BYTES = 16 << 20  # less than for other calls, because a history stays in every node's memory
COMMAND_OVERHEAD_BYTES: Final = 4096  # bytes that a command needs in addition to the step's result
SPILL_THRESHOLD_BYTES: Final = 100 << 10  # results of at least this size go to a file if the step has a spill_dir
LOST_TYPE_ATTRIBUTE: Final = "rayraft_lost_type"  # set on the substitute for an error that cannot be recreated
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

    @classmethod
    async def of(cls, work: Awaitable[Any]) -> Outcome:
        """Wait for a result or an error. A cancellation propagates."""
        try:
            return cls(await work)
        except Exception as error:
            return cls(error=error)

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
        if isinstance(value, Holding) and value._grant is None:  # nobody receives it, so nobody else can release it
            value._end("leave")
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


def _size_limit(coordinator: Handle) -> int:
    limit = provider_of(coordinator).config.max_call_bytes
    return DEFAULT_MAX_PAYLOAD_BYTES if limit == DEFAULT_MAX_CALL_BYTES else limit


def check_size(coordinator: Handle, what: str, data: bytes) -> bytes:
    """Return the data. Raise BadCall if it is too large for one command."""
    limit = _size_limit(coordinator)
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
    """Serialize a whole error with its cause, its context and, for an exception group, its members.

    ``outer`` is the error that the caller was already handling. The chain ends before it. `CommandFailed` replaces each
    error that cannot be recreated.
    """
    return _pack_chain(error, dumps, outer)[0]


def pack_step_error(error: BaseException, dumps: Serializer, outer: BaseException | None = None) -> bytes:
    """Serialize an error that a workflow sees. If it cannot be recreated, return data that stops a replay."""
    data, lost = _pack_chain(error, dumps, outer)
    return _unreadable(f"it raised a {lost}, which cannot be pickled") if lost else data


def fit_step_error(coordinator: Handle, error: BaseException, data: bytes, spill_dir: str | None) -> bytes:
    """Return a serialized error if it fits in a command. Otherwise spill it, or return data that stops a replay.

    Smaller errors are not spilled, because a retry drops their entries without deleting any file.
    """
    try:
        return check_size(coordinator, f"the {type(error).__name__} that it raised", data)
    except BadCall as too_large:
        reason = str(too_large)
    try:
        spilled = spill(data, spill_dir)
    except Exception as failure:
        return _unreadable(f"the {type(error).__name__} that it raised could not be written to {spill_dir} ({failure})")
    return _unreadable(reason) if spilled is data else spilled


def pack_run_error(
    coordinator: Handle, name: str, error: BaseException, dumps: Serializer, outer: BaseException | None, others: Any
) -> tuple[bytes, bool]:
    """Serialize the error that fails a run, for a command that also carries ``others``.

    Also return whether the data is the error itself. FlowStopped replaces an error that is too large.
    """
    data, lost = _pack_chain(error, dumps, outer)
    limit = _size_limit(coordinator)
    if len(data) + len(pickle_value(others)) + COMMAND_OVERHEAD_BYTES <= limit:
        return data, not lost
    why = (
        f"the run {name!r} failed with a {type(error).__name__} that takes {len(data)} bytes, but a command is limited "
        f"to {limit} (ClientConfig.max_call_bytes): raise an error that holds less data. status() has the traceback"
    )
    return pack_error(FlowStopped(why)), False


def _unreadable(reason: str) -> bytes:
    return pickle_value(Deferred(raise_unreadable, reason))


def raise_unreadable(reason: str) -> NoReturn:
    """Fail the unpickling of an error that could not be stored. Stored pickles refer to this function by name."""
    raise Unreadable(reason)


def _pack_chain(error: BaseException, dumps: Serializer, outer: BaseException | None) -> tuple[bytes, str]:
    """Return a serialized error, and the class name of the first error in it that had to be replaced, if any."""
    errors, index = [error], {id(error): 0}

    def link(other: BaseException | None) -> int | None:
        if other is None or other is outer or type(other) is RemoteTraceback:
            return None
        if index.setdefault(id(other), len(errors)) == len(errors):
            errors.append(other)
        return index[id(other)]

    nodes, lost = [], ""
    for each in errors:  # the list grows during iteration
        members = [link(member) for member in each.exceptions] if isinstance(each, BaseExceptionGroup) else None
        with without_fallback(), omitting_cause(each):  # a client on another version of Python has no fallback
            data = _pack_single_error(each, dumps)
        if data is None:
            substitute, lost = CommandFailed(traceback_of(each)), lost or type(each).__name__
            vars(substitute)[LOST_TYPE_ATTRIBUTE] = type(each).__name__
            data = pickle_value(substitute)
        nodes.append((data, members, link(each.__cause__), link(each.__context__), each.__suppress_context__))
    if nodes[0][1:4] == (None, None, None):
        return nodes[0][0], lost
    return pickle_value(Deferred(rebuild_chain, nodes)), lost


def _pack_single_error(error: BaseException, dumps: Serializer, enclosing: tuple[int, ...] = ()) -> bytes | None:
    """Serialize one error so that the same ``except`` clause catches it on replay. Return None if that is impossible.

    Many exception classes cannot be recreated from their ``args``, as pickle attempts, or they hold a connection. Such
    errors are stored in parts, without those that cannot be pickled. ``enclosing`` has the IDs of the errors that hold
    this one.
    """
    part, usable = partial(_picklable_part, dumps, (*enclosing, id(error))), None

    def in_parts() -> bytes:
        attributes = {name: part(value) for name, value in vars(error).items()}
        if isinstance(error, BaseExceptionGroup):
            return dumps((type(error), error.message, attributes))
        slots = {name: part(value) for name, value in exception_fields(error).items()}
        return dumps(Deferred(rebuild_error, type(error), tuple(map(part, error.args)), attributes, slots))

    for pack_it in (in_parts,) if isinstance(error, BaseExceptionGroup) else (partial(dumps, error), in_parts):
        with contextlib.suppress(Exception):
            data = pack_it()
            if isinstance(error, BaseExceptionGroup):
                return data
            if isinstance(copy := unpack(data), BaseException) and type(copy).__name__ == type(error).__name__:
                usable = data
                if _is_faithful_copy(copy, error):
                    break
    return usable


def _is_faithful_copy(copy: Any, error: BaseException) -> bool:
    def shape(each: Any) -> Any:
        parts = dict(enumerate(each.args)) | vars(each) | exception_fields(each)
        return type(each), str(each), {name: type(part) not in PLAIN_TYPES or (part,) for name, part in parts.items()}

    return bool(shape(copy) == shape(error))


def _picklable_part(dumps: Serializer, enclosing: tuple[int, ...], value: Any) -> Any:
    """Return what to pickle for an argument or attribute of an error, or None if it cannot be pickled."""
    if type(value) in PLAIN_TYPES:
        return value
    if isinstance(value, BaseException) and not isinstance(value, BaseExceptionGroup) and id(value) not in enclosing:
        data = _pack_single_error(value, dumps, enclosing)
        return data and Deferred(rebuild_chain, [(data, None, None, None, False)])
    with contextlib.suppress(Exception):
        unpack(dumps(value))
        return value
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
        group = BaseExceptionGroup.__new__(cls, message, [build(member) for member in members if member is not None])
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
