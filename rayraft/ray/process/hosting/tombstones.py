"""Which nodes a host has ended. Ray restarts a host with all that it began with, and those must stay down.

The file lies beside the directories of the groups: one that is no longer used may be deleted, and that of a node which
was never founded has to stay empty. Lines are only appended, so several hosts may write at once.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from rayraft.ray.spec import NodeSpec
from rayraft.storage.files import private, sync_directory

TOMBSTONES_FILE = "ended-nodes"
LAST_HOST_FILE = "left-host"  # of commit 62b379c, in a node's directory: the last host that has ended it


def write_tombstone(spec: NodeSpec, host: str) -> None:
    """Note durably that ``host`` ends the node. A disk that is full or gone does not keep a node from ending."""
    path = _path(spec)
    with contextlib.suppress(OSError), open(path, "ab", buffering=0, opener=private) as file:
        file.write(_line(spec, host))
        os.fsync(file.fileno())
        sync_directory(path.parent)


def has_tombstone(spec: NodeSpec, host: str) -> bool:
    """Return whether ``host`` has ended the node, which may have another actor since."""
    return _line(spec, host) in _read(_path(spec)) or _read(Path(spec.directory) / LAST_HOST_FILE) == host.encode()


def _path(spec: NodeSpec) -> Path:
    return Path(spec.directory).parent.with_name(TOMBSTONES_FILE)


def _line(spec: NodeSpec, host: str) -> bytes:
    return f"{host} {spec.group}:{spec.node_id}\n".encode()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
