"""Worker pools: the workflow workers of one runtime environment, and the runs that are assigned to them."""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import Final

from msgspec import Struct

from rayraft.machine.api.context import new_token, now
from rayraft.machine.coordination.indexes import TicketIndex
from rayraft.machine.coordination.retries import Retrying

SHARED_POOL: Final = ""  # serves clients that name no pool; it is always open and has no `Pool`
DISPATCHER: Final = "dispatcher"  # a pool without runs, for the actor that reopens the others
CLOSED: Final = "closed"  # the response when a run is submitted to a closed pool
ENVIRONMENT_LOST: Final = "started in a runtime environment that this Ray cluster does not have"  # why a run is paused


class Pool(Struct):
    """One worker pool. Like a `PrimitiveState`, it is stored by field position.

    Its actors' names include the generation, so a new actor is never confused with one that is exiting.
    """

    generation: int = 0  # 0 while it is closed
    last_active: float = 0.0
    line: dict[str, None] = {}  # its queued runs
    size: int = 0  # how many runs are assigned to it
    is_paused: bool = False  # its environment is lost, so no workers are started until a client reopens it

    def __post_init__(self) -> None:
        self.line = OrderedDict(self.line)


class Pooling(Retrying, kw_only=True):
    """Assigns runs to pools. A pool's key is a hash of its runtime environment, which is never stored here.

    1. A pool is kept while it is open or has runs.
    2. A run is displaced while it is assigned to a pool other than the one it was started in.
    """

    assigned: dict[str, str] = {}  # the pool of each unfinished run outside the shared pool
    displaced: TicketIndex[str] = {}  # type: ignore[assignment]  # the pool that a run was started in
    pools: dict[str, Pool] = {}

    def __post_init__(self) -> None:
        self.displaced = TicketIndex(str, self.displaced)

    def pool_of(self, name: str) -> str:
        return self.assigned.get(name, SHARED_POOL)

    def generation_of(self, key: str) -> int:
        return self.pools[key].generation if key in self.pools else 0

    def is_current(self, key: str, generation: int) -> bool:
        return 0 < generation == self.generation_of(key)

    def is_in_paused_pool(self, name: str) -> bool:
        return name in self.assigned and self.pools[self.assigned[name]].is_paused

    def _open(self, key: str) -> int:
        pool = self.pools.setdefault(key, Pool())
        pool.generation, pool.last_active = pool.generation or new_token(), now()
        pool.is_paused = False
        return pool.generation

    def _assign(self, name: str, key: str) -> None:
        """Assign a workflow run to a worker pool. The run must not be queued."""
        former = self.assigned.pop(name, SHARED_POOL)
        self.displaced.pop(name, None)
        if key != SHARED_POOL:
            self.assigned[name] = key
            self.pools[key].size += 1
        if former != SHARED_POOL:
            self.pools[former].size -= 1
            self._discard_if_unused(former)

    def _discard_if_unused(self, key: str) -> None:
        if not (self.pools[key].generation or self.pools[key].size):
            del self.pools[key]

    def check(self) -> None:
        super().check()
        sizes = Counter(self.assigned.values())
        assert sizes.keys() <= self.pools.keys(), "1: a pool with runs is kept"
        for key, pool in self.pools.items():
            assert pool.size == sizes[key], "1: a pool counts its runs"
            assert pool.generation or pool.size, "1: a closed pool without runs is discarded"
        assert all(self.assigned[name] != key for name, key in self.displaced.items()), "2: it is in another pool"
