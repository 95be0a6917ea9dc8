"""A running group whose archive's volume is unmounted."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from tests.archive.support import bind_mounted
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_archive_writes_nothing_to_the_mount_point_while_its_volume_is_unmounted(
    start_group: Callable[..., Any], tmp_path: Path
) -> None:
    volume, mount = tmp_path / "volume", tmp_path / "mount"
    volume.mkdir()
    mount.mkdir()
    with bind_mounted(volume, mount):
        kv = start_group(rayraft.KeyValue, "unmounted", nodes=1, archive=mount / "kv")
    with pytest.raises(rayraft.CommandTimeout):
        kv.options(durability="archive", timeout_s=2).put("a", 1)
    until(lambda: "no longer mounted" in kv.cluster.archive_status().error)
    start_group(rayraft.KeyValue, "unmounted", nodes=1, archive=mount / "kv")
    assert not [*mount.iterdir()]
    with bind_mounted(volume, mount):
        kv.options(durability="archive").put("b", 2)
        kv.cluster.shutdown()
    assert not verify_archive(Chain(open_bucket(str(volume / "kv")))).damage
