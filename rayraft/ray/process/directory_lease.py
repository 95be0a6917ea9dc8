"""Tie a node's directory to this process and its Ray cluster: acquire its lease, and locate its host watermark."""

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rayraft.client.process.identity import boot_id, process_name, process_state
from rayraft.errors import DiskFailed
from rayraft.ray.machines.storage_checks import ancestor_arguments, is_local_disk, ray_cluster_of
from rayraft.storage.guards.directory_lease import DirectoryLease, LeaseOwner
from rayraft.storage.guards.identity import Identity
from rayraft.util.uptime import uptime

_RAYLET_OPTION = "--session_dir="


def acquire_lease(directory: str | Path) -> DirectoryLease:
    """Acquire and return the lease on ``directory``. Raises DirectoryInUse or DiskFailed."""
    lease = _new_directory_lease(directory)
    lease.acquire()
    return lease


def refuse_if_leased(directory: str | Path) -> None:
    """Raise DirectoryInUse if a node on any host is using ``directory``. Nothing is written."""
    with contextlib.suppress(OSError):
        _new_directory_lease(directory).refuse_if_held()


@contextlib.contextmanager
def holding_leases(directories: Iterable[str | Path]) -> Iterator[Callable[[], None]]:
    """Hold the leases of ``directories`` for work on them without a running node. Raises DirectoryInUse.

    Yields a function that raises unless all the leases are still valid.
    """
    leases: list[DirectoryLease] = []

    def hold(directory: Path) -> None:
        lease = _new_directory_lease(directory)
        try:
            lease.acquire(keep_copied=True)  # only a node that runs on a copy makes it current
        except DiskFailed:  # its log cannot be opened either, which the caller reports
            refuse_if_leased(directory)
            return
        leases.append(lease)
        lease.keep_alive(lambda _: None)

    def ensure_valid() -> None:
        for lease in leases:
            lease.ensure_valid()

    try:
        with ThreadPoolExecutor() as pool:  # each may have to wait for a lease to expire
            list(pool.map(hold, {Path(directory).resolve() for directory in directories}))
        yield ensure_valid
    finally:
        for lease in leases:
            lease.release()


def _new_directory_lease(directory: str | Path) -> DirectoryLease:
    cluster = ray_cluster_of(str(os.getpid()))
    owner = LeaseOwner(os.uname().nodename, process_name(), boot_id(), cluster.address if cluster else "")
    return DirectoryLease(directory, owner, process_state, shared=not is_local_disk(directory), clock=uptime)


def host_watermark_path(directory: str, identity: Identity) -> Path | None:
    """Return the file for this disk in this directory since the last boot, or None outside a Ray worker on Linux.

    It is in Ray's session directory, so a new Ray cluster starts without one.
    """
    key = "\n".join((boot_id(), os.path.realpath(directory), identity.cluster_id, identity.disk_id))
    session = _session_directory()
    return session and session / f"rayraft-{hashlib.blake2b(os.fsencode(key), digest_size=16).hexdigest()}"


def _session_directory() -> Path | None:
    arguments = (argument for ancestor in ancestor_arguments(str(os.getpid())) for argument in ancestor)
    return next(
        (Path(each.removeprefix(_RAYLET_OPTION)) for each in arguments if each.startswith(_RAYLET_OPTION)), None
    )
