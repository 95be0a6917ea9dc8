"""Makes one answer of several, for calls that were made together and had to be sent again one by one."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rayraft.client.results import Packet, Reply
from rayraft.machine.calls import Raised, freeze


class Resent(NamedTuple):
    """The packets that carry one call now: one packet, or one for each group that has some of its keys."""

    packets: Sequence[Packet]
    join: Callable[[list[Any]], Any] | None = None

    def result(self) -> Any:
        """Return the result as `rayraft.machine.calls.decode_results` would."""
        try:
            if self.join is None:
                return self.packets[0].results()[0]
            return freeze(self.join([packet.outcome(0) for packet in self.packets]))
        except BaseException as error:
            return Raised.of(error)


class Rejoined:
    """Ends a packet when all its calls have their answers."""

    def __init__(self, packet: Packet, calls: Sequence[Resent]) -> None:
        """None of the packets in ``calls`` was sent yet."""
        self._packet, self._calls = packet, calls
        self._lock = threading.Lock()
        packets = [packet for call in calls for packet in call.packets]
        self._open = len(packets)
        for each in packets:
            each.then = self._ended

    def _ended(self) -> None:
        with self._lock:
            self._open -= 1
            if self._open:
                return
        self._packet.complete(Reply(decoded=[call.result() for call in self._calls]))
