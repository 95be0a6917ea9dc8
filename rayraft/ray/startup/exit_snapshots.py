"""Take snapshots when a script that owns its Ray cluster ends, because most scripts never call `shutdown`."""

from __future__ import annotations

import contextlib
import logging
from functools import partial
from typing import Any

from rayraft.errors import NoSuchGroup
from rayraft.ray import private
from rayraft.ray.admin.deadlines import deadline_expired, independent_deadline
from rayraft.ray.admin.group import GroupActors
from rayraft.ray.admin.stop_snapshots import StopSnapshots
from rayraft.ray.client.exit_hooks import call_before_disconnect
from rayraft.ray.discovery.names import find_nodes, list_groups
from rayraft.ray.session import is_connected, owns_ray_cluster

log = logging.getLogger("rayraft")
EXIT_SNAPSHOT_SECONDS = 10.0  # for all groups together
EXIT_HOLD_SECONDS = 3.0  # short, because a later `atexit` handler may still send a command


def snapshot_at_exit() -> None:
    """Register the hook. Call this after `start_archiving`, so that it runs before the archive is released."""
    if processes := private.own_ray_processes():
        essential = [each for each in processes if str(each.args[0]).endswith(("gcs_server", "raylet"))]
        call_before_disconnect("the last snapshots", partial(_snapshot_all_groups, essential))


def _snapshot_all_groups(ray_processes: list[Any]) -> None:
    if any(process.poll() is not None for process in ray_processes):  # a call to Ray would block
        log.warning("Ray stopped before this process, so no snapshots were taken. The next start replays the log")
        return
    if not (is_connected() and owns_ray_cluster()):
        return
    running, stops = list_groups(), list[StopSnapshots]()
    try:
        with independent_deadline(EXIT_SNAPSHOT_SECONDS):
            for name in running:  # in turn, because no thread can start while the interpreter exits
                if deadline_expired():
                    log.warning(f"no time was left for a snapshot of {name!r}. Call cluster.shutdown() to take one")
                    continue
                with contextlib.suppress(NoSuchGroup):
                    stops.append(StopSnapshots(GroupActors(name, find_nodes(name, running)), hold_s=EXIT_HOLD_SECONDS))
                    stops[-1].take(EXIT_SNAPSHOT_SECONDS, upload=True)
    finally:
        for stop in stops:
            stop.end_hold(EXIT_HOLD_SECONDS)
