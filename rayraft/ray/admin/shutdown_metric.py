"""The metric by which an alert tells a group that was shut down from one that has vanished."""

from functools import cache
from typing import Final

from ray.util.metrics import Gauge

SHUT_DOWN_METRIC: Final = "rayraft_shut_down"
SHUT_DOWN_DESCRIPTION: Final = "1 just after the group was shut down on purpose"


def export_shutdown(group: str) -> None:
    """Export the metric from this process, because the group's own processes end before Ray would collect it."""
    _gauge().set(1, {"group": group})


@cache
def _gauge() -> Gauge:
    return Gauge(SHUT_DOWN_METRIC, SHUT_DOWN_DESCRIPTION, ("group",))
