"""Read which resources of each machine are not reserved."""

import logging

import ray

from rayraft.ray.machines.draining import REPLY_TIMEOUT_SECONDS
from rayraft.ray.private import UnsupportedRay, available_resources_per_node, is_ray_client

log = logging.getLogger("rayraft")


def available_resources() -> dict[str, dict[str, float]]:
    """Return the available resources by Ray node ID. The result is empty if the Ray head does not answer."""
    try:
        if not is_ray_client():
            return available_resources_per_node()
        task = ray.remote(num_cpus=0, scheduling_strategy="DEFAULT")(available_resources)
        return dict(ray.get(task.remote(), timeout=REPLY_TIMEOUT_SECONDS))
    except UnsupportedRay:
        raise
    except Exception as error:
        log.debug("cannot read the available resources: %s", error)
        return {}
