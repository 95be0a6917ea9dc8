"""Acquire the lease on a node's directory for this process and its Ray cluster."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from rayraft.client.identity import boot_id, has_exited, process_name
from rayraft.client.uptime import uptime
from rayraft.ray.ground import is_local_disk, ray_cluster_of
from rayraft.storage.lease import DirectoryLease, LeaseOwner


def acquire_lease(directory: str | Path) -> DirectoryLease:
    """Acquire and return the lease on ``directory``. Raises DirectoryInUse or DiskFailed."""
    lease = _new_directory_lease(directory)
    lease.acquire()
    return lease


def refuse_if_leased(directory: str | Path) -> None:
    """Raise DirectoryInUse if a node on another host is using ``directory``. Nothing is written."""
    if (lease := _new_directory_lease(directory)).on_shared_file_system:  # on a local disk, RocksDB's lock is enough
        with contextlib.suppress(OSError):
            lease.wait_until_abandoned()


def _new_directory_lease(directory: str | Path) -> DirectoryLease:
    cluster = ray_cluster_of(str(os.getpid()))
    owner = LeaseOwner(os.uname().nodename, process_name(), boot_id(), cluster.address if cluster else "")
    return DirectoryLease(directory, owner, has_exited, shared=not is_local_disk(directory), clock=uptime)
