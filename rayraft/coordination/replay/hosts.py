"""The environment of a group's runs: a clock and workers. `rayraft.testing` provides its own."""

from __future__ import annotations

import asyncio
import time

from rayraft.client.handle import Handle
from rayraft.coordination.replay.runtime import workflow_runtime


class WorkflowEnvironment:
    """The system clock and Ray's workers."""

    def now(self) -> float:
        return time.time()

    def seconds_to_wait(self, until: float) -> float:
        """Return how long to wait for a wall-clock time before checking again, or 0 if it has passed."""
        return max(0.0, until - self.now())

    async def sleep_until(self, until: float) -> None:
        await asyncio.sleep(until - self.now())

    def has_cluster(self) -> bool:
        return workflow_runtime.has_cluster()

    def ensure_workers(self, coordinator: Handle, *modules: str) -> str:
        return workflow_runtime.ensure_workers(coordinator, *modules)

    def restore_workers(self, coordinator: Handle) -> None:
        workflow_runtime.restore_workers(coordinator)


DEFAULT_WORKFLOW_ENVIRONMENT = WorkflowEnvironment()


def workflow_environment_for(coordinator: Handle) -> WorkflowEnvironment:
    return getattr(coordinator._group, "run_host", DEFAULT_WORKFLOW_ENVIRONMENT)
