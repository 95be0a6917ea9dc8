"""Copies of an archive, and groups that are restored beside the original."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.ray.names import list_groups, shard_numbers_in
from tests.support import until

pytestmark = [pytest.mark.cluster, pytest.mark.long]
Start = Callable[..., Any]


def test_start_rejects_a_shard_whose_archive_predates_the_last_reshard(start_group: Start, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    kv = start_group(rayraft.KeyValue, "lagging", shards=2, nodes=1, archive=archive)
    kv.put("key", 1)
    kv.cluster.flush_archive()
    shutil.copytree(archive / "shard-1", tmp_path / "old")
    kv.cluster.reshard(3)
    kv.cluster.shutdown()
    shutil.rmtree(tmp_path / "lagging" / "shard-1")
    shutil.rmtree(archive / "shard-1")
    (tmp_path / "old").rename(archive / "shard-1")
    for _ in range(2):
        with pytest.raises(rayraft.WrongArchive, match="do not line up: the disks or the archive of shard 1 "):
            start_group(rayraft.KeyValue, "lagging", nodes=1, archive=archive, takeover=True)
        assert not shard_numbers_in(list_groups(), "lagging")


def test_workflow_that_was_running_during_a_backup_resumes_in_the_restored_group(
    start_group: Start, tmp_path: Path
) -> None:
    coord = start_group(rayraft.Coordinator, "original", nodes=1)
    backup, executed = tmp_path / "coord.backup", list[str]()

    @rayraft.step
    def work(name: str) -> str:
        executed.append(name)
        if executed == ["first", "second"]:  # while this process holds the run
            with ThreadPoolExecutor(1) as pool:
                pool.submit(coord.cluster.backup, backup).result()
        return name

    def workflow() -> list[str]:
        return [work("first"), work("second")]

    assert rayraft.Flow(coord, "run", workflow).result(120) == ["first", "second"]
    coord.cluster.shutdown()
    start_group.names.append("copy")  # type: ignore[attr-defined]
    copy = rayraft.restore(backup, name="copy", data_dir=tmp_path / "copy", nodes=1, supervise=False)
    restored = rayraft.Flow(copy, "run", workflow)
    assert "paused" not in restored.status()
    assert restored.result(120) == ["first", "second"]
    assert executed == ["first", "second", "second"]


def test_workflows_are_paused_in_a_copy_restored_from_an_archive_but_not_in_the_original(
    start_group: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def approval() -> Any:
        return rayraft.receive()

    archive = tmp_path / "archive"
    coord = start_group(rayraft.Coordinator, "original", nodes=1, archive=archive)
    started = rayraft.Flow(coord, "approval", approval).start()
    until(lambda: started.status()["state"] == "resting")
    coord.cluster.shutdown()

    start_group.names.append("copy")  # type: ignore[attr-defined]
    copy = rayraft.restore(archive, name="copy", data_dir=tmp_path / "copy", nodes=1, supervise=False)
    assert "1 workflow run(s) or schedule(s) of 'copy' are paused" in caplog.text
    inherited = rayraft.Flow(copy, "approval")
    inherited.send("in the copy")
    assert "paused" in inherited.status()
    assert rayraft.Flows(copy).resume() == 1
    assert inherited.result(120) == "in the copy"

    shutil.rmtree(tmp_path / "original")
    continued = rayraft.Flow(start_group(rayraft.Coordinator, "original", nodes=1, archive=archive), "approval")
    assert "paused" not in continued.status()
