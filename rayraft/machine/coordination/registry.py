"""A coordinator's primitives by name, in a form that is fast to save and load."""

from __future__ import annotations

from typing import Any

from rayraft.machine.code.former_names import renamed_from
from rayraft.machine.coordination.barriers import BarrierState, LatchState
from rayraft.machine.coordination.ledgers import Ledger
from rayraft.machine.coordination.locks import LockState
from rayraft.machine.coordination.places import PrimitiveState
from rayraft.machine.coordination.queues import QueueState
from rayraft.machine.coordination.schedules import Schedules

KINDS: dict[str, type[PrimitiveState]] = {
    "lock": LockState,
    "semaphore": LockState,
    "election": LockState,
    "queue": QueueState,
    "progress": Ledger,
    "barrier": BarrierState,
    "latch": LatchState,
    "flow": Schedules,
}


@renamed_from("rayraft.machine.coordination.registry.Places")
class Primitives(dict[str, Any]):
    """A coordinator's locks, queues and other primitives, keyed by ``KIND/NAME``.

    1. A primitive stays in its stored form until first use. Building objects for 100,000 locks would take longer than
       loading them.
    """

    def get(self, name: str) -> PrimitiveState | None:  # type: ignore[override]
        found = dict.get(self, name)
        if type(found) is tuple:
            found = self[name] = KINDS[name.partition("/")[0]].load(found)
        return found

    def __getitem__(self, name: str) -> PrimitiveState:
        found = self.get(name)
        assert found is not None, name
        return found

    def migrate(self) -> None:
        """Load the primitives of earlier formats, so that no digest depends on which node has answered a query."""
        for name, stored in self.items():
            kind = KINDS[name.partition("/")[0]]
            if kind is Schedules or (
                kind is not LockState and type(stored) is tuple and len(stored) < len(kind.__struct_fields__)
            ):
                self.get(name)

    def tidy(self, name: str) -> None:
        """Delete a lock, queue or other primitive if it is empty."""
        found = dict.get(self, name)
        if found is not None and type(found) is not tuple and found.is_idle:
            del self[name]

    def dump(self) -> dict[str, Any]:
        return {name: place if type(place) is tuple else place.dump() for name, place in self.items()}
