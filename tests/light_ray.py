"""Settings that make a Ray cheaper to start and to keep running, because tests have the cores of one small machine."""

import os
from pathlib import Path

import pytest

LIGHT_RAY = {
    "RAY_task_events_report_interval_ms": "0",
    "RAY_enable_timeline": "0",
    "RAY_event_stats": "0",
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_raylet_report_resources_period_milliseconds": "1000",
}
WORKER_SITE = Path(__file__).with_name("worker_site")


def use_light_ray(patch: pytest.MonkeyPatch) -> None:
    """Set the environment of the Rays that child processes start."""
    for name, value in {**LIGHT_RAY, "RAY_enable_metrics_collection": "0", "WITHOUT_RAY_DASHBOARD": "1"}.items():
        patch.setenv(name, value)
    patch.setenv("PYTHONPATH", str(WORKER_SITE), prepend=os.pathsep)
