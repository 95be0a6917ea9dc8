"""The machines that Ray is about to lose: spot machines that have their notice, and those that an operator drains."""

from __future__ import annotations

import logging
import math

import ray

from rayraft.ray.context import is_ray_client

log = logging.getLogger("rayraft")
ANSWER_SECONDS = 5.0


def leaving() -> dict[str, float]:
    """Return the ids of Ray's nodes that are drained, and the time of day at which each ends (inf: not known).

    They still run what is there, and get no new task or actor. `ray.nodes()` shows them like the others. Returns
    nothing if this version of Ray does not say it.
    """
    try:
        if is_ray_client():
            task = ray.remote(num_cpus=0, scheduling_strategy="DEFAULT")(leaving)
            found: dict[str, float] = ray.get(task.remote(), timeout=ANSWER_SECONDS)
            return found
        head = ray._private.worker.global_worker.gcs_client
        if hasattr(head, "get_draining_nodes"):
            drained = head.get_draining_nodes(timeout=ANSWER_SECONDS)
        else:  # before Ray 2.60, and without a timeout
            drained = ray._private.state.state.get_draining_nodes()
        return {str(node): deadline / 1000 if deadline else math.inf for node, deadline in drained.items()}
    except Exception as error:
        log.debug("Ray does not say which machines are drained: %s", error)
        return {}
