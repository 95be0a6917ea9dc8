"""Globally unique process names, and a local check for whether a named process has exited."""

import calendar
import contextlib
import hashlib
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

from rayraft.util.lazy import IMPORT_TIME
from rayraft.util.per_process import Process, current_process
from rayraft.util.portability import IS_WINDOWS
from rayraft.util.process_state import ProcessState
from rayraft.util.procfs import read_stat

_HAS_PROC = sys.platform == "linux"
_MACHINE_ID_DIGITS = 8  # hex digits that identify one boot of a machine and a container on it
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_process_and_name: tuple[Process | None, str] = (None, "")
_name_callbacks: list[Callable[[], None]] = []


def this_process() -> str:
    """Return a globally unique name for this process, made of its host, its PID and a unique suffix.

    Pass it to a command that needs to identify its caller. The object can then use `rayraft.on_process_exit` to be
    notified when the process exits.
    """
    if _process_and_name[0] is not current_process():
        _set_process_name(process_name())
    return _process_and_name[1]


def _set_process_name(name: str) -> None:
    global _process_and_name
    _process_and_name = current_process(), name
    for callback in _name_callbacks[:]:
        callback()


@contextlib.contextmanager
def use_process_name(process: int) -> Iterator[None]:
    """Use the name of another process on this machine, so that anything acquired meanwhile outlives this process.

    Enter this context before connecting to a group.
    """
    global _process_and_name
    before = _process_and_name
    _set_process_name(process_name(process))
    try:
        yield
    finally:
        _process_and_name = before


def process_name(process: int | None = None) -> str:
    """Return the name of a process of this machine, by default this one, without announcing it to any group."""
    process = process or os.getpid()
    return f"{socket.gethostname()}/{process}/{_machine_id()}{_start_time(process) or 0:x}"


def has_process_name() -> bool:
    """Return whether `this_process` has been called, in which case groups may be tracking this process's exit."""
    return _process_and_name[0] is current_process()


def on_process_name_assigned(callback: Callable[[], None]) -> None:
    """Register ``callback`` to run when `this_process` is first called in this process."""
    _name_callbacks.append(callback)


def process_state(process: str) -> ProcessState:
    """Return whether the process with this name has exited, if this machine can tell."""
    _, number, suffix = [*process.rsplit("/", 2), "", ""][:3]
    # On Windows, signal 0 is Ctrl-C.
    if IS_WINDOWS or not number.isdecimal() or suffix[:_MACHINE_ID_DIGITS] != _machine_id():
        return ProcessState.UNKNOWN
    try:
        os.kill(int(number), 0)
    except ProcessLookupError:
        return ProcessState.EXITED
    except PermissionError:  # it exists but belongs to another user
        pass
    started = _start_time(int(number))
    is_zombie_or_reused = started is not None and f"{started:x}" != suffix[_MACHINE_ID_DIGITS:]
    return ProcessState.EXITED if is_zombie_or_reused else ProcessState.RUNNING


def host_of(process: str) -> str:
    """Return the host name from a process name."""
    return process.partition("/")[0]


def boot_id() -> str:
    """Return the ID of the running kernel, which all its containers share. Without /proc, return the host name."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip() if _HAS_PROC else socket.gethostname()


@cache
def _machine_id() -> str:
    container = os.readlink("/proc/self/ns/pid") if _HAS_PROC else ""
    return hashlib.blake2b(f"{boot_id()}\n{container}".encode(), digest_size=_MACHINE_ID_DIGITS // 2).hexdigest()


def _start_time(process: int) -> int | None:
    """Return the start time of a process, in ticks since boot.

    Return 0 for a zombie process, and None if the time cannot be read.
    """
    if IS_WINDOWS:  # no node checks it there, so it only has to distinguish processes with the same PID
        return int(IMPORT_TIME * 1e6)
    if not _HAS_PROC:
        return _start_time_from_ps(process)
    try:
        stat = read_stat(process)
    except OSError:
        return None
    return 0 if stat.state == "Z" and stat.threads <= 1 else stat.start_ticks  # a zombie's other threads may still run


def _start_time_from_ps(process: int) -> int | None:
    """Like `_start_time`, but in seconds since the epoch, which also distinguishes processes across boots."""
    command = ["/bin/ps", "-o", "stat=", "-o", "lstart=", "-p", str(process)]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, env={"LC_ALL": "C", "TZ": "UTC0"})
        state, _, month, day, clock, year = listed.stdout.split()
        # Avoid `strptime`, which expects month names in the application's locale.
        started = calendar.timegm((int(year), _MONTHS.index(month) + 1, int(day), *map(int, clock.split(":"))))
    except OSError, ValueError:
        return None
    return 0 if state.startswith("Z") else started
