"""Timing work that runs in a forked child or in a thread.

The node cannot time it by polling: the work may wait for other children, and a slow command delays the poll.
"""

import mmap
from collections.abc import Callable


class Stopwatch:
    """Adds up the time that some functions take, in memory that a child shares."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._total = memoryview(mmap.mmap(-1, 8)).cast("d")

    @property
    def seconds(self) -> float:
        return self._total[0]

    def reset(self) -> None:
        self._total[0] = 0.0

    def timed[**Arguments, Result](self, function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        def call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
            began = self._clock()
            try:
                return function(*args, **kwargs)
            finally:
                self._total[0] += self._clock() - began

        return call
