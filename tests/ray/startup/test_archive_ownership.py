"""Which disks may write to an archive, on real nodes. `tests.archive.test_ownership` covers the decisions."""

import os
import shutil
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.ray.admin.cluster import Origin
from rayraft.ray.discovery.names import list_groups
from tests.ray.startup.support import Start, archive, chain_of, start

__all__ = ["archive", "start"]
DAY = 86_400


def test_archive_follows_the_newest_disks_and_keeps_its_settings(start: Start, archive: Path, tmp_path: Path) -> None:
    start(archive=rayraft.Archive(archive, retention_days=90, max_backlog_bytes=5_000))
    stop_after(start(archive=rayraft.Archive(archive, interval_s=2)), "a")
    copy = shutil.copytree(tmp_path / "jobs", tmp_path / "copy")
    copied_disks_need_a_takeover(start, archive, copy)
    jobs = outdated_disks_are_restored_from_the_archive(start, tmp_path / "jobs")
    status = jobs.cluster.archive_status()
    assert (status.retention / DAY, status.max_backlog_bytes, status.interval) == (90, 5_000, 2)
    retired_archive_needs_a_takeover(start, archive, tmp_path)


def order() -> None:
    rayraft.sleep(days=1)


def test_only_copies_of_a_coordinator_pause_its_runs(start: Start, tmp_path: Path) -> None:
    def is_paused(coordinator: Any) -> bool:
        status = rayraft.Flow(coordinator, "order").status()
        coordinator.cluster.shutdown()
        return "paused" in status

    start = partial(start, rayraft.Coordinator)
    original = start()
    rayraft.Flow(original, "order", order).start(delay=DAY)
    assert not is_paused(original)
    retried = tmp_path / "retried"
    assert not is_paused(start(data_dir=retried))
    assert is_paused(start(data_dir=shutil.copytree(retried, tmp_path / "copy"), archive=False))
    assert not is_paused(start(data_dir=retried, archive=False))
    assert is_paused(start(data_dir=tmp_path / "empty"))


def stop_after(jobs: Any, job: str) -> None:
    jobs.finish(job)
    jobs.cluster.shutdown()


def copied_disks_need_a_takeover(start: Start, archive: Path, copy: Path) -> None:
    before = sorted(archive.rglob("*"))
    with pytest.raises(rayraft.WrongArchive, match="are a copy"):
        start(data_dir=copy, archive=None)
    assert "jobs" not in list_groups()
    assert sorted(archive.rglob("*")) == before
    jobs = start(data_dir=copy, takeover=True)
    os.kill(jobs.cluster.leader_report()[0].pid, signal.SIGKILL)
    jobs.options(durability="archive", timeout=60).finish("b")  # a restarted node needs no `start` to go on
    jobs.cluster.shutdown()


def outdated_disks_are_restored_from_the_archive(start: Start, data_dir: Path) -> Any:
    jobs = start()
    assert jobs.cluster.found.origin is Origin.RESTORED
    assert jobs.finished() == [0, "a", "b"]
    assert list(data_dir.glob("stale-*/node-1/identity"))
    return jobs


def retired_archive_needs_a_takeover(start: Start, archive: Path, tmp_path: Path) -> None:
    assert start(archive=False).finished() == [0, "a", "b"]
    assert chain_of(archive).head().is_retired
    start().finish("c")
    assert not chain_of(archive).head().is_retired
    stop_after(start(archive=tmp_path / "second"), "d")
    with pytest.raises(rayraft.WrongArchive, match="that archive is outdated"):
        start(data_dir=tmp_path / "empty")
    assert start(data_dir=tmp_path / "empty", takeover=True).finished() == [0, "a", "b", "c"]
