"""What workflows need from their platform: a clock, workers and remote steps."""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from rayraft.client.handle import Handle
from rayraft.client.process.interrupts import wait_for
from rayraft.errors import BadCall

if TYPE_CHECKING:
    from rayraft.coordination.workflow_scope import ThisStep
    from rayraft.workflows.engine.remote_steps import RemoteCall
    from rayraft.workflows.outcomes import Outcome

CLOCK_CHECK_SECONDS: Final = 60.0  # interval between clock readings, in case the clock is adjusted
POOL_KEY_SEPARATOR: Final = "+"  # separates the environment hash from the modules hash in a pool key


class WorkflowBackend:
    """The system clock, without a cluster or workers. `rayraft.ray` and `rayraft.testing` each have a subclass."""

    reference_types: tuple[type, ...] = ()  # types that refer to remote values and differ between executions

    def now(self) -> float:
        return time.time()

    def clock_report(self) -> float | None:
        """Return the time with which a request for a run corrects the coordinator's wake-up times, if any."""
        return self.now()

    def seconds_to_wait(self, until: float) -> float:
        """Return how long to wait for a wall-clock time before checking again, or 0 if it has passed."""
        return max(0.0, until - self.now())

    async def sleep_until(self, until: float) -> None:
        await asyncio.sleep(until - self.now())

    def ensure_workers(self, coordinator: Handle, modules: str = "") -> str:
        """Create the worker pool for this process's runtime environment and these modules, and return its key."""
        raise BadCall("start() requires Ray workers: call result() to execute the run in this process instead")

    def restore_workers(self, coordinator: Handle) -> None:
        """Provide workers for runs that were started earlier."""

    def has_cluster(self) -> bool:
        """Return whether `launch_step` is available. If not, remote steps run in threads."""
        return False

    async def launch_step(self, call: RemoteCall, this: ThisStep) -> Outcome:
        raise NotImplementedError

    def pass_out_of_band(self, value: Any, is_argument: bool) -> Any:
        """Return a handle that resolves to ``[value]`` in a task, or None unless the cluster must serialize it."""
        return None

    def wait_for_remote_steps(self, wait: Callable[[float], bool], seconds: float) -> bool:
        return wait_for(wait, seconds)
