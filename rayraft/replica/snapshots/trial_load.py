"""Load a new snapshot before it replaces the log, because some objects can be pickled but not unpickled.

1. A snapshot of a user's class exists only once a trial has loaded all of it, with every ``__setstate__``.
2. If the snapshot was saved in a forked child, the trial runs in a further child, which may crash or hang.
3. A fork breaks some correct code, such as a ``__setstate__`` that reads a DiskDict or uses a GPU. So unless the error
   is clearly in the state, the node saves the snapshot again without forking, and that trial decides.
4. A trial stops before it exhausts the memory.
"""

import io
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from rayraft.machine.protocol import StateMachine
from rayraft.machine.snapshots import StateNotPreserved
from rayraft.replica.memory.forked import MAX_RESULT_BYTES, POLL_SECONDS, ChildFailed, ForkUnsuitable, fork
from rayraft.replica.memory.headroom import format_megabytes, headroom, heap_bytes
from rayraft.storage.snapshot.file_format import HEADER_BYTES

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

type TrialLoad = Callable[[BinaryIO], None]  # raises unless the content of a snapshot loads

# A trial in a child counts as hung after this time, plus a multiple of the time that saving took.
MIN_TRIAL_SECONDS = 10.0
TRIAL_SECONDS_PER_SAVE_SECOND = 20
MIN_TRIAL_BYTES = 16 << 20  # that a trial may always allocate, since a small state causes no memory pressure
_STATE_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RecursionError,
    TypeError,
    ValueError,
    pickle.PickleError,
)


def trial_for(machine: StateMachine) -> TrialLoad | None:
    """Return None for a built-in class, which keeps users' values pickled, so that its snapshots always load."""
    return machine.trial_load if machine.queries.has_user_class else None


def load_in_child(trial: TrialLoad, save_began_at: float, path: Path) -> None:
    """Load the snapshot file at ``path`` in a child process. Raise StateNotPreserved or ForkUnsuitable."""

    def load() -> bytes:
        with path.open("rb") as file:
            file.seek(HEADER_BYTES)
            try:
                trial(file)
            except StateNotPreserved as error:
                if not isinstance(error.__cause__, _STATE_ERRORS):
                    raise
                return str(error).encode(errors="replace")[:MAX_RESULT_BYTES]
        return b""

    seconds = MIN_TRIAL_SECONDS + TRIAL_SECONDS_PER_SAVE_SECOND * (time.monotonic() - save_began_at)
    try:
        child = fork(load, background=False)
        problem = child.wait(seconds)
    except (ChildFailed, OSError) as error:
        raise ForkUnsuitable(str(error)) from error
    if problem:
        raise StateNotPreserved(problem.decode(errors="replace"))


def load_in_process(trial: TrialLoad, check_cancelled: Callable[[], None], path: Path) -> None:
    """Load the snapshot file at ``path`` beside the live state. Raise StateNotPreserved or TrialLacksMemory."""
    with io.BufferedReader(_MemoryLimitedFile(path, check_cancelled)) as file:
        file.seek(HEADER_BYTES)
        trial(file)


class TrialLacksMemory(MemoryError):
    """There is no room for a second copy of the object."""


class _MemoryLimitedFile(io.FileIO):
    """Raises instead of reading on once the reader has used up the headroom."""

    def __init__(self, path: Path, check_cancelled: Callable[[], None]) -> None:
        super().__init__(path)
        self._check_cancelled = check_cancelled
        self._initial_heap_bytes = heap_bytes()
        self._next_memory_check = 0.0

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        self._check_cancelled()
        size = memoryview(buffer).nbytes  # the pages of a large buffer take memory only once they are filled
        if size > MIN_TRIAL_BYTES or time.monotonic() >= self._next_memory_check:
            self._next_memory_check = time.monotonic() + POLL_SECONDS
            needed = heap_bytes() - self._initial_heap_bytes + size
            if needed > MIN_TRIAL_BYTES and headroom() < size:
                raise TrialLacksMemory(
                    f"loading the snapshot as a test takes a second copy of the object, which needs more than "
                    f"{format_megabytes(needed)}. Give the node more memory, or move data into a DiskDict"
                )
        return super().readinto(buffer)
