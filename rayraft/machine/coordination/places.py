"""The base class of the named primitives: locks, queues, ledgers, barriers and latches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import astuple

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator


class NamedPlace(Struct):
    """A named primitive. Each request that waits on it or holds part of it has its own ticket.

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
        """Whether the primitive has no state to keep. Ledgers and latches always have state."""
        return False

    def waits(self, ticket: str) -> bool:
        raise NotImplementedError

    def answer(self, ticket: str) -> Any:
        """Return what the ticket was granted, or None."""
        return None

    def leave(self, ticket: str, coord: Coordinator) -> None:
        """Dequeue a ticket, or release what it holds to the next waiter."""
        raise NotImplementedError

    def summary(self) -> dict[str, Any]:
        """Return a user-facing summary."""
        raise NotImplementedError

    def check(self) -> None:
        raise NotImplementedError


def process_of(ticket: str) -> str:
    return ticket[: ticket.rindex("#")]
