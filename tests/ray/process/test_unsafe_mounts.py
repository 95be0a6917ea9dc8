"""A node refuses a directory on which its lease could not keep another machine out."""

from pathlib import Path

import pytest

from rayraft.errors import WrongDirectory
from rayraft.raft.ready import RaftConfig
from rayraft.ray.machines import storage_checks
from rayraft.ray.process.node_disk import NodeDisk
from rayraft.ray.spec import NodeSpec
from rayraft.replica import ReplicaConfig


def disk_on(mount: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeDisk:
    """``mount`` has the source, the type and the options, as the kernel lists them."""
    source, kind, options = mount.split()
    (tmp_path / "mounts").write_text(f"/dev/vda / ext4 rw 0 0\n{source} {tmp_path}/data {kind} {options} 0 0\n")
    monkeypatch.setattr(storage_checks, "MOUNTS", tmp_path / "mounts")
    return NodeDisk(NodeSpec("g", 1, str(tmp_path / "data" / "node-1"), b"", ReplicaConfig(RaftConfig(1))))


@pytest.mark.parametrize(
    ("mount", "remedy"),
    [
        ("server:/export nfs rw,vers=3,nocto,hard", "without nocto"),
        ("server:/export nfs4 rw,nocto", "without nocto"),
        ("s3fs fuse.s3fs rw", "archive="),
        ("my-bucket fuse.gcsfuse rw", "archive="),
        ("mountpoint-s3 fuse rw", "archive="),
        ("blobfuse2 fuse rw", "archive="),
    ],
)
def test_mount_that_hides_writes_is_refused_before_anything_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mount: str, remedy: str
) -> None:
    with pytest.raises(WrongDirectory, match=remedy):
        disk_on(mount, tmp_path, monkeypatch).load_identity()
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    "mount",
    [
        "server:/nocto nfs4 rw,vers=4.1,hard",
        "server:/export nfs rw,nolock",
        "ceph-fuse fuse.ceph-fuse rw",
        "JuiceFS:data fuse.juicefs rw",
        "fuse-overlayfs fuse.fuse-overlayfs rw",
        "rclone zfs rw",
    ],
)
def test_other_mounts_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mount: str) -> None:
    assert disk_on(mount, tmp_path, monkeypatch).load_identity() is None
