"""What the runs of a group depend on outside of it: a clock and workers. `rayraft.testing` brings its own."""

from __future__ import annotations

import asyncio
import time

from rayraft.client.handle import Handle
from rayraft.coordination.replay.runtime import workshop


class RunHost:
    """The system's clock, and Ray's workers."""

    def now(self) -> float:
        return time.time()

    def wait_for(self, until: float) -> float:
        """Return how long to wait for a time of day before asking again; 0 when it has come."""
        return max(0.0, until - self.now())

    async def sleep_until(self, until: float) -> None:
        await asyncio.sleep(until - self.now())

    def has_cluster(self) -> bool:
        return workshop.has_cluster()

    def ensure_workers(self, coordinator: Handle, *modules: str) -> str:
        return workshop.ensure_workers(coordinator, *modules)

    def restore_workers(self, coordinator: Handle) -> None:
        workshop.restore_workers(coordinator)


DEFAULT_HOST = RunHost()


def host_for(coordinator: Handle) -> RunHost:
    return getattr(coordinator._group, "run_host", DEFAULT_HOST)
