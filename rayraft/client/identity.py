"""Names for processes: of this one, and whether that of a name has ended, as far as this machine can know."""

from __future__ import annotations

import calendar
import contextlib
import hashlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

_HAS_PROC = sys.platform == "linux"
_MARK = 8  # hexadecimal digits that stand for a machine since its last start, and for a container on it
_STATE, _THREADS, _STARTED = 0, 17, 19  # fields of /proc/PID/stat behind the name of the program
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_named: tuple[int, str] = (0, "")  # the id and the name of this process; another id after a fork
_when_named: list[Callable[[], None]] = []


def this_process() -> str:
    """Return a name for this process that no other process ever has: its machine, its number and a mark.

    Pass it to a command that has to know who calls. With `rayraft.after_end` the object then learns when the process
    has ended.
    """
    if _named[0] != os.getpid():
        _announce(process_name())
    return _named[1]


def _announce(name: str) -> None:
    global _named
    _named = os.getpid(), name
    for callback in _when_named[:]:
        callback()


@contextlib.contextmanager
def acting_for(process: int) -> Iterator[None]:
    """Go by the name of another process of this machine, so that what is acquired meanwhile outlives this one.

    Enter this before connecting to a group.
    """
    global _named
    before = _named
    _announce(process_name(process))
    try:
        yield
    finally:
        _named = before


def process_name(process: int | None = None) -> str:
    """Return the name of a process of this machine, by default this one, without announcing it to any group."""
    process = process or os.getpid()
    return f"{os.uname().nodename}/{process}/{_machine()}{_started(process) or 0:x}"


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
    """Return an id of the running kernel, which all its containers share. Without /proc it is the host name."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip() if _HAS_PROC else os.uname().nodename


@cache
def _machine() -> str:
    container = os.readlink("/proc/self/ns/pid") if _HAS_PROC else ""
    return hashlib.blake2b(f"{boot_id()}\n{container}".encode(), digest_size=_MARK // 2).hexdigest()


def _started(process: int) -> int | None:
    """Return when a process was started, in ticks since the start of the machine.

    That is 0 for one that has ended and is still listed, and None if it cannot be read.
    """
    if not _HAS_PROC:
        return _started_by_ps(process)
    try:
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    has_ended = fields[_STATE] == "Z" and int(fields[_THREADS]) <= 1  # else only its first thread has
    return 0 if has_ended else int(fields[_STARTED])


def _started_by_ps(process: int) -> int | None:
    """As `_started`, but in seconds since the epoch, so that it also tells the processes of two boots apart."""
    command = ["/bin/ps", "-o", "stat=", "-o", "lstart=", "-p", str(process)]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, env={"LC_ALL": "C", "TZ": "UTC0"})
        state, _, month, day, clock, year = listed.stdout.split()
        # Not `strptime`, which expects the months in the locale of the program.
        started = calendar.timegm((int(year), _MONTHS.index(month) + 1, int(day), *map(int, clock.split(":"))))
    except (OSError, ValueError):
        return None
    return 0 if state.startswith("Z") else started
