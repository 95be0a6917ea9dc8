"""Simulated clients of a waiting method."""

from functools import partial
from typing import TYPE_CHECKING, Any

from rayraft.lab.simulation.clients import SessionClient
from rayraft.lab.simulation.node import RequestKind
from rayraft.lab.simulation.plan import Feature
from rayraft.machine.api.guards import is_not_ready
from rayraft.machine.calls import encode_call
from rayraft.machine.wire.requests import Status, pack_calls
from rayraft.machine.wire.wait_polls import ParkedCall, Roster, WaitPoll, decode_wakeups

if TYPE_CHECKING:
    from rayraft.lab.simulation.world import World

TAKERS, STOCK_KEY, MEAN_PAUSE_SECONDS = 3, "stock", 0.3
_TAKE, _SUPPLY = encode_call("take", (STOCK_KEY,), {}), encode_call("increment", (STOCK_KEY, 1), {})


class Taker(SessionClient[bytes]):
    """Takes from a shared stock, and refills it while it is empty.

    It resends a call only when it is woken, so a lost wakeup keeps the run from converging.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world, len(world.clients) + 1)
        self._roster, self._parked = Roster(-self.id), ParkedCall(b"")
        self._number = self._poll_attempts = 0
        self._is_parked = False
        self._act()

    @property
    def idle(self) -> bool:
        return super().idle and not self._is_parked

    def _act(self) -> None:
        if self.world.is_stopped:
            return
        if self._has_session and not self._pending_requests and self._may_use_key(STOCK_KEY):
            if self._is_parked and not self.world.invariants.model.data.get(STOCK_KEY):
                self._submit([_SUPPLY], _SUPPLY)
            elif not (self._is_parked or self.stopped):
                self._roster.remove(self._number)
                self._number, self._parked = self._number + 1, ParkedCall(pack_calls([_TAKE]))
                self._submit([_TAKE], _TAKE)
        self.world.scheduler.after(self._rng.expovariate(1 / MEAN_PAUSE_SECONDS), self._act)

    def _on_results(self, purpose: bytes, results: list[Any]) -> None:
        if purpose != _TAKE:
            return
        self._is_parked = is_not_ready(results[0])
        if self._is_parked:
            self._roster.add(self._number, self._parked)
        else:
            self._roster.remove(self._number)
        self._poll()

    def _poll(self) -> None:
        if (poll := self._roster.next_poll(self._session)) is not None:
            self._send_poll(poll, self._poll_attempts)

    def _send_poll(self, poll: WaitPoll, attempts: int) -> None:
        world = self.world
        if poll is self._roster.poll and attempts == self._poll_attempts and not world.is_stopped:
            self._poll_attempts += 1
            node = self._rng.choice(leaders).id if (leaders := world.leaders) else self._random_node()
            world.request(self.id, node, RequestKind.POLL, poll.encode(), partial(self._on_poll_response, poll))
            world.scheduler.after(world.plan.election_timeout, partial(self._send_poll, poll, self._poll_attempts))

    def _on_poll_response(self, poll: WaitPoll, data: bytes) -> None:
        if data[0] != Status.OK or not self._has_session:
            return
        if self._roster.on_response(poll, decode_wakeups(data[1:])) and self._is_parked:
            self.world.trace.coverage.on_use(Feature.GUARDS)
            self.world.trace.event_counts["waiters woken"] += 1
            self._is_parked = False
            self._submit([_TAKE], _TAKE)
        self._poll()
