"""A directory archive whose volume comes and goes."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.archive import directory_bucket
from rayraft.archive.urls import open_bucket
from rayraft.errors import ArchiveUnavailable
from tests.archive.support import OPERATIONS, bind_mounted, names
from tests.disks.support import small_disk

pytestmark = pytest.mark.long


@pytest.fixture(params=["same device", "other device"])
def volume(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "tmpfs", 1 << 20) as tmpfs:
        (tmp_path / "volume").mkdir()
        yield tmpfs if request.param == "other device" else tmp_path / "volume"


@pytest.fixture
def mount(tmp_path: Path) -> Path:
    (tmp_path / "mount").mkdir()
    return tmp_path / "mount"


@pytest.mark.parametrize("root", ["mount", "mount/jobs/kv", "link/kv"])
def test_unmounted_volume_raises_archive_unavailable_until_remounted(
    volume: Path, mount: Path, tmp_path: Path, root: str
) -> None:
    (tmp_path / "link").symlink_to(mount)
    bucket = open_bucket(str(tmp_path / root))
    with bind_mounted(volume, mount):
        bucket.create("log/1", b"data")
    for operation in OPERATIONS.values():
        with pytest.raises(ArchiveUnavailable, match=f"the volume at {mount.resolve()} is no longer mounted"):
            operation(bucket)
    assert not [*mount.iterdir()]
    with bind_mounted(volume, mount):
        assert bucket.create("log/2", b"data")
        assert names(bucket) == ["log/1", "log/2"]


def test_bucket_never_falls_back_to_the_local_directory_after_a_late_mount(volume: Path, mount: Path) -> None:
    bucket = open_bucket(str(mount / "kv"))
    bucket.create("a", b"local")
    with bind_mounted(volume, mount):
        assert bucket.create("a", b"on the volume")
    with pytest.raises(ArchiveUnavailable, match="no longer mounted"):
        bucket.read("a")


def test_bucket_directory_deleted_from_a_mounted_volume_is_treated_as_an_empty_bucket(
    volume: Path, mount: Path
) -> None:
    bucket = open_bucket(str(mount / "jobs" / "kv"))
    with bind_mounted(volume, mount):
        bucket.create("a", b"old")
        shutil.rmtree(mount / "jobs")
        assert names(bucket) == []
        assert bucket.create("a", b"new")


def test_a_write_that_races_with_an_unmount_fails(volume: Path, mount: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket, open_file = open_bucket(str(mount / "kv")), directory_bucket._open_with_parents
    with contextlib.ExitStack() as mounted:
        mounted.enter_context(bind_mounted(volume, mount))

        def unmount_and_open(path: Path) -> object:
            mounted.close()
            return open_file(path)

        monkeypatch.setattr(directory_bucket, "_open_with_parents", unmount_and_open)
        with pytest.raises(ArchiveUnavailable, match="no longer mounted"):
            bucket.create("a", b"data")


def test_unmount_is_detected_by_device_number_when_mount_ids_are_unavailable(
    mount: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "O_PATH", raising=False)
    bucket = open_bucket(str(mount / "kv"))
    with small_disk(mount, 1 << 20):
        bucket.create("a", b"data")
    with pytest.raises(ArchiveUnavailable, match="no longer mounted"):
        names(bucket)
