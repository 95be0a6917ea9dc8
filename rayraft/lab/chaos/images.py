"""Copy a node's directory and put the copy back, as a volume snapshot or a mistaken mount does."""

import secrets
import shutil
import subprocess
from pathlib import Path

from msgspec import structs

from rayraft.lab.chaos.testbed.machines import BedError, Process, paused
from rayraft.storage.guards.identity import new_cluster_id, read_identity, rewrite_identity


def take_image(process: Process, directory: Path, image: Path) -> None:
    """Make a crash-consistent copy of the ``directory`` that ``process`` runs on. Raise BedError."""
    with paused(process):
        try:
            replace_directory(image, directory)
        except BedError:  # a forked child has renamed its snapshot
            replace_directory(image, directory)


def restore_in_place(directory: Path, image: Path) -> None:
    """Give ``directory`` the contents of ``image``. Files and directories that are in both keep their inodes."""
    for path in sorted(directory.rglob("*"), reverse=True):
        if not (image / path.relative_to(directory)).exists():
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    _copy(image, directory)


def replace_directory(directory: Path, image: Path) -> None:
    """Replace ``directory`` with a new copy of ``image``."""
    shutil.rmtree(directory, ignore_errors=True)
    _copy(image, directory)


def assign_to_another_group(image: Path) -> None:
    """Give ``image`` a new cluster ID and disk ID. Its group name, node ID and log still look right."""
    if (identity := read_identity(image)) is None:
        raise BedError(f"{image} has no identity")
    rewrite_identity(image, structs.replace(identity, cluster_id=new_cluster_id(), disk_id=secrets.token_hex(16)))


def _copy(source: Path, target: Path) -> None:
    """Use ``cp``, which overwrites files in place and keeps a write-ahead log sparse."""
    command = ["cp", "--archive", "--sparse=always", "--no-target-directory", str(source), str(target)]
    if (done := subprocess.run(command, capture_output=True, text=True)).returncode:
        raise BedError(f"cannot copy {source} to {target}: {done.stderr.strip()}")
