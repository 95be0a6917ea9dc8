"""`start` and `restore` with an archive, on real nodes. The simulator covers the writer's crashes and races."""

import shutil
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayraft
from rayraft.archive.ownership import take_over
from rayraft.archive.records import RecordKind, record_name
from rayraft.raft.types import Configuration
from rayraft.ray.admin import group
from rayraft.ray.admin.cluster import Origin
from rayraft.ray.admin.deadlines import deadline
from rayraft.ray.discovery.names import list_groups
from rayraft.ray.spec import NodeReport, NodeState
from rayraft.ray.startup import archive_hooks
from rayraft.ray.startup.archive_hooks import _warn_about_followers
from rayraft.storage.guards.identity import new_cluster_id
from tests.ray.startup.support import Jobs, Start, archive, chain_of, start
from tests.support import until

__all__ = ["archive", "start"]  # fixtures


class CountedJobs(Jobs):
    @rayraft.query
    def count(self) -> int:
        return len(self.done)


def destroy(handle: Any, data_dir: Path) -> None:
    """End the nodes without a final upload, and delete their disks."""
    handle.cluster._terminate()
    shutil.rmtree(data_dir)


def damage(directory: Path, pattern: str) -> None:
    files = list(directory.glob(pattern))
    assert files
    for file in files:
        file.write_bytes(b"damaged")


@pytest.mark.usefixtures("no_planned_snapshots")
def test_group_is_restored_from_its_archive_after_its_disks_are_lost_or_damaged(start: Start, tmp_path: Path) -> None:
    data = tmp_path / "jobs"
    jobs = start(args=(7,))
    jobs.finish("a")
    assert not jobs.cluster.take_snapshot()
    jobs.cluster.upgrade(CountedJobs)
    token = jobs.finish("b")
    jobs.cluster.shutdown()
    shutil.rmtree(data)

    jobs = start(CountedJobs, nodes=3, witnesses=1, create=False)
    assert jobs.cluster.found.origin is Origin.RESTORED
    assert "restored from its archive as of 20" in str(jobs.cluster.found)
    assert (jobs.finished(), jobs.count()) == ([7, "a", "b"], 3)
    assert jobs.finish("c") > token
    assert jobs.cluster.archive_status().epoch == 2
    jobs.cluster.shutdown()

    damage(data / "node-1", "snapshots/*")
    damage(data / "node-2", "identity")
    with pytest.raises(rayraft.DamagedLog, match=r"complete up to its shutdown.*takeover=True"):
        start(CountedJobs, nodes=3, witnesses=1)
    assert not list(data.glob("stale-*"))
    assert start(CountedJobs, nodes=3, witnesses=1, takeover=True).finished() == [7, "a", "b", "c"]
    assert sorted(path.name for path in data.glob("stale-*/*")) == ["node-1", "node-2", "node-3"]
    assert (data / "stale-unknown/node-2/identity").read_bytes() == b"damaged"


