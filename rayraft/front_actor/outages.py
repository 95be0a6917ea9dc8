"""In the process of `as_actor`, whose calls have no timeout: report why they wait, and end those that never can."""

import logging
import time
from collections.abc import Iterable
from math import inf
from typing import NoReturn

from rayraft.client.client import Client, live_clients
from rayraft.errors import WrongGroup

log = logging.getLogger("rayraft")
CHECK_INTERVAL_SECONDS = 1.0
WARN_AFTER_SECONDS = 10.0  # longer than a failover


class Outages:
    """Follows the clients of one object, of which a sharded object has several."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._failing_since = inf
        self._has_warned = False
        self.connect_error = ""  # why the actor has no client yet, while a call waits for one

    def replaced_error(self) -> WrongGroup:
        return WrongGroup(
            f"this actor from as_actor belongs to a group {self._name!r} that was destroyed, or whose name now "
            "belongs to an unrelated group, which this call did not reach. Remove the actor with ray.kill(actor), and "
            f"create a new one with rayraft.as_actor(rayraft.connect({self._name!r}))"
        )

    def run(self) -> NoReturn:
        while True:
            time.sleep(CHECK_INTERVAL_SECONDS)
            try:
                clients = [*live_clients]
            except RuntimeError:  # another thread has just added one
                continue
            self.check(clients, time.monotonic())

    def check(self, clients: Iterable[Client], now: float) -> None:
        """Close the clients whose group was replaced, and warn once per outage."""
        reason = self.connect_error
        for client in clients:
            if isinstance(client.endpoints.shutdown_error, WrongGroup):
                client.close(self.replaced_error())
            elif client.backlog.calls:
                with client.lock:
                    reason = reason or str(client.node_errors)
        if not reason:
            self._failing_since = inf
            self._has_warned = False
            return
        self._failing_since = min(self._failing_since, now)
        if now - self._failing_since >= WARN_AFTER_SECONDS and not self._has_warned:
            self._has_warned = True
            log.warning(
                "calls through as_actor wait until %r is available again. Start it if it was shut down, or see "
                "`rayraft status %s`. The reason: %s",
                self._name,
                self._name,
                reason,
            )
