"""Tombstones for the nodes that a host has stopped, so they stay down when Ray restarts the host.

The file is kept next to the group directories rather than inside them: an unused directory may be deleted, and the
directory of a node that was never bootstrapped must stay empty. The file is append-only, so several hosts can write to
it at once.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from rayraft.ray.spec import NodeSpec
from rayraft.storage.files import private_opener, sync_directory

TOMBSTONES_FILE = "ended-nodes"
LEGACY_TOMBSTONE_FILE = "left-host"  # legacy file in a node's directory, naming the last host that stopped the node


def write_tombstone(spec: NodeSpec, host: str) -> None:
    """Durably record that ``host`` is stopping the node. A full or lost disk does not prevent the stop."""
    path = _tombstone_file(spec)
    with contextlib.suppress(OSError), open(path, "ab", buffering=0, opener=private_opener) as file:
        file.write(_tombstone_line(spec, host))
        os.fsync(file.fileno())
        sync_directory(path.parent)


def has_tombstone(spec: NodeSpec, host: str) -> bool:
    """Return whether ``host`` has stopped the node, which may now run under another actor."""
    return (
        _tombstone_line(spec, host) in _read(_tombstone_file(spec))
        or _read(Path(spec.directory) / LEGACY_TOMBSTONE_FILE) == host.encode()
    )


def _tombstone_file(spec: NodeSpec) -> Path:
    return Path(spec.directory).parent.with_name(TOMBSTONES_FILE)


def _tombstone_line(spec: NodeSpec, host: str) -> bytes:
    return f"{host} {spec.group}:{spec.node_id}\n".encode()


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
