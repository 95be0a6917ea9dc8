"""Which disks may write to an archive, on real nodes. `tests.archive.test_ownership` covers the decisions."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive import records
from rayraft.ray.cluster import Origin
from rayraft.ray.names import list_groups
from rayraft.ray.startup import archived
from rayraft.storage.files import write_file
from rayraft.storage.json_records import encode_record
from rayraft.storage.provenance import PROVENANCE_FILE, Provenance
from tests.ray.startup.support import Start, archive, chain_of, start
from tests.support import until

__all__ = ["archive", "start"]
pytestmark = pytest.mark.cluster
DAY = 86_400


def objects(archive: Path) -> list[Path]:
    return sorted(archive.rglob("*"))


def stopped_after(jobs: Any, job: str) -> Any:
    jobs.finish(job)
    jobs.cluster.shutdown()
    return jobs


@pytest.mark.long
def test_group_on_copied_disks_needs_the_takeover_option_to_write_to_the_original_archive(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    stopped_after(start(), "a")
    copy, before = shutil.copytree(tmp_path / "jobs", tmp_path / "copy"), objects(archive)
    for setting in (None, archive):
        with pytest.raises(rayraft.WrongArchive, match="are a copy"):
            start(data_dir=copy, archive=setting)
        assert "jobs" not in list_groups()
    stopped_after(start(data_dir=copy, archive=tmp_path / "own"), "b")
    assert objects(archive) == before

    jobs = start(data_dir=copy, archive=None)
    with pytest.raises(rayraft.WrongArchive, match="are a copy"):
        start(data_dir=copy)
    start(data_dir=copy, takeover=True)
    os.kill(jobs.cluster.leader_report()[0].pid, signal.SIGKILL)
    jobs.options(durability="archive", timeout_s=60).finish("a restarted node needs no start")
    assert objects(archive) != before


@pytest.mark.long
def test_archive_settings_persist_after_a_restore_and_while_the_archive_is_unreachable(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    def settings(jobs: Any) -> tuple[float, int, float, int]:
        status = jobs.cluster.archive_status()
        return status.retention / DAY, status.max_backlog_bytes, status.interval, status.epoch

    start(archive=rayraft.Archive(archive, retention_days=90, max_backlog_bytes=5_000))
    stopped_after(start(archive=rayraft.Archive(archive, interval_s=2)), "a")
    shutil.rmtree(tmp_path / "jobs")
    jobs = start()
    assert settings(jobs) == (90, 5_000, 2, 2)
    jobs.cluster.shutdown()
    archive.rename(tmp_path / "unmounted")
    assert settings(start()) == (90, 5_000, 2, 2)


@pytest.mark.slow
def test_a_scaled_down_group_resumes_from_its_only_disk(start: Start, tmp_path: Path) -> None:
    jobs = start(nodes=3)
    jobs.cluster.scale(1)
    (kept,) = jobs.cluster.configuration().voters
    stopped_after(jobs, "a")
    for node in {1, 2, 3} - {kept}:
        shutil.rmtree(tmp_path / "jobs" / f"node-{node}")
    assert start(nodes=3, takeover=True).cluster.found.origin is Origin.RESUMED


@pytest.mark.slow
def test_group_is_restored_from_the_archive_if_most_disks_are_lost(start: Start, tmp_path: Path) -> None:
    jobs = start()
    jobs.cluster.scale(3)
    stopped_after(jobs, "a")
    for node in (2, 3):
        shutil.rmtree(tmp_path / "jobs" / f"node-{node}")
    jobs = start()
    assert (jobs.cluster.found.origin, jobs.finished()) == (Origin.RESTORED, [0, "a"])


@pytest.mark.slow
def test_new_and_restarted_nodes_of_a_resumed_group_keep_archiving(start: Start) -> None:
    stopped_after(start(nodes=3), "a")
    jobs = start(nodes=3, archive=None)
    jobs.cluster.restart_nodes()
    jobs.options(durability="archive").finish("restarted")
    jobs.cluster.transfer_leadership(jobs.cluster.replace_node(1))
    jobs.options(durability="archive").finish("replaced")
    assert not any(report.is_held for report in jobs.cluster.reports().values())


@pytest.mark.slow
def test_group_restarted_while_stuck_on_a_command_resumes_archiving_once_it_is_skipped(start: Start) -> None:
    jobs = start(timeout_s=60)
    jobs.finish.remote("poison")
    until(lambda: any(getattr(getattr(r, "replica", None), "stuck", None) for r in jobs.cluster.status().values()))
    jobs.cluster._terminate()
    jobs = start(timeout_s=60)
    assert jobs.cluster.found.stuck
    jobs.cluster.skip_command()
    jobs.options(durability="archive").finish("a")


@pytest.mark.slow
def test_start_on_a_cloned_disk_is_rejected_while_the_original_still_writes_the_archive(
    start: Start, archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start().cluster._terminate()
    write_file(tmp_path / "jobs/node-1" / PROVENANCE_FILE, encode_record(Provenance(may_have_twin=True)))
    chain = chain_of(archive)
    head = chain.head()
    heartbeat = head.successor(records.RecordKind.NOTE)
    monkeypatch.setattr(
        archived, "announce", lambda _: chain.append(heartbeat.number, records.encode_record(heartbeat))
    )
    with pytest.raises(rayraft.ArchiveInUse, match="running in another cluster"):
        start(archive=None)
    assert chain.head() == heartbeat
    assert start().cluster.found.origin is Origin.RESUMED, "the writer has been silent for its lease"


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"nodes": 3}, {"shards": 5}])
def test_start_restores_from_the_archive_over_outdated_disks(
    start: Start, tmp_path: Path, options: dict[str, int]
) -> None:
    start(rayraft.KeyValue, **options).cluster.shutdown()
    copy = shutil.copytree(tmp_path / "jobs", tmp_path / "copy")
    with pytest.raises(rayraft.WrongArchive, match="are a copy"):
        start(rayraft.KeyValue, data_dir=copy, **options)
    kv = start(rayraft.KeyValue, **options)
    for key in range(20):
        kv.put(str(key), key)
    kv.cluster.shutdown()
    kv = start(rayraft.KeyValue, data_dir=copy, **options)
    try:
        assert kv.count() == 20
    finally:
        kv.cluster.shutdown()


@pytest.mark.long
def test_restoring_from_an_archive_that_the_group_stopped_using_needs_the_takeover_option(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    start(nodes=1).finish("a")
    assert start(nodes=1, archive=False).finished() == [0, "a"]
    assert chain_of(archive).head().is_retired
    start(nodes=1).finish("b")
    assert not chain_of(archive).head().is_retired
    stopped_after(start(nodes=1, archive=tmp_path / "second"), "c")
    with pytest.raises(rayraft.WrongArchive, match="that archive is outdated"):
        start(nodes=1, data_dir=tmp_path / "empty")
    assert start(nodes=1, data_dir=tmp_path / "empty", takeover=True).finished() == [0, "a", "b"]