def test_group_rejects_calls_after_another_cluster_takes_over_its_archive(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    jobs = start()
    jobs.options(durability="archive").finish("archived")
    chain = chain_of(archive)
    until(lambda: take_over(chain, chain.head(), new_cluster_id(), 1))
    with pytest.raises(rayraft.ArchiveFenced, match="another cluster has taken over"):
        jobs.options(durability="archive").finish("lost")
    for call in (lambda: jobs.finish("rejected"), jobs.finished, jobs.cluster.flush_archive, start):
        with pytest.raises(rayraft.ArchiveFenced):
            call()
    jobs.cluster.backup(tmp_path / "stale.backup")
    jobs.cluster.shutdown()
    with pytest.raises(rayraft.ArchiveFenced):
        start(archive=None)
    assert "jobs" not in list_groups()

    assert start(takeover=True).finished() == [0, "archived"]
    (stale,) = (tmp_path / "jobs").glob("stale-*")
    rescued = rayraft.restore(
        tmp_path / "stale.backup", name="rescued", data_dir=tmp_path / "rescued", nodes=1, supervise=False
    )
    try:
        assert rescued.finished() == [0, "archived", "lost"]
        assert rescued.cluster.archive_status() is None
    finally:
        rescued.cluster.shutdown()
    rayraft.connect("jobs").cluster.shutdown()
    assert start(data_dir=stale, archive=False).finished() == [0, "archived", "lost"]


def test_unresponsive_nodes_are_not_mistaken_for_a_group_without_an_archive(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = start()
    jobs.finish("a")
    with monkeypatch.context() as patch:
        patch.setattr(group, "call_all", lambda nodes, *_: dict.fromkeys(nodes, TimeoutError("no response")))
        with pytest.raises(rayraft.NoQuorum, match="no node of 'jobs' responds"), deadline(0.0):
            jobs.cluster.archive_status()
        patch.setattr(archive_hooks, "EXIT_FLUSH_SECONDS", 0.0)
        archive_hooks._flush_at_exit("jobs")
        assert "may have commands that exist only on its disks" in caplog.text
        assert rayraft.Cluster("jobs")._release_archive(0.0) is None
        assert "If it has an archive, keep its disks" in caplog.text
        with pytest.raises(rayraft.ArchiveUnavailable, match=r"has shut down, but .*has no leader"):
            jobs.cluster.shutdown(timeout=5)
    jobs = start(archive=None)
    assert jobs.cluster.found.origin is Origin.RESUMED
    jobs.options(durability="archive").finish("the archive stays on")
    assert jobs.finished() == [0, "a", "the archive stays on"]


def test_writes_accepted_during_an_archive_outage_are_archived_after_it_ends(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    limited = rayraft.Archive(archive, max_backlog_bytes=2_000)
    jobs = start(archive=limited, settings=rayraft.Settings(snapshot_trailing=0))
    jobs.options(durability="archive").finish("a")
    archive.rename(tmp_path / "unmounted")
    archive.write_text("")  # no directory can be created here
    jobs.finish("x" * 5_000)
    during = time.time()
    with pytest.raises(rayraft.CommandTimeout) as timeout:  # the cause needs a failed upload, up to 5 s after the last
        jobs.options(durability="archive", timeout=8).finish("waits")
    assert isinstance(timeout.value.__cause__, rayraft.ArchiveUnavailable)
    status = jobs.cluster.archive_status()
    assert status.error
    assert status.lag > 0
    assert status.backlog_bytes > 5_000
    assert start(archive=limited).finished()[-1] == "waits", "clients can still attach"
    assert not jobs.cluster.take_snapshot()
    with pytest.raises(rayraft.ArchiveUnavailable, match="has shut down, but"):
        jobs.cluster.shutdown(timeout=2)
    with pytest.raises(rayraft.ArchiveUnavailable):
        start(data_dir=tmp_path / "empty")

    archive.unlink()
    (tmp_path / "unmounted").rename(archive)
    jobs = start(archive=limited)
    assert jobs.cluster.found.origin is Origin.RESUMED
    ((first, last),) = jobs.cluster.archive_status().gaps
    assert first < during < last
    with pytest.raises(rayraft.WrongArchive, match="was not kept"):
        rayraft.restore(archive, at=during, name="clone", data_dir=tmp_path / "clone", nodes=1)
    destroy(jobs, tmp_path / "jobs")
    with pytest.raises(rayraft.ArchiveInUse, match="takeover=True"):  # its lease is still held
        start(start_timeout=1)
    assert start(takeover=True).finished() == [0, "a", "x" * 5_000, "waits"]


def test_archive_added_to_a_running_group_supports_point_in_time_restore(
    start: Start, start_group: Any, archive: Path, tmp_path: Path
) -> None:
    jobs = start(archive=None, settings=rayraft.Settings(snapshot_trailing=0))
    jobs.finish("before")
    assert not jobs.cluster.take_snapshot()
    with pytest.raises(rayraft.BadConfiguration, match="has no archive"):
        jobs.cluster.flush_archive()
    too_early = time.time() - 1
    start()
    jobs.options(durability="archive").finish("good")
    moment = jobs.cluster.archive_status().archived_until
    jobs.cluster.upgrade(CountedJobs)
    jobs.finish("bad")
    jobs.cluster.flush_archive()

    start_group.names += ["clone", "latest"]
    with pytest.raises(rayraft.WrongArchive, match="its history starts at"):
        rayraft.restore(archive, at=too_early, name="clone", data_dir=tmp_path / "clone", nodes=1)
    with pytest.raises(rayraft.WrongArchive, match="needs an empty archive"):
        rayraft.restore(archive, name="clone", data_dir=tmp_path / "clone", nodes=1, archive=archive)
    clone = rayraft.restore(archive, at=moment, name="clone", data_dir=tmp_path / "clone", nodes=1, supervise=False)
    assert clone.finished() == [0, "before", "good"]
    assert clone.cluster.archive_status() is None
    latest = rayraft.restore(
        archive, name="latest", data_dir=tmp_path / "latest", nodes=1, archive=tmp_path / "second", supervise=False
    )
    assert latest.count() == 4
    assert chain_of(tmp_path / "second").head().group == "latest"
    jobs.options(durability="archive").finish("the original is not fenced")


@pytest.mark.usefixtures("no_planned_snapshots")
def test_start_rejects_an_archive_that_is_damaged_or_belongs_to_another_group(
    start: Start, start_group: Start, archive: Path, tmp_path: Path
) -> None:
    jobs = start()
    jobs.options(durability="archive").finish("a")
    jobs.cluster.shutdown()
    start(archive=None, data_dir=tmp_path / "unrelated").cluster.shutdown()
    with pytest.raises(rayraft.WrongArchive, match="archive of 'jobs', not of 'other'"):
        start_group(Jobs, "other", archive=archive, nodes=1)
    with pytest.raises(rayraft.WrongArchive, match="another group named 'jobs'"):
        start(data_dir=tmp_path / "unrelated")
    with pytest.raises(rayraft.WrongArchive, match="archive of a Jobs, not of a KeyValue"):
        start(rayraft.KeyValue, data_dir=tmp_path / "new")
    with pytest.raises(rayraft.WrongArchive, match="without shards"):
        start(rayraft.KeyValue, data_dir=tmp_path / "new", shards=2)

    chain = chain_of(archive)
    segment = archive / record_name(chain.head().last_segment)
    assert chain.header(chain.head().last_segment).kind is RecordKind.SEGMENT
    segment.rename(tmp_path / "segment")
    with pytest.raises(rayraft.DamagedArchive, match=f"{segment} is missing"):
        start(data_dir=tmp_path / "new")
    (tmp_path / "segment").rename(segment)
    assert start(data_dir=tmp_path / "new", takeover=True).finished() == [0, "a"], "a failed restore can be retried"
    assert not list((tmp_path / "new").glob("stale-*"))
    with pytest.raises(rayraft.NoSuchGroup, match="mistyped is empty"):
        start_group(Jobs, "other", archive=tmp_path / "mistyped", nodes=1, create=False)


def test_sharded_object_is_restored_after_resharding_in_whole_or_only_where_damaged(
    start: Start, archive: Path, tmp_path: Path
) -> None:
    items = {f"key {number}": number for number in range(300)}
    kv = start(rayraft.KeyValue, shards=1)
    try:
        kv.options(chunked=True).put_many(items)
        kv.cluster.reshard(2)
        kv.put("last", 1)
        kv.cluster.shutdown()
        shutil.rmtree(tmp_path / "jobs")
        kv = start(rayraft.KeyValue)
        assert dict(kv.scan()) == items | {"last": 1}
        assert [found.origin for found in kv.cluster.found.values()] == [Origin.RESTORED] * 2
        kv.cluster.shutdown()

        damage(tmp_path / "jobs/shard-1/node-1", "log/rocksdb/MANIFEST-*")
        kv = start(rayraft.KeyValue, takeover=True)
        assert [found.origin for found in kv.cluster.found.values()] == [Origin.RESUMED, Origin.RESTORED]
        assert dict(kv.scan()) == items | {"last": 1}
    finally:
        kv.cluster.shutdown()
    clone = rayraft.restore(archive, name="clone", data_dir=tmp_path / "clone", nodes=1, supervise=False)
    try:
        assert clone.count() == 301
    finally:
        clone.cluster.shutdown()
    shutil.rmtree(archive / "shard-1")
    with pytest.raises(rayraft.DamagedArchive, match="shard-1, is missing"):
        start(rayraft.KeyValue, data_dir=tmp_path / "new")


def test_start_warns_about_a_follower_that_cannot_see_the_archive(caplog: pytest.LogCaptureFixture) -> None:
    def report(node: int, error: str) -> Any:
        archive = rayraft.ArchiveStatus("/mnt/archive", 1, 1.0, 1, 1.0, requests=1, error=error)
        replica = SimpleNamespace(archive=archive, configuration=Configuration((1, 2)))
        return NodeReport(node, NodeState.RUNNING, None, None, 0, "", {}, "", 0, 0, replica)

    reports = {1: report(1, ""), 2: report(2, "it is not mounted")}
    _warn_about_followers(SimpleNamespace(name="jobs", quick_reports=lambda: reports))
    assert "node 2: it is not mounted" in caplog.text
    assert "node 1" not in caplog.text
