"""Create workers for the pools that need them, and preserve the environments of pools without workers."""

import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from rayraft.client.handle import Handle
from rayraft.errors import FlowStopped
from rayraft.machine.coordination.pools import DISPATCHER
from rayraft.ray.discovery.names import actor_names
from rayraft.util.backoff import Backoff
from rayraft.workflows.on_ray.actors import pool_actors
from rayraft.workflows.on_ray.environment import (
    create_in_environment,
    discard_environment,
    find_environment,
    pools_with_saved_environment,
    preserve_environment,
)
from rayraft.workflows.outcomes import pack_error

log = logging.getLogger("rayraft")
CreateWorkers = Callable[[str, str, int, dict[str, Any]], None]  # takes group, pool, generation and runtime_env

MAX_CONCURRENT_LAUNCHES = 4  # the number of pools whose workers are created concurrently
MAX_ATTEMPTS = 3  # failed launches before the runs fail
INITIAL_BACKOFF, MAX_BACKOFF = 2.0, 60.0  # seconds between launches
CLIENT_LAUNCH_GRACE_SECONDS = 10.0  # time for the client that opens a pool to create its workers
NO_WORKERS_MESSAGE = (
    "no worker can be started in the runtime environment of this run: Ray cannot set it up, or rayraft is not "
    "installed in it (see runtime_env_setup-*.log in Ray's logs). Call start() on rayraft.Flow(coordinator, name, "
    "function, ...) to resume it in the caller's environment, or fix the cause and call retry()"
)


@dataclass(slots=True)
class LaunchAttempts:
    """The attempts to create a pool's workers since they were last all seen serving."""

    latest_launch: Future[None] | None = None
    backoff: Backoff = field(default_factory=lambda: Backoff(INITIAL_BACKOFF, MAX_BACKOFF))

    @property
    def is_in_progress(self) -> bool:
        return self.latest_launch is not None and not self.latest_launch.done()


class PoolReconciler:
    """Reconciles the actors of a coordinator's worker pools with their runs.

    1. At most one launch per pool is in progress.
    2. After `MAX_ATTEMPTS` launches whose actors all die before serving, the waiting runs fail with the reason. If the
       environment is lost, they are paused instead.
    """

    def __init__(self, coordinator: Handle, create_workers: CreateWorkers) -> None:
        self._coordinator, self._group, self._create_workers = coordinator, coordinator.name, create_workers
        self._launch_executor = ThreadPoolExecutor(MAX_CONCURRENT_LAUNCHES, "rayraft-launcher")
        self._launch_attempts_by_pool: dict[str, LaunchAttempts] = {}

    def reconcile(self, pools: Mapping[str, Mapping[str, int]]) -> None:
        """Launch or close pools according to a result of the ``worker_pools`` query."""
        self._launch_attempts_by_pool = {
            key: launches
            for key, launches in self._launch_attempts_by_pool.items()
            if key in pools and (pools[key]["generation"] or launches.is_in_progress)
        }
        active = {
            key: pool for key, pool in pools.items() if key != DISPATCHER and (pool["generation"] or pool["waiting"])
        }
        actors = set(actor_names()) if active else set()
        for key, pool in active.items():
            alive = [name in actors for name in pool_actors(self._group, key, pool["generation"])]
            if all(alive):
                if pool["idle"] or pool["working"]:
                    self._launch_attempts_by_pool.pop(key, None)
            elif (pool["waiting"] or pool["working"]) and not pool.get("paused"):
                self._launch(key, has_actors=any(alive))
            elif not any(alive) and not pool["waiting"]:
                self._coordinator.close_pool(key, pool["generation"], CLIENT_LAUNCH_GRACE_SECONDS)

    def _launch(self, key: str, *, has_actors: bool) -> None:
        """Start creating the missing workers of a pool, unless it is too early for another attempt.

        After `MAX_ATTEMPTS` that left the pool without any actor, pause it or fail its waiting runs instead.
        """
        launches = self._launch_attempts_by_pool.setdefault(key, LaunchAttempts())
        if time.monotonic() < launches.backoff.retry_at or launches.is_in_progress:
            return
        if launches.latest_launch is not None and (error := launches.latest_launch.exception()) is not None:
            log.warning("cannot create workflow workers for %r: %s", self._group, type(error).__name__)
        environment = find_environment(self._group, key)
        if launches.backoff.attempts >= MAX_ATTEMPTS and not has_actors:
            if environment is None:
                self._coordinator.pause_pool(key)
                del self._launch_attempts_by_pool[key]
                return
            if self._coordinator.fail_pool(key, pack_error(FlowStopped(NO_WORKERS_MESSAGE)), NO_WORKERS_MESSAGE):
                del self._launch_attempts_by_pool[key]
                return
        generation = self._coordinator.open_pool(key, time.time())
        launches.backoff.postpone(time.monotonic())
        if environment is not None:
            create = partial(self._create_workers, self._group, key, generation)
            launches.latest_launch = self._launch_executor.submit(create_in_environment, environment, create)

    def maintain_environments(self) -> None:
        """Renew the pins of the environments that runs still need, and discard the others."""
        # Read first, because a pool is opened before its environment is saved.
        preserved = pools_with_saved_environment(self._group)
        needed = self._coordinator.worker_pools()
        for key in preserved:
            if key not in needed:
                discard_environment(self._group, key)
            elif (environment := find_environment(self._group, key)) is not None:
                preserve_environment(self._group, key, environment)
