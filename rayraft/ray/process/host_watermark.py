"""Locate a node's host watermark. It is in Ray's session directory, so a new Ray cluster starts without one."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from rayraft.client.process.identity import boot_id
from rayraft.ray.machines.storage_checks import ancestor_arguments
from rayraft.storage.guards.identity import Identity

_RAYLET_OPTION = "--session_dir="


def host_watermark_path(directory: str, identity: Identity) -> Path | None:
    """Return the file for this disk in this directory since the last boot, or None outside a Ray worker on Linux."""
    key = "\n".join((boot_id(), os.path.realpath(directory), identity.cluster_id, identity.disk_id))
    session = _session_directory()
    return session and session / f"rayraft-{hashlib.blake2b(os.fsencode(key), digest_size=16).hexdigest()}"


def _session_directory() -> Path | None:
    arguments = (argument for ancestor in ancestor_arguments(str(os.getpid())) for argument in ancestor)
    return next(
        (Path(each.removeprefix(_RAYLET_OPTION)) for each in arguments if each.startswith(_RAYLET_OPTION)), None
    )
