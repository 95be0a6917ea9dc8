"""Simulated clients that send the same commands as one another, with idempotency keys."""

from typing import TYPE_CHECKING, Any

from rayraft.lab.simulation.clients import SessionClient
from rayraft.lab.simulation.plan import Feature
from rayraft.machine.calls import encode_call, encode_keyed
from rayraft.machine.idempotency import USER_KEYS

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

REPEATERS, ROWS, MEAN_PAUSE_SECONDS = 2, 4, 0.2
PERIOD_SECONDS, REPEATED_PERIODS = 3, 3  # long enough for a snapshot, a failover or a move between two uses of a key


class Repeater(SessionClient[str]):
    """Increments a row once per period of the run, like a task that Ray runs again.

    ``first_results`` is shared by the clients of all shards, so it notices a key that has not followed its row.
    """

    def __init__(self, world: World, first_results: dict[str, int]) -> None:
        super().__init__(world, len(world.clients) + 1)
        self._first_results = first_results
        self._act()

    def _act(self) -> None:
        world = self.world
        if self.stopped or world.is_stopped:
            return
        row = f"tally {self._rng.randrange(ROWS)}"
        key = f"{row} at {world.now // PERIOD_SECONDS - self._rng.randrange(REPEATED_PERIODS)}"
        if self._has_session and not self._pending_requests and self._may_use_key(row):
            self._submit([encode_keyed(USER_KEYS, key, b"", encode_call("increment", (row, 1), {}))], key)
        world.scheduler.after(self._rng.expovariate(1 / MEAN_PAUSE_SECONDS), self._act)

    def _on_results(self, purpose: str, results: list[Any]) -> None:
        world, [result] = self.world, results
        if type(result) is not int:  # the command was skipped, or the group is fenced
            return
        if purpose in self._first_results:
            world.trace.coverage.on_use(Feature.KEYS)
            world.trace.event_counts["keyed commands repeated"] += 1
        first = self._first_results.setdefault(purpose, result)
        # A restore from the archive may lose acknowledged commands. The reference model still checks each history.
        if result != first and not world.plan.has(Feature.ARCHIVE):
            raise world.fail("exactly once", f"the command with the key {purpose!r} returned {first}, then {result}")
