"""Adapt the clients' load to the idle CPU time, so that the processes that a fault has killed can start again.

All clients work during the same share of each period and rest for the remainder. Unlike a pause between calls, this
keeps their calls concurrent at any rate. The run publishes the share in a file; without that file, nothing rests.
"""

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rayraft.lab.cpu import cpu_ticks
from rayraft.lab.threads import in_background
from rayraft.util.locks import new_lock

SHARE_FILE: Final = "share"
PERIOD_SECONDS: Final = 0.5
MIN_SHARE: Final = 0.05
SHARE_STEP: Final = 0.03  # added after each period with enough idle time
MIN_IDLE_FRACTION: Final = 0.25
SURGE_SECONDS: Final = 0.5  # of full load after a fault begins


def next_share(share: float, idle_fraction: float) -> float:
    """Return the share for the next period: additive increase, multiplicative decrease."""
    return min(1.0, share + SHARE_STEP) if idle_fraction >= MIN_IDLE_FRACTION else max(MIN_SHARE, share / 2)


def rest_seconds(share: float, now: float) -> float:
    """Return how long a client waits before its next call."""
    elapsed = now % PERIOD_SECONDS
    return 0.0 if elapsed < share * PERIOD_SECONDS else PERIOD_SECONDS - elapsed


class Throttle:
    """The clients' side, which follows the published share."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / SHARE_FILE

    @property
    def share(self) -> float:
        try:
            return float(self._file.read_text())
        except FileNotFoundError:
            return 1.0

    def rest(self) -> None:
        time.sleep(rest_seconds(self.share, time.monotonic()))

    def stretch(self, seconds: float, at_most: float = float("inf")) -> float:
        """Return the interval of an activity that repeats every ``seconds`` under full load."""
        return min(at_most, seconds / self.share)


class LoadController:
    """The run's side, which measures the idle time and publishes the share."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / SHARE_FILE
        self._lock = new_lock()
        self._share, self._surge_until = MIN_SHARE, 0.0
        self._publish()

    @contextlib.contextmanager
    def adapting(self) -> Iterator[None]:
        """Adapt the share during the block. Outside it, the load is minimal."""
        try:
            with in_background(self._adapt):
                yield
        finally:
            self._share, self._surge_until = MIN_SHARE, 0.0
            self._publish()

    def surge(self) -> None:
        """Apply the full load briefly, so that a fault hits calls in flight. Return once every client has woken."""
        self._surge_until = time.monotonic() + PERIOD_SECONDS + SURGE_SECONDS
        self._publish()
        time.sleep(PERIOD_SECONDS)

    def _adapt(self, stop: threading.Event) -> None:
        ticks = cpu_ticks()
        while not stop.wait(PERIOD_SECONDS):
            before, ticks = ticks, cpu_ticks()
            idle, _ = ticks.fractions_since(before)
            self._share = next_share(self._share, idle)
            self._publish()

    def _publish(self) -> None:
        with self._lock:
            draft = self._file.with_suffix(".new")
            draft.write_text(str(1.0 if time.monotonic() < self._surge_until else self._share))
            draft.replace(self._file)
