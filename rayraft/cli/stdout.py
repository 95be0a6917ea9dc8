"""Reserve standard output for a command's data, so that a program can parse it.

Ray, its C++ core and the user's modules print to standard output at any time, from any thread. After `reserve_stdout`,
all of that goes to standard error, and only `print_data` reaches the real standard output.
"""

import atexit
import codecs
import contextlib
import errno
import os
import sys
from typing import Final, TextIO

import typer

from rayraft.util.portability import IS_WINDOWS

STDOUT_DESCRIPTOR: Final = 1
STDERR_DESCRIPTOR: Final = 2

_data_stream: TextIO | None = None  # the real standard output while it is reserved
_undo = contextlib.ExitStack()


def reserve_stdout() -> None:
    """Send everything but `print_data` to standard error, also in child processes that start from now on.

    This outlasts the command, because threads and exit handlers can still print after it has returned.
    """
    global _data_stream
    stdout = sys.stdout
    if _data_stream is not None or stdout is None:  # it is None if the shell has closed it
        return
    stdout.flush()
    _data_stream = stdout
    if _has_stdout_descriptor(stdout):  # not so if a test runner or a notebook has replaced the stream
        _data_stream = _divert_descriptor(stdout)
    _undo.enter_context(contextlib.redirect_stdout(sys.stderr))


def release_stdout() -> None:
    """Undo `reserve_stdout`, for a program that runs a command in its own process and then continues."""
    global _data_stream
    _data_stream = None
    _undo.close()


def print_data(data: str | bytes, *, newline: bool = True) -> None:
    """Write to the real standard output, and flush it."""
    typer.echo(data, file=_data_stream, nl=newline)


def is_closed_pipe(error: OSError) -> bool:
    """Return whether a write failed because the reader has gone. Windows reports that as an invalid argument."""
    return error.errno == errno.EPIPE or (IS_WINDOWS and error.errno == errno.EINVAL and error.filename is None)


def _has_stdout_descriptor(stream: TextIO) -> bool:
    try:
        return stream.fileno() == STDOUT_DESCRIPTOR
    except AttributeError, OSError, ValueError:
        return False


def _divert_descriptor(stdout: TextIO) -> TextIO:
    """Point descriptor 1 at standard error, and return a stream to where it pointed before."""
    original = os.dup(STDOUT_DESCRIPTOR)  # child processes do not inherit a duplicate
    # An ASCII locale is usually a misconfiguration, so Typer writes UTF-8 there too.
    encoding = "utf-8" if codecs.lookup(stdout.encoding).name == "ascii" else stdout.encoding
    stream = open(original, "w", encoding=encoding, errors=stdout.errors)  # noqa: SIM115
    _undo.callback(_close, stream)
    atexit.register(_close, stream)
    _undo.callback(os.dup2, original, STDOUT_DESCRIPTOR)
    _undo.callback(stdout.flush)  # what was written to the old stream meanwhile is not data
    if sys.__stderr__ is None:  # the shell has closed it, so descriptor 2 may be any file by now
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), STDOUT_DESCRIPTOR)
    else:
        os.dup2(STDERR_DESCRIPTOR, STDOUT_DESCRIPTOR)
    return stream


def _close(stream: TextIO) -> None:
    with contextlib.suppress(OSError):  # `print_data` has already raised this error, for example for a closed pipe
        stream.close()
