"""The base class of the named primitives: locks, queues, ledgers, barriers and latches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct
from msgspec.structs import astuple

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

BATCH: Final = "~batch:"  # ends the ticket of a request for several jobs, whose own tickets append their positions


class PrimitiveState(Struct):
    """The base class of named coordination primitives, such as locks and queues.

    Each client request that waits on a primitive or holds part of it has a unique ID, its ticket.

    1. Field values are stored by position, without names. A new field must come last in ``__struct_fields__`` and have
       a default.
    """

    def dump(self) -> tuple[Any, ...]:
        """Return the stored form, which contains only built-in containers and values."""
        return astuple(self)

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Any:
        """Build a primitive from its stored form, which may have fewer values if an earlier version wrote it."""
        return cls(**dict(zip(cls.__struct_fields__, values, strict=False)))

    @property
    def is_idle(self) -> bool:
        """Whether the primitive is empty and can be deleted. Batch jobs and latches are always kept."""
        return False

    def waits(self, ticket: str) -> bool:
        raise NotImplementedError

    def answer(self, ticket: str) -> Any:
        """Return the result of a client's request, such as a fencing token or a job, or None if there is none."""
        return None

    def leave(self, ticket: str, coord: Coordinator) -> None:
        """Cancel a waiting request, or release the lock or job that it holds to the next waiter."""
        raise NotImplementedError

    def move_to_front(self, name: Any, ticket: str) -> bool:
        """Make a job the one that ``ticket`` takes next, which it must do at once. Return False if it is gone."""
        return False

    def summary(self) -> dict[str, Any]:
        """Return a user-facing summary."""
        raise NotImplementedError

    def check(self) -> None:
        raise NotImplementedError


def is_batch(ticket: str) -> bool:
    return ticket.endswith(BATCH)


def batch_of(ticket: str) -> str:
    """Return the ticket of the request that has taken a job together with others, or "" for any other ticket."""
    request, mark, position = ticket.rpartition(BATCH)
    return request + mark if mark and position.isdecimal() else ""


def process_of(ticket: str) -> str:
    return ticket[: ticket.rindex("#")]
