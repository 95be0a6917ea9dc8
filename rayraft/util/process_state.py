"""What one machine knows about whether a process is alive."""

from enum import Enum, auto


class ProcessState(Enum):
    RUNNING = auto()
    EXITED = auto()
    UNKNOWN = auto()  # it ran on another machine, in another container or before the last boot
