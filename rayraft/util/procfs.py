"""Read a process's entry in Linux's /proc."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class ProcessStat(NamedTuple):
    state: str  # a letter, such as Z for a zombie
    parent: int
    cpu_ticks: int  # user and system time
    threads: int
    start_ticks: int  # since boot


def read_stat(pid: int) -> ProcessStat:
    """Parse /proc/PID/stat. Raises OSError if the process does not exist or there is no /proc."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()  # the program name before it may contain any byte
    cpu_ticks = int(fields[11]) + int(fields[12])
    return ProcessStat(fields[0].decode(), int(fields[1]), cpu_ticks, int(fields[17]), int(fields[19]))


def sleep_mark(thread: int) -> str:
    """Return text that names a thread's kernel wait and changes when it wakes up, or "" unless it is known to sleep."""
    with suppress(OSError), open(f"/proc/{thread}/status") as status, open(f"/proc/{thread}/wchan") as wait:
        lines = status.readlines()
        if "State:\tS (sleeping)\n" in lines:
            return wait.read() + "".join(line for line in lines if "ctxt_switches" in line)
    return ""


def deadlock_mark(pid: int, ignored_thread: str) -> str:
    """Return text that changes when a thread of a process wakes up, or "" if one may still wake up by itself."""
    with suppress(OSError):
        if read_stat(pid).state == "T":
            return "stopped"
        tasks = Path(f"/proc/{pid}/task").iterdir()
        threads = [int(task.name) for task in tasks if (task / "comm").read_bytes().strip() != ignored_thread.encode()]
        marks = [sleep_mark(thread) for thread in threads]
        if all("futex" in mark for mark in marks) and not any(map(_has_futex_timeout, threads)):
            return "".join(marks)
    return ""


def _has_futex_timeout(thread: int) -> bool:
    with suppress(OSError, ValueError):  # some containers hide the system call
        _number, _address, _operation, _value, timeout, *_ = Path(f"/proc/{thread}/syscall").read_text().split()
        return int(timeout, 16) != 0
    return False
