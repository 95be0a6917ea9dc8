"""Detect draining machines: spot instances with a preemption notice, and machines drained by an operator."""

import logging
import math

import ray

from rayraft.ray.private import UnsupportedRay, drain_deadlines_ms, is_ray_client

log = logging.getLogger("rayraft")
REPLY_TIMEOUT_SECONDS = 5.0


def draining_ray_nodes() -> dict[str, float]:
    """Return the IDs of the draining Ray nodes, each with its wall-clock deadline (inf if unknown).

    A draining Ray node keeps running its work but gets no new tasks or actors, and `ray.nodes()` does not distinguish
    it. The result is empty if the Ray head does not answer.
    """
    try:
        if is_ray_client():
            task = ray.remote(num_cpus=0, scheduling_strategy="DEFAULT")(draining_ray_nodes)
            deadlines: dict[str, float] = ray.get(task.remote(), timeout=REPLY_TIMEOUT_SECONDS)
            return deadlines
        drained = drain_deadlines_ms(REPLY_TIMEOUT_SECONDS)
        return {str(node): deadline / 1000 if deadline else math.inf for node, deadline in drained.items()}
    except UnsupportedRay:
        raise
    except Exception as error:
        log.debug("cannot list the draining Ray nodes: %s", error)
        return {}
