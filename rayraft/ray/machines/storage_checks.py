"""Storage checks for a data directory: whether it is durable, and who is using it.

These checks run on the nodes' machines. They report nothing if the system cannot tell.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from rayraft.errors import WrongDirectory
from rayraft.util.procfs import read_stat
from rayraft.versions import between_versions

_WORKING_DIR_PARTS = (
    "runtime_resources",
    "working_dir_files",
)  # where Ray unpacks `working_dir` in its session directory
RAY_SESSION_NAME_PATTERN = re.compile(r"session_\d{4}-\d\d-\d\d_.*")
MOUNTS, MOUNT_SOURCES = Path("/proc/self/mounts"), Path("/proc/self/mountinfo")
_IN_MEMORY_FILE_SYSTEMS = {"tmpfs", "ramfs"}
# File systems that only one kernel mounts at a time. Any other type may be shared with other hosts.
_LOCAL_FILE_SYSTEMS = {
    "ext2",
    "ext3",
    "ext4",
    "xfs",
    "btrfs",
    "zfs",
    "f2fs",
    "bcachefs",
    "overlay",
    *_IN_MEMORY_FILE_SYSTEMS,
}
# FUSE programs that present a bucket as files. Others, such as CephFS and JuiceFS, are real file systems.
_BUCKET_DRIVERS = {"blobfuse", "blobfuse2", "gcsfuse", "geesefs", "goofys", "mountpoint-s3", "ossfs", "rclone", "s3fs"}
CONTAINER_LAYER_REASON = "it is in the container's own layer, which ends with the container: mount a volume"
EMPTY_DIR_REASON = "is an emptyDir volume, which is deleted with its pod"
# These match the command line of a raylet, the parent process of a Ray node's workers.
_GCS_ADDRESS_PATTERN = re.compile(r"--gcs-address=(\S+)")
_SESSION_ARGUMENT_PATTERN = re.compile(r"--session-name=(\S+)")


@between_versions
class Ground(msgspec.Struct, frozen=True):
    """The results of the storage checks for a data directory. A field is empty if its check found no problem."""

    volatile: str = ""  # why the storage is not durable
    writable: str = ""  # unused
    instance_disk: bool = False  # on a local disk rather than a Kubernetes or network volume

    @property
    def is_volume(self) -> bool:
        """Whether the data outlives this machine."""
        return not (self.volatile or self.instance_disk)


class DirectoryUser(msgspec.Struct, frozen=True):
    """A Ray cluster that is using a directory."""

    address: str
    session: str


class Mount(NamedTuple):
    kind: str = "unknown"  # the type of the file system
    point: str = ""
    source: str = ""
    options: str = ""  # separated by commas


def check_storage(data_dir: str, nodes: Iterable[str]) -> Ground:
    """Check the existing directories in ``nodes``, and ``data_dir``, where new ones would be created."""
    there = list(nodes)
    volatile = (reason for path in there or [data_dir] if (reason := non_durable_storage_reason(path)))
    instance_disk = "KUBERNETES_SERVICE_HOST" not in os.environ and any(map(is_local_disk, there or [data_dir]))
    return Ground(next(volatile, ""), instance_disk=instance_disk)


def is_in_working_dir(path: str | Path) -> bool:
    """Return whether ``path`` is in a job's unpacked ``working_dir``, which changes with every code version."""
    parts = Path(path).parts
    return _WORKING_DIR_PARTS in itertools.pairwise(parts)


def non_durable_storage_reason(path: str | Path) -> str:
    """Return why storage at ``path`` is not durable, or an empty string if no reason is known."""
    real = Path(path).resolve()
    if is_in_working_dir(real):
        return "Ray unpacks a job's working_dir there, into a new directory for every version of the code"
    if any(RAY_SESSION_NAME_PATTERN.fullmatch(part) for part in real.parts):
        return "it is in the temporary directory of a Ray session"
    kind, mount, *_ = file_system(real)
    if kind == "overlay":
        return CONTAINER_LAYER_REASON
    if _is_emptydir_volume(mount):
        return f"{mount} {EMPTY_DIR_REASON}"
    return f"{mount} is a {kind}, kept in memory until the machine restarts" if kind in _IN_MEMORY_FILE_SYSTEMS else ""


