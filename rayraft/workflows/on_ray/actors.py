"""The names, placement and lifetime of the actors that serve a coordinator's workflows."""

import time
import warnings
from collections.abc import Callable, Collection
from functools import cache
from typing import Any

import ray

from rayraft.client.handle import Handle
from rayraft.coordination.coordinator_check import check_coordinator
from rayraft.errors import ArchiveFenced, NoSuchGroup
from rayraft.machine.coordination.pools import DISPATCHER, SHARED_POOL
from rayraft.ray.admin.actors import DETACHED_OPTIONS, actor_creation_lock
from rayraft.ray.admin.cluster import connect
from rayraft.ray.discovery.names import actor_names, is_worker_of, worker_names
from rayraft.ray.machines.scheduling import colocation_options

WORKERS_PER_POOL = 2  # per pool, so that one can take over at once if the other dies
RETRY_SECONDS, MISSING_GROUP_TIMEOUT_SECONDS = 1.0, 180.0  # retry interval and total timeout for finding the group
FENCED_RETRY_SECONDS = 15.0  # a fenced group serves nothing until it is restarted


def pool_actors(group: str, pool: str, generation: int) -> list[str]:
    """Return the names of a pool's actors."""
    if pool == SHARED_POOL:
        return worker_names(group)
    count = 1 if pool == DISPATCHER else WORKERS_PER_POOL
    return [f"{group}:worker-{pool}-{generation}-{number}" for number in range(1, count + 1)]


def live_workers(group: str) -> list[str]:
    """Return the names of the group's workers in all pools, excluding the dispatcher."""
    names = [name for name in actor_names() if is_worker_of(group, name)]
    return [name for name in names if not name.startswith(f"{group}:worker-{DISPATCHER}-")]


@cache
def _actor_class(cls: type) -> Any:
    return ray.remote(num_cpus=0)(cls)


def create_actors(
    cls: type, group: str, names: Collection[str], args: tuple[Any, ...], runtime_env: dict[str, Any] | None = None
) -> None:
    """Create the named detached actors that do not exist yet, on the machines of the group's nodes."""
    for index, name in enumerate(names):
        options = (
            DETACHED_OPTIONS | colocation_options(group, index) | ({"runtime_env": runtime_env} if runtime_env else {})
        )
        with actor_creation_lock:
            _actor_class(cls).options(name=name, get_if_exists=True, **options).remote(group, *args)


def was_restarted() -> bool:
    """Return whether Ray has restarted this actor. Call it before starting threads, which share the warning filters."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Ray implements this property with a deprecated one
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def serve_group(group: str, serve: Callable[[Handle], None]) -> None:
    """Retry ``serve`` until it returns or the group has been missing for too long, then kill this actor."""
    misses = 0
    while misses * RETRY_SECONDS < MISSING_GROUP_TIMEOUT_SECONDS:
        try:
            coordinator, misses = connect(group), 0
            serve(check_coordinator(coordinator))  # an outdated one is retried until it has been upgraded
            break
        except ArchiveFenced:
            time.sleep(FENCED_RETRY_SECONDS)
        except Exception as error:
            misses = misses + 1 if isinstance(error, NoSuchGroup) else 0
        time.sleep(RETRY_SECONDS)
    ray.kill(ray.get_runtime_context().current_actor, no_restart=True)
