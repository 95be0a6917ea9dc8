"""What is stored of one run of a function, and the states that it can be in."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from msgspec import Struct

# The call in words, and a hash of it; whether it has ended well, its result or error, and when that was.
Step: TypeAlias = tuple[str, bytes, bool, bytes, float]
WORKING, WAITING, LEFT, RESTING = "working", "waiting", "left", "resting"
DONE, FAILED, CANCELLED = "done", "failed", "cancelled"
RUNS: Final = "flow/runs"  # the place of all runs
PAGE: Final = 8 << 20  # bytes of results in one answer
# Keys of history entries that are not steps: timers, messages and other decisions that a replay must repeat.
INTERNAL, CANCELLATION, ARGUMENTS, MAIL = "~", "~cancel", "~arguments", "~message:"
REQUESTED, TIMED_OUT, BY_PARENT = "requested", "timeout", "parent"  # why a run was cancelled
# Why a submission changes nothing: the run has other arguments, the caller must compare them, or must send its modules.
CONFLICT, UNSIGNED, NO_MODULES = "conflict", "unsigned", "no modules"
STALE: Final = "stale"  # the same, because the workflow that makes it has lost its own run
NOTIFIED: Final = "+"  # ends the tickets of workers that understand `Workflows.answer`


class Run(Struct):
    """One run. What callers keep here is pickled, and nodes never open it. It is stored as a `NamedPlace` is."""

    again: tuple[Sequence[str], bool] = (), True  # steps to do again after a failure; False: only if told to
    begun: int = 0  # how many have worked on it since its last step was done
    code: bytes = b""  # the function with its arguments
    doing: list[str] = []  # the steps under way, in words, if they take long
    former: bytes = b""  # the code of before an edit
    kept: bool = False  # whether Ray keeps workers for it
    listens: bool = False  # whether it goes on when a message comes
    mail: list[bytes] = []
    outcome: tuple[str, bytes] | None = None  # how it has ended, and with which result or error
    since: float = 0.0  # when its last step was done, or it has changed hands
    steps: dict[str, Step] = {}
    ticket: str = ""  # of who works on it
    token: int = 0  # and the token of that one
    until: float | None = None  # the time of day at which it goes on
    signature: bytes = b""  # a hash of its arguments
    modules: Sequence[str] = ()  # the hashes of the module sources that its code needs
    internal: int = 0  # how many of ``steps`` are `INTERNAL`
    parent: str = ""  # the run that created it and cancels it
    children: dict[str, None] = {}  # the runs that it has submitted
    again_children: Sequence[str] = ()  # the runs to retry together with ``again``
    cancel: str = ""  # why it was cancelled; without an outcome its cleanup is pending
    resumes: bool = False  # whether it is retried as soon as its cleanup ends
    timeout: float = 0.0
    timer: int = 0  # enforces the timeout

    def keep_steps(self, steps: dict[str, Step]) -> None:
        """Replace the history."""
        self.steps, self.internal = steps, sum(key.startswith(INTERNAL) for key in steps)

    @property
    def is_cleaning_up(self) -> bool:
        return bool(self.cancel) and self.outcome is None

    def cancellations(self) -> list[str]:
        """Return the keys of the entries that say where the function saw its cancellation."""
        return [key for key in self.steps if key.startswith(CANCELLATION)]

    def first_call(self, keys: Iterable[str]) -> str:
        """Return the call of the first step among these keys."""
        return next((self.steps[key][0] for key in keys if key in self.steps and not key.startswith(INTERNAL)), "")

    def page(self, start: int) -> list[tuple[str, Step]]:
        """Return the steps from ``start`` on, but not too many at once."""
        steps, size = list[tuple[str, Step]](), 0
        for key, step in islice(self.steps.items(), start, None):
            size += len(step[3])
            if size > PAGE and steps:
                break
            steps.append((key, step))
        return steps
