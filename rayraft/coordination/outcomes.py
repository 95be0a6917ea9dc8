"""What a step has returned or raised, as the bytes that a group keeps. Large results lie in files."""

from __future__ import annotations

import asyncio
import concurrent
import contextlib
import hashlib
import os
import secrets
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from rayraft.client.handle import Handle
from rayraft.errors import BadCall, CommandFailed, Unreadable
from rayraft.machine.arguments import pickled
from rayraft.machine.code.border import loads_result
from rayraft.machine.coordination.retries import MAX_ERROR
from rayraft.storage.files import make_directory, write_file

OVERHEAD: Final = 4096  # bytes of a command beside what a step has returned
SPILL_BYTES: Final = 100 << 10  # from which a result goes to a file, where its step has a directory
MAX_ERROR_BYTES: Final = 1 << 20
_FILE: Final = b"F"  # no pickle begins so; the SHA-256 of the file and its path follow
_PATH: Final = len(_FILE) + hashlib.sha256().digest_size
_FOLDERS: Final = Path(__file__).parents[1], *asyncio.__path__, *concurrent.__path__
_PLUMBING: Final = tuple(f'  File "{folder}/' for folder in _FOLDERS)


# --- results ----------------------------------------------------------------------------------------------------------


def pack(call: str, value: Any, spill_dir: str | None = None) -> bytes:
    """Return what a call has returned as bytes, or where these are. Raise BadCall, or OSError."""
    try:
        data = pickled(value)
    except Exception as error:
        raise BadCall(
            f"{call} has returned a {type(value).__name__}, which cannot be kept ({error}): return plain data"
        ) from error
    if spill_dir is None or len(data) < SPILL_BYTES:
        return data
    path = Path(spill_dir, f"{secrets.token_hex(16)}.result")  # a worker that was taken for dead writes another one
    make_directory(path.parent)
    write_file(path, data)
    return _FILE + hashlib.sha256(data).digest() + os.fsencode(path)


def unpack(data: bytes) -> Any:
    """Return what `pack` or `pack_error` was given. Raise Unreadable."""
    if not data.startswith(_FILE):
        return loads_result(data)
    path = Path(os.fsdecode(data[_PATH:]))
    try:
        content = path.read_bytes()
    except OSError as error:
        raise Unreadable(f"{error}. Every machine that works on the run needs the same spill_dir") from error
    if hashlib.sha256(content).digest() != data[len(_FILE) : _PATH]:
        raise Unreadable(f"{path} is damaged")
    return loads_result(content)


def files_of(results: Iterable[bytes]) -> list[bytes]:
    """Return the paths of those results that lie in files."""
    return [data[_PATH:] for data in results if data.startswith(_FILE)]


def remove_files(paths: Iterable[bytes]) -> None:
    for path in paths:
        with contextlib.suppress(OSError):  # this machine does not see it
            os.unlink(path)


def fitting(coordinator: Handle, what: str, data: bytes) -> bytes:
    """Return the data. Raise BadCall if a group does not take so much at once."""
    limit = coordinator._access.config.max_call_bytes
    if len(data) + OVERHEAD > limit:
        raise BadCall(
            f"{what} takes {len(data)} bytes, and at most {limit} are kept (ClientConfig.max_call_bytes): write it to "
            "a file or a bucket that survives, and pass on its path. @rayraft.step(spill_dir=...) does so for a step"
        )
    return data


# --- errors -----------------------------------------------------------------------------------------------------------


class RemoteTraceback(Exception):
    """The cause of an error of another process: where it was raised there."""


def pack_error(error: BaseException) -> bytes:
    """Return an error as bytes, so that the same ``except`` catches it when the function runs again.

    Many classes of errors cannot be made from their ``args``, as pickle tries, or hold a connection or a whole
    document. Those are kept without what does not fit.
    """
    with contextlib.suppress(Exception):
        data = pickled(error)
        if len(data) <= MAX_ERROR_BYTES and type(copy := unpack(data)) is type(error) and str(copy) == str(error):
            return data
    with contextlib.suppress(Exception):
        data = pickled(_ErrorParts(error))
        if len(data) <= MAX_ERROR_BYTES and isinstance(unpack(data), BaseException):
            return data
    return pickled(CommandFailed(traceback_of(error)))


class _ErrorParts:
    """Pickles as an error of the same class, with those arguments and attributes that can be kept."""

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __reduce__(self) -> Any:
        attributes = {name: _small(value) for name, value in vars(self._error).items()}
        return rebuild_error, (type(self._error), tuple(map(_small, self._error.args)), attributes)


def _small(value: Any) -> Any:
    """Return a part of an error if it can be kept, the beginning of a long text, or None."""
    most = MAX_ERROR_BYTES // 16
    if isinstance(value, (str, bytes)):
        return value[:most]
    with contextlib.suppress(Exception):
        if len(data := pickled(value)) <= most:
            return unpack(data)
    return None


def rebuild_error(cls: type[BaseException], args: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    """Make an error without its ``__init__``. Stored pickles name this function."""
    error = cls.__new__(cls, *args)
    error.args = args
    vars(error).update(attributes)
    return error


def traceback_of(error: BaseException) -> str:
    """Return the end of the traceback, without the calls that only lead to the user's code: they would fill it."""
    parts = traceback.format_exception(error)
    return "".join(part for part in parts if not part.startswith(_PLUMBING))[-MAX_ERROR:]
