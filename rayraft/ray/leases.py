"""Takes the lease on a node's directory in the name of this process and its Ray cluster."""

from __future__ import annotations

import os
from pathlib import Path

from rayraft.client.identity import boot_id, has_ended, process_name
from rayraft.client.uptime import uptime
from rayraft.ray.ground import is_local_disk, ray_cluster_of
from rayraft.storage.lease import DirectoryLease, LeaseOwner


def acquire_lease(directory: str | Path) -> DirectoryLease:
    """Return the lease on ``directory``. Raises DirectoryInUse, DiskFailed."""
    cluster = ray_cluster_of(str(os.getpid()))
    owner = LeaseOwner(os.uname().nodename, process_name(), boot_id(), cluster.address if cluster else "")
    lease = DirectoryLease(directory, owner, has_ended, shared=not is_local_disk(directory), clock=uptime)
    lease.acquire()
    return lease
