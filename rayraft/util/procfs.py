"""Read a process's entry in Linux's /proc."""

from contextlib import suppress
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