def _is_emptydir_volume(mount: str) -> bool:
    """Return whether ``mount`` is a Kubernetes emptyDir volume, judging by its source in the kubelet directory."""
    with contextlib.suppress(OSError, IndexError):
        mounts = [line.split(" ") for line in MOUNT_SOURCES.read_text().splitlines()]
        sources = [fields[3] for fields in mounts if fields[4].replace("\\040", " ") == mount]
        return "kubernetes.io~empty-dir" in sources[-1]
    return False


def file_system(path: Path) -> Mount:
    """Return the mount that holds, or would hold, ``path``."""
    best = Mount()
    with contextlib.suppress(OSError, ValueError):
        for line in MOUNTS.read_text().splitlines():
            source, point, kind, options, *_ = line.split(" ")
            point = point.replace("\\040", " ")
            if path.is_relative_to(point) and len(point) >= len(best.point):  # the last mount at a path wins
                best = Mount(kind, point, source, options)
    return best


def check_supports_leases(directory: Path) -> None:
    """Raise WrongDirectory if the mount of ``directory`` is known to hide one machine's writes from another."""
    mount = file_system(directory.resolve())
    driver = mount.source if mount.kind == "fuse" else mount.kind.removeprefix("fuse.")
    if driver in _BUCKET_DRIVERS:
        problem = f"a bucket that is mounted with {driver}"
        remedy = "Put data_dir on a disk, and pass the bucket's URL as archive="
    elif mount.kind in ("nfs", "nfs4") and "nocto" in mount.options.split(","):
        problem = "NFS that is mounted with the option nocto"
        remedy = "Mount it without nocto, or put data_dir on a disk"
    else:
        return
    raise WrongDirectory(
        f"{directory} on machine {os.uname().nodename} is on {problem} (at {mount.point}), where two processes could "
        f"write to it without noticing each other. {remedy}. To move an existing group, copy its data_dir"
    )


def is_local_disk(path: str | Path) -> bool:
    """Return whether ``path`` is on a file system that no other host can have mounted."""
    return file_system(Path(path).resolve())[0] in _LOCAL_FILE_SYSTEMS


def ray_cluster_using_directory(directory: str | Path) -> DirectoryUser | None:
    """Return the Ray cluster whose process has the log in ``directory`` open, or None if unknown."""
    lock = Path(directory) / "log" / "rocksdb" / "LOCK"
    with contextlib.suppress(OSError, ValueError, IndexError):
        inode = str(lock.stat().st_ino)
        for line in Path("/proc/locks").read_text().splitlines():
            fields = line.split()
            if fields[1] == "POSIX" and fields[5].split(":")[-1] == inode and _process_has_file_open(fields[4], lock):
                return ray_cluster_of(fields[4])
    return None


def _process_has_file_open(process: str, file: Path) -> bool:
    """Return whether ``process`` has ``file`` open. An inode number alone may match a file on another device."""
    real = str(file.resolve())
    with contextlib.suppress(OSError):
        return any(os.path.realpath(link) == real for link in Path(f"/proc/{process}/fd").iterdir())
    return False


def ray_cluster_of(process: str) -> DirectoryUser | None:
    """Return the Ray cluster of a node process, identified by the raylet among its ancestors."""
    for arguments in ancestor_arguments(process):
        command = " ".join(arguments)
        address, session = _GCS_ADDRESS_PATTERN.search(command), _SESSION_ARGUMENT_PATTERN.search(command)
        if address and session:
            return DirectoryUser(address[1], session[1])
    return None


def ancestor_arguments(process: str) -> Iterator[list[str]]:
    """Yield the command line of each ancestor of ``process``, nearest first. Yield nothing without /proc."""
    with contextlib.suppress(OSError, ValueError):
        while int(process) > 1:
            process = str(read_stat(int(process)).parent)
            yield Path(f"/proc/{process}/cmdline").read_text().split("\0")
