"""The metric by which an alert tells a group that was shut down from one that has vanished."""

from functools import cache
from typing import Final

import ray
from ray.util.metrics import Gauge

from rayraft.ray.private import is_ray_client

SHUT_DOWN_METRIC: Final = "rayraft_shut_down"
SHUT_DOWN_DESCRIPTION: Final = "1 just after the group was shut down on purpose"
EXPORT_TIMEOUT_SECONDS: Final = 10.0


def export_shutdown(group: str) -> None:
    """Export the metric from this process, because the group's own processes end before Ray would collect it."""
    if is_ray_client():  # which has no metrics agent, so a task stands in for it
        ray.wait([ray.remote(num_cpus=0)(export_shutdown).remote(group)], timeout=EXPORT_TIMEOUT_SECONDS)
    else:
        _gauge().set(1, {"group": group})


@cache
def _gauge() -> Gauge:
    return Gauge(SHUT_DOWN_METRIC, SHUT_DOWN_DESCRIPTION, ("group",))
