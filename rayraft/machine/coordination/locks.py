"""Locks, semaphores and elections, all modeled as a number of permits with a FIFO queue of waiters."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.machine.api.context import new_token, now
from rayraft.machine.code.former_names import renamed_from
from rayraft.machine.coordination.indexes import TicketIndex
from rayraft.machine.coordination.places import PrimitiveState, process_of

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator


@renamed_from("rayraft.machine.coordination.locks.Wish")
class LockRequest(NamedTuple):
    amount: int = 1
    ttl: float | None = None
    value: Any = None  # visible to other clients while this one holds the permits


PLAIN = LockRequest()
_AMOUNT = attrgetter("amount")


class Turn(NamedTuple):
    request: LockRequest
    token: int
    since: float


@renamed_from("rayraft.machine.coordination.locks.Line")
class LockState(PrimitiveState):
    """A lock, a semaphore or an election. A `LockRequest` is a request for permits, and a `Turn` is a grant.

    1. At most ``size`` permits are held at a time. Shrinking evicts no holder, so ``free`` may be negative.
    2. Requests are granted in arrival order, so small ones never overtake a large one. Only requests for more than
       ``size`` are skipped, until the size grows.
    3. Each grant has a newer fencing token than all earlier ones.
    """

    size: int
    free: int
    holding: dict[str, Turn] = {}
    waiting: TicketIndex[LockRequest] = {}  # type: ignore[assignment]
    is_resized: bool = False  # the size was set explicitly and overrides the size that clients pass

    def __post_init__(self) -> None:
        self.waiting = TicketIndex(_AMOUNT, self.waiting)

    def enter(self, ticket: str, request: LockRequest, wait: bool, coord: Coordinator) -> int | None:
        """Request permits and return a fencing token if they are granted.

        If they are unavailable, return None when the request is queued, or 0 when ``wait`` is False.
        """
        if request.amount <= self.free and (not self.waiting or self._first() is None):
            return self._grant(ticket, request, coord)
        if not wait:
            return 0
        self.waiting[ticket] = request
        return None

    def _grant(self, ticket: str, request: LockRequest, coord: Coordinator) -> int:
        self.free -= request.amount
        token = new_token()
        self.holding[ticket] = Turn(request, token, now())
        coord.begin(ticket, request.ttl)
        return token

    def _first(self) -> str | None:
        """Return the ID of the oldest waiting request that does not ask for more permits than exist."""
        first = next(iter(self.waiting), None)
        if first is None or self.waiting[first].amount <= self.size:
            return first
        return self.waiting.oldest(amount for amount in self.waiting.groups if amount <= self.size)

    def resize(self, size: int, coord: Coordinator) -> None:
        self.free += size - self.size
        self.size, self.is_resized = size, True
        self._admit(coord)

    def leave(self, ticket: str, coord: Coordinator) -> None:
        if (turn := self.holding.pop(ticket, None)) is not None:
            self.free += turn.request.amount
        else:
            self.waiting.pop(ticket, None)
        coord.end(ticket)
        self._admit(coord)

    def _admit(self, coord: Coordinator) -> None:
        while (first := self._first()) is not None and self.waiting[first].amount <= self.free:
            coord.tell(first, self._grant(first, self.waiting.pop(first), coord))

    def dump(self) -> tuple[Any, ...]:
        """Return the stored form, which is compact for the common case of one holder and no waiters."""
        if self.size == len(self.holding) == 1 and not self.waiting and not self.is_resized:
            for ticket, turn in self.holding.items():
                if turn.request == PLAIN:
                    return ticket, turn.token, turn.since
        holding = {ticket: (*turn.request, turn.token, turn.since) for ticket, turn in self.holding.items()}
        waiting = {ticket: (*request,) for ticket, request in self.waiting.items()}
        return self.size, self.free, holding, waiting, *([True] if self.is_resized else [])

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> LockState:
        if len(values) == 3:
            ticket, token, since = values
            return cls(1, 0, {ticket: Turn(PLAIN, token, since)})
        size, free, holding, waiting, *resized = values
        holding = {
            ticket: Turn(LockRequest(*request), token, since) for ticket, (*request, token, since) in holding.items()
        }
        waiting = {ticket: LockRequest(*request) for ticket, request in waiting.items()}
        return cls(size, free, holding, waiting, bool(resized))  # type: ignore[arg-type]

    @property
    def is_idle(self) -> bool:
        return not (self.holding or self.waiting or self.is_resized)

    def waits(self, ticket: str) -> bool:
        return ticket in self.waiting

    def answer(self, ticket: str) -> Any:
        turn = self.holding.get(ticket)
        return None if turn is None else turn.token

    def summary(self) -> dict[str, Any]:
        return {
            "size": self.size,
            "holding": [
                {
                    "process": process_of(ticket),
                    "since": turn.since,
                    "amount": turn.request.amount,
                    "token": turn.token,
                    "value": turn.request.value,
                }
                for ticket, turn in self.holding.items()
            ],
            "waiting": [process_of(ticket) for ticket in self.waiting],
        }

    def check(self) -> None:
        held = sum(turn.request.amount for turn in self.holding.values())
        assert held + self.free == self.size, "1: it is known how much is free"
        assert self.free >= 0 or self.is_resized, "1: no more than there is"
        first = self._first()
        assert first is None or self.waiting[first].amount > self.free, "2: the first cannot have it"
