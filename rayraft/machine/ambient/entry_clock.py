"""The clock that commands read. Replays depend on every number and formula here."""

from typing import NamedTuple

from rayraft.errors import BadCall

NS_PER_MS = 1_000_000
TICK_NS = 1_000  # the resolution of a datetime
MAX_READINGS = 5_000_000  # in one entry
_MAX_ROUNDING_NS = 10 * NS_PER_MS  # a larger step back of the wall clock is real


class Reading(NamedTuple):
    """A moment on both clocks, in nanoseconds."""

    monotonic: int
    wall: int


class EntryClock:
    """Starts at the times in the running entry, and advances by a tick for each reading and by the length of a sleep.

    A clock that stood still would make a measured duration zero, and a loop that waits for a time endless.

    1. ``monotonic`` strictly increases, also from one entry to the next.
    2. So does ``wall``, unless the leader's clock has gone back.
    """

    __slots__ = ("_index", "_readings", "last")

    def __init__(self, monotonic: int = 0, wall: int = 0) -> None:
        self.last = Reading(monotonic, wall)
        self._index = 0
        self._readings = 0  # in the entry at ``_index``

    def read(self, index: int, time_ms: int, wall_time_ms: int) -> Reading:
        """Return the next reading in the entry at ``index``. Raise BadCall if there have been too many."""
        self._count_reading(index)
        monotonic = max(time_ms * NS_PER_MS, self.last.monotonic + TICK_NS)
        elapsed = monotonic - time_ms * NS_PER_MS
        wall = wall_time_ms * NS_PER_MS + elapsed
        if wall <= self.last.wall < wall + _MAX_ROUNDING_NS:  # an entry's two times are rounded separately
            wall = self.last.wall + TICK_NS
        self.last = Reading(monotonic, wall)
        return self.last

    def skip(self, seconds: float) -> None:
        """Advance from the last reading."""
        nanoseconds = round(seconds * 1e9)
        self.last = Reading(self.last.monotonic + nanoseconds, self.last.wall + nanoseconds)

    def saved(self) -> tuple[int, ...]:
        """Return the arguments that restore this clock, or () if it was never read."""
        return tuple(self.last) if self.last.monotonic else ()

    def _count_reading(self, index: int) -> None:
        if index != self._index:
            self._index = index
            self._readings = 0
        self._readings += 1
        if self._readings > MAX_READINGS:
            self._readings = 0  # the entry's other commands are not to blame
            # Sessions store this text in the replicated state, so it must be identical in every version.
            raise BadCall(
                f"a command has read the clock more than {MAX_READINGS:,} times. It cannot wait for a time, because no "
                "other call runs meanwhile. To wait, use @rayraft.command(when=...). To do something later, use "
                "rayraft.after. To stamp many values, read the clock once"
            )
