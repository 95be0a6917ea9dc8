"""Delete the node directories of a destroyed object. These functions run on the machine that has the directories."""

import contextlib
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from rayraft.errors import WrongDirectory
from rayraft.ray.discovery.names import is_shard
from rayraft.ray.machines.disk_survey import NodeDirectory
from rayraft.ray.process.directory_lease import refuse_if_leased
from rayraft.ray.process.hosting.host import TOMBSTONES_FILE
from rayraft.storage.files import sync_directory
from rayraft.storage.guards.identity import IDENTITY_FILE, Identity, is_node_file, read_identity, record_node_removed


def retire_directories(found: Sequence[NodeDirectory]) -> None:
    """Keep every node from ever starting on these directories. Raises DirectoryInUse."""
    for directory, _ in _unchanged(found):
        refuse_if_leased(directory.directory)
        record_node_removed(directory.directory)


def delete_directories(found: Sequence[NodeDirectory]) -> None:
    """Delete what their nodes have written, and each directory that is then empty."""
    for directory, identity in _unchanged(found):
        path = Path(directory.directory)
        for entry in [*path.iterdir()]:
            if is_node_file(entry.name):
                shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
        sync_directory(path)  # the identity goes last, so that another attempt recognizes what is left
        (path / IDENTITY_FILE).unlink()
        sync_directory(path)
        for link in filter(os.path.islink, directory.also):
            os.unlink(link)
        with contextlib.suppress(OSError):  # it is a mount point, or holds other files
            path.unlink() if path.is_symlink() else path.rmdir()
        if is_shard(identity.group):
            path.parent.with_name(TOMBSTONES_FILE).unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # it still holds other nodes
                path.parent.rmdir()


def _unchanged(found: Sequence[NodeDirectory]) -> Iterator[tuple[NodeDirectory, Identity]]:
    """Yield the directories that still have the identity that the survey saw."""
    for directory in found:
        try:
            identity = read_identity(directory.directory)
        except WrongDirectory:  # another machine that shares it has deleted all but the user's files
            continue
        if identity and directory.identity and identity.disk_id == directory.identity.disk_id:
            yield directory, identity
