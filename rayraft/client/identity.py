"""Names for processes: of this one, and whether that of a name has ended, as far as this machine can know."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path

_MARK = 8  # hexadecimal digits that stand for a machine since its last start, and for a container on it
_STATE, _THREADS, _STARTED = 0, 17, 19  # fields of /proc/PID/stat behind the name of the program
_named: tuple[int, str] = (0, "")  # the id and the name of this process; another id after a fork
_when_named: list[Callable[[], None]] = []


def this_process() -> str:
    """Return a name for this process that no other process ever has: its machine, its number and a mark.

    Pass it to a command that has to know who calls. With `rayraft.after_end` the object then learns when the process
    has ended.
    """
    global _named
    if _named[0] != os.getpid():
        _named = os.getpid(), process_name()
        for callback in _when_named[:]:
            callback()
    return _named[1]


def process_name() -> str:
    """Return the same name as `this_process`, without announcing it to any group."""
    return f"{os.uname().nodename}/{os.getpid()}/{_machine()}{_started(os.getpid()) or 0:x}"


def is_named() -> bool:
    """Return whether somebody may know this process by its name, so that its end matters."""
    return _named[0] == os.getpid()


def when_named(callback: Callable[[], None]) -> None:
    """Have ``callback`` called when `this_process` is first called in this process."""
    _when_named.append(callback)


def has_ended(process: str) -> bool | None:
    """Return whether a process has ended. None if it did not run here: on another machine, or before the last start."""
    _, number, mark = [*process.rsplit("/", 2), "", ""][:3]
    if not number.isdecimal() or mark[:_MARK] != _machine():
        return None
    try:
        os.kill(int(number), 0)
    except ProcessLookupError:
        return True
    except PermissionError:  # it is there, and belongs to somebody else
        pass
    started = _started(int(number))
    return started is not None and f"{started:x}" != mark[_MARK:]


def host_of(process: str) -> str:
    """Return the name of the machine on which a process ran."""
    return process.partition("/")[0]


def boot_id() -> str:
    """Return an id of the running kernel, which all its containers share."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@cache
def _machine() -> str:
    boot = f"{boot_id()}\n"
    return hashlib.blake2b(f"{boot}{os.readlink('/proc/self/ns/pid')}".encode(), digest_size=_MARK // 2).hexdigest()


def _started(process: int) -> int | None:
    """Return when a process was started, in ticks since the start of the machine.

    That is 0 for one that has ended and is still listed, and None if it cannot be read.
    """
    try:
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    has_ended = fields[_STATE] == "Z" and int(fields[_THREADS]) <= 1  # else only its first thread has
    return 0 if has_ended else int(fields[_STARTED])
