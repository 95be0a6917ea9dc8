"""What is stored of one run of a function, and the states that it can be in."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from msgspec import Struct

# The call in words, and a hash of it; whether it has ended well, its result or error, and when that was.
Step: TypeAlias = tuple[str, bytes, bool, bytes, float]
WORKING, WAITING, LEFT, RESTING = "working", "waiting", "left", "resting"
DONE, FAILED, CANCELLED = "done", "failed", "cancelled"
RUNS: Final = "flow/runs"  # the place of all runs
PAGE: Final = 8 << 20  # bytes of results in one answer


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

    def page(self, start: int) -> list[tuple[str, Step]]:
        """Return the steps from ``start`` on, but not too many at once."""
        steps, size = [*self.steps.items()][start:], 0
        for count, (_, step) in enumerate(steps):
            size += len(step[3])
            if size > PAGE:
                return steps[: max(1, count)]
        return steps
