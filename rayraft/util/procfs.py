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


def deadlock_mark(pid: int, watcher_name: str) -> str:
    """Return text that changes when a thread of a process wakes up, or "" if one may still wake up by itself."""
    with suppress(OSError):
        if read_stat(pid).state == "T":
            return "stopped"
        marks = {task: sleep_mark(int(task.name)) for task in Path(f"/proc/{pid}/task").iterdir()}
        # A watcher only has to be asleep. While it waits for a CPU, it may hold a lock that a worker needs.
        workers = [task for task in marks if (task / "comm").read_bytes().strip() != watcher_name.encode()]
        if all(marks.values()) and all("futex" in marks[task] and not _has_timeout(task) for task in workers):
            return "".join(marks[task] for task in workers)
    return ""


def _has_timeout(task: Path) -> bool:
    with suppress(OSError, ValueError):  # some containers hide the system call
        _number, _address, _operation, _value, timeout, *_ = (task / "syscall").read_text().split()
        return int(timeout, 16) != 0
    return False
