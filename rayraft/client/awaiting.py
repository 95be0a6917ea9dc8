"""Coroutines that wait for the same packet share one timer and one wakeup of their event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Container

TIMER_SLACK_SECONDS = 0.005  # seconds that a timeout may fire late, so that coroutines can share a timer


class Awaiters:
    """Coroutines of one event loop whose deadlines are between ``earliest`` and ``latest`` (`time.monotonic`).

    1. Only the loop's thread changes it, so a coroutine joins without a lock, by adding to ``futures``.
    2. Once ``futures`` is empty, the timer is cancelled and no coroutine may join.
    """

    __slots__ = ("_timer", "earliest", "futures", "latest", "loop")

    def __init__(self, future: asyncio.Future[bool], position: int, deadline: float) -> None:
        self.loop, self.earliest, self.latest = future.get_loop(), deadline, deadline + TIMER_SLACK_SECONDS
        self.futures = {future: position}  # and the position of each one's call in the packet
        self._timer = self.loop.call_later(self.latest - time.monotonic(), self.resolve, False)

    def resolve(self, answered: bool, positions: Container[int] | None = None) -> None:
        """Wake the coroutines that wait for these calls, by default all."""
        futures = self.futures
        self.futures = kept = {} if positions is None else {f: at for f, at in futures.items() if at not in positions}
        for future in futures:
            if not future.done() and future not in kept:  # a future is already done if its caller was cancelled
                future.set_result(answered)
        if not kept:
            self._timer.cancel()

    def discard(self, future: asyncio.Future[bool]) -> None:
        self.futures.pop(future, None)
        if not self.futures:
            self._timer.cancel()
