"""Barriers, at which processes wait for each other, and latches, at which they wait for a count to reach 0."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rayraft.machine.coordination.places import PrimitiveState

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

BROKEN = -1  # sent instead of a rank


class BarrierState(PrimitiveState):
    """A barrier.

    1. As soon as ``parties`` tickets are waiting, all are released, each with a distinct rank.
    2. If one leaves early, the others are notified that the barrier is broken, and the barrier resets.
    """

    parties: int
    waiting: dict[str, None] = {}

    def meet(self, ticket: str, coord: Coordinator) -> int | None:
        """Register an arrival at the barrier. Return the caller's rank if it arrives last, or None if it must wait."""
        self.waiting[ticket] = None
        if len(self.waiting) < self.parties:
            return None
        for rank, one in enumerate(self._release_all(coord)):
            if one != ticket:
                coord.tell(one, rank)
        return self.parties - 1

    def _release_all(self, coord: Coordinator) -> list[str]:
        tickets, self.waiting = [*self.waiting], {}
        for ticket in tickets:
            coord.end(ticket)
        return tickets

    def leave(self, ticket: str, coord: Coordinator) -> None:
        if ticket in self.waiting:
            for one in self._release_all(coord):
                if one != ticket:
                    coord.tell(one, BROKEN)

    @property
    def is_idle(self) -> bool:
        return not self.waiting

    def waits(self, ticket: str) -> bool:
        return ticket in self.waiting

    def summary(self) -> dict[str, Any]:
        return {"parties": self.parties, "waiting": len(self.waiting)}

    def check(self) -> None:
        assert len(self.waiting) < self.parties, "1: they go on together"


class LatchState(PrimitiveState):
    """A countdown latch.

    1. Once the count reaches 0 it stays there, and no ticket waits.
    """

    left: int  # the remaining count
    waiting: dict[str, None] = {}

    def count_down(self, by: int, coord: Coordinator) -> int:
        self.left = max(0, self.left - by)
        if not self.left:
            waiting, self.waiting = self.waiting, {}
            for ticket in waiting:
                coord.tell(ticket, True)
                coord.end(ticket)
        return self.left

    def pass_by(self, ticket: str) -> bool | None:
        """Wait on the latch. Return True if the count is 0, or None if the caller is queued."""
        if not self.left:
            return True
        self.waiting[ticket] = None
        return None

    def leave(self, ticket: str, coord: Coordinator) -> None:
        self.waiting.pop(ticket, None)
        coord.end(ticket)

    def waits(self, ticket: str) -> bool:
        return ticket in self.waiting

    def answer(self, ticket: str) -> Any:
        return None if self.left else True

    def summary(self) -> dict[str, Any]:
        return {"left": self.left, "waiting": len(self.waiting)}

    def check(self) -> None:
        assert self.left or not self.waiting, "1: nobody waits for a count of 0"
