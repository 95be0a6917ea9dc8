"""The clock that the parts of a replica share."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class TurnClock:
    """A node's monotonic clock, and its reading at the start of the current turn (event-loop iteration)."""

    read: Callable[[], float]
    turn_start: float  # only `Replica.turn` advances it
