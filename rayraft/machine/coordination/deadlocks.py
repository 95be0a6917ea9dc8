"""Finds the runs that cannot get a lock until certain other runs go on."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import dropwhile
from typing import TYPE_CHECKING

from rayraft.machine.coordination.holdings import RUN_OWNER
from rayraft.machine.coordination.locks import LockState
from rayraft.machine.coordination.places import process_of

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator


def blocked_runs(holders: Sequence[str], coord: Coordinator) -> set[str]:
    """Return ``holders``, and the runs that wait for their permits, directly or through other waiting runs."""
    blocked = {*holders}
    obtainable: dict[str, int] = {}  # by lock, the permits that no blocked run holds
    for name in (queue := [*holders]):  # grows during iteration
        for ticket in coord._tickets.get(RUN_OWNER + name, ()):
            lock = coord._places.get(place := coord._where(ticket))
            if not isinstance(lock, LockState) or ticket not in lock.holding:
                continue
            obtainable[place] = obtainable.get(place, lock.size) - lock.holding[ticket].request.amount
            for waiter in _starved_runs(lock, obtainable[place]):
                if waiter not in blocked:
                    blocked.add(waiter)
                    queue.append(waiter)
    return blocked


def _starved_runs(lock: LockState, permits: int) -> list[str]:
    """Return the waiting runs that ``permits`` do not serve. No request overtakes one that needs more."""
    if all(amount <= permits for amount in lock.waiting.groups):
        return []
    eligible = (each for each, request in lock.waiting.items() if request.amount <= lock.size)
    owners = map(process_of, dropwhile(lambda each: lock.waiting[each].amount <= permits, eligible))
    return [each.removeprefix(RUN_OWNER) for each in owners if each.startswith(RUN_OWNER)]
