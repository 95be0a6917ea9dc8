"""What all things have in common for which processes queue up: locks, queues, ledgers, barriers, latches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import astuple

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator


class NamedPlace(Struct):
    """A named thing. Each process that waits there, or has something of it, has a ticket of its own.

    1. The values of its fields are stored in their order, without names: a new one is the last of
       ``__struct_fields__``, and has a default.
    """

    def dump(self) -> tuple[Any, ...]:
        """Return the plain form in which it is stored: only containers and values that pickle knows."""
        return astuple(self)

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Any:
        """Make a place from its plain form, which has fewer values if an earlier version has stored it."""
        return cls(**dict(zip(cls.__struct_fields__, values, strict=False)))

    @property
    def is_idle(self) -> bool:
        """Whether nothing has to be remembered. What a ledger or a latch has counted always has to."""
        return False

    def waits(self, ticket: str) -> bool:
        raise NotImplementedError

    def answer(self, ticket: str) -> Any:
        """Return what the ticket has got, or None."""
        return None

    def leave(self, ticket: str, coord: Coordinator) -> None:
        """Take a ticket out of the line, or take back what it has. The next in line gets that."""
        raise NotImplementedError

    def summary(self) -> dict[str, Any]:
        """Return what people want to know of it."""
        raise NotImplementedError

    def check(self) -> None:
        raise NotImplementedError


def process_of(ticket: str) -> str:
    return ticket[: ticket.rindex("#")]
