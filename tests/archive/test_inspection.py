"""`rayraft archive info` and `rayraft archive verify`, on archives that the tests write record by record."""

import json
import secrets
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from rayraft.archive.chain import Chain
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.inspection import WriterState, describe_archive
from rayraft.archive.records import RecordKind, add_checksum, record_name
from rayraft.archive.restoring import archived_entries, point_of
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.cli import app
from rayraft.errors import ArchiveUnavailable, DamagedArchive
from tests.archive.support import START, History
from tests.s3 import S3Server


class ObservedBucket(DirectoryBucket):
    def __init__(self, root: Path, before_read: Callable[[str], object]) -> None:
        super().__init__(str(root))
        self._before_read = before_read

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self._before_read(name)
        return super().read(name, length)


def interrupted(history: History, name: str, action: Callable[[], object]) -> Chain:
    """Return a chain that runs ``action`` just before it first reads ``name``."""
    pending = {name: action}
    return Chain(ObservedBucket(history.root, lambda read: pending.pop(read, lambda: None)()))


@pytest.fixture
def history(tmp_path: Path) -> History:
    """Records 0, 1 and 6 are claims, 5 and 10 publish snapshots, and the others up to 13 are segments."""
    history = History(tmp_path / "archive")
    for _ in range(2):
        history.append(RecordKind.CLAIM, lease=15.0)
        history.segments(3)
        history.snapshot()
    history.segments(3)
    return history


def run(*arguments: object) -> Result:
    return CliRunner().invoke(app, ["archive", *map(str, arguments)])


def test_info_describes_the_archive(history: History) -> None:
    history.snapshot(skip=1000, time=START + 100, gaps=((START - 9, START - 5), (START + 13, START + 100)))
    history.segments(2)
    history.append(lease=0.0)
    lines = [" ".join(line.split()) for line in run("info", history.root).stdout.splitlines()]
    assert lines[1:-1] == [
        "group kv",
        "class KeyValue (version 0)",
        "epoch 1",
        "restorable 2023-11-14 22:13:20 UTC to 2023-11-14 22:15:03 UTC",
        "except 2023-11-14 22:13:33 UTC to 2023-11-14 22:15:00 UTC",
        "snapshot at index 1,018, 240 B",
        "log up to index 1,022; a restore replays 2 records",
        "retention 1 day",
        "writer shut down and released the archive",
    ]
    [info] = json.loads(run("info", history.root, "--json").stdout)["archives"]
    assert (info["writer"], info["gaps"]) == ("released", [[START + 13, START + 100]])
    assert history.damage() == {}


def test_writer_is_reported_live_until_its_lease_expires(history: History) -> None:
    written = describe_archive(history.chain, time.time()).last_write
    states = [describe_archive(history.chain, written + age).writer for age in (14, 16)]
    assert states == [WriterState.LIVE, WriterState.EXPIRED]


def test_info_reads_only_the_newest_and_oldest_record_headers(history: History) -> None:
    reads: list[str] = []
    describe_archive(Chain(ObservedBucket(history.root, reads.append)), 0.0)
    assert reads == [record_name(13), record_name(0)]


def test_info_tolerates_concurrent_retention_cleanup(history: History) -> None:
    history.expire(3)
    info = describe_archive(interrupted(history, record_name(3), lambda: history.expire(11)), 0.0)
    assert info.restorable_from == START + 11


def test_verify_succeeds_on_an_intact_archive(history: History) -> None:
    result = run("verify", history.root)
    assert result.exit_code == 0
    assert "checked 14 records and 3 snapshots" in result.stdout
    assert "as of 2023-11-14 22:13:33 UTC, can be restored" in result.stdout


@pytest.mark.long
@pytest.mark.parametrize("expire_before", [0, 8])
@pytest.mark.parametrize("fault", ["delete", "truncate", "start", "end"])
def test_verify_names_any_archive_object_that_is_corrupted_truncated_or_deleted(
    history: History, fault: str, expire_before: int
) -> None:
    history.expire(expire_before)
    assert history.damage() == {}
    for name in [stored.name for stored in history.chain.bucket.list("")]:
        path = history.root / name
        intact = path.read_bytes()
        if fault == "delete" and name == record_name(history.head.number):
            continue  # the rest is a valid archive
        if fault == "delete":
            path.unlink()
        elif fault == "truncate":
            path.write_bytes(b"")
        else:
            history.corrupt(name, 0 if fault == "start" else -1)
        verdict = verify_archive(history.chain)
        assert [each.name for each in verdict.damage] == [name]
        assert verdict.latest_restorable == can_read_latest_state(history.chain), name
        path.write_bytes(intact)


def can_read_latest_state(chain: Chain) -> bool:
    try:
        head = chain.head()
        assert head is not None
        point = point_of(chain.url, head)
        chain.content(point.base.class_name)
        list(chain.snapshot_parts(point.base))
        list(archived_entries(chain, point))
    except DamagedArchive:
        return False
    return True


def test_verify_lists_every_damaged_object(history: History) -> None:
    assert history.head.base is not None
    first, _, last = history.head.base.part_names
    for name in (record_name(2), first, last):
        history.corrupt(name)
    (history.root / record_name(8)).unlink()
    result = run("verify", history.root)
    assert result.exit_code == 1
    assert result.stdout.splitlines()[1:] == [
        f"  {record_name(2)} fails its checksum",
        f"  {record_name(8)} is missing",
        f"  {first} fails its checksum (needed for the latest state)",
        f"  {last} fails its checksum (needed for the latest state)",
        "  The latest state cannot be restored.",
    ]
    result = run("verify", history.root, "--json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["intact"], report["latest_restorable"]) == (1, False, False)


def test_verify_detects_a_corrupt_snapshot_whose_parts_have_valid_checksums(history: History) -> None:
    assert history.head.base is not None
    first, second, _ = history.head.base.part_names
    (history.root / second).write_bytes(add_checksum(second, b"x" * 100))
    assert history.damage() == {first: "starts an invalid snapshot: the snapshot at index 12 fails its checksum"}


def test_verify_reports_missing_entries_in_the_archived_log(history: History) -> None:
    history.segments(1, skip=1)
    history.segments(1)
    assert history.damage() == {record_name(14): "does not continue the log at entry 19"}
    assert not verify_archive(history.chain).latest_restorable


def test_verify_detects_a_header_that_references_an_incomplete_log(history: History) -> None:
    history.append(first_segment=12)
    assert history.damage() == {record_name(14): "refers to a log that ends at entry 12 instead of 18"}


@pytest.mark.parametrize("at_record", [0, 2, 7, 13])
@pytest.mark.parametrize("expire_before", [8, 17])
def test_verify_tolerates_concurrent_writes_and_retention_cleanup(
    history: History, at_record: int, expire_before: int
) -> None:
    def write_and_expire() -> None:
        history.segments(1)
        history.snapshot()
        history.segments(3)
        history.expire(expire_before)

    verdict = verify_archive(interrupted(history, record_name(at_record), write_and_expire))
    assert history.head.deleted_below
    assert (verdict.damage, verdict.latest_restorable) == ([], True)


def test_verify_reports_a_missing_record_even_while_retention_cleanup_is_running(history: History) -> None:
    (history.root / record_name(1)).unlink()
    changes = {"oldest": 11, "deleted_below": 11}
    verdict = verify_archive(interrupted(history, record_name(2), lambda: history.append(**changes)))
    assert [each.name for each in verdict.damage] == [record_name(1)]


def test_verify_raises_on_a_store_outage_instead_of_reporting_damage(history: History) -> None:
    def fail() -> None:
        raise ArchiveUnavailable("connection refused")

    with pytest.raises(ArchiveUnavailable, match="connection refused"):
        verify_archive(interrupted(history, record_name(7), fail))


def test_archive_without_its_first_snapshot_is_reported_as_not_restorable(tmp_path: Path) -> None:
    History(tmp_path, is_new=False)
    assert "nothing: the first snapshot has not been uploaded" in run("info", tmp_path).stdout
    result = run("verify", tmp_path)
    assert (result.exit_code, "Nothing can be restored" in result.stdout) == (1, True)


def test_info_and_verify_list_all_shards_and_report_a_missing_shard(tmp_path: Path) -> None:
    for number in range(3):
        History(tmp_path / f"shard-{number}", f"kv#{number}").segments(1)
    infos = json.loads(run("info", tmp_path, "--json").stdout)["archives"]
    assert [info["group"] for info in infos] == ["kv#0", "kv#1", "kv#2"]
    assert run("verify", tmp_path).exit_code == 0
    shutil.rmtree(tmp_path / "shard-1")
    verdicts = json.loads(run("verify", tmp_path, "--json").stdout)["archives"]
    assert [verdict["latest_restorable"] for verdict in verdicts] == [True, False, True]
    result = run("info", tmp_path)
    assert "shard-1 is missing" in result.stderr
    assert all(text in result.stdout for text in ("kv#0", "kv#2", "no record is readable"))


def test_info_on_a_damaged_archive_shows_the_time_of_the_newest_readable_record(history: History) -> None:
    history.corrupt(record_name(13), offset=30)
    result = run("info", history.root)
    assert (result.exit_code, record_name(13) in result.stderr) == (1, True)
    assert "the newest readable record is from 2023-11-14 22:13:32 UTC" in result.stdout
    [damaged] = json.loads(run("info", history.root, "--json").stdout)["damaged"]
    assert (damaged["group"], damaged["newest_intact_time"]) == ("kv", START + 12)


@pytest.mark.parametrize("command", ["info", "verify"])
def test_missing_archive_or_unsupported_url_exits_with_an_error(command: str, tmp_path: Path) -> None:
    result = run(command, tmp_path / "typo")
    assert (result.exit_code, "contains no archive" in result.stderr) == (1, True)
    assert not (tmp_path / "typo").exists()
    assert run(command, "ftp://host/path").exit_code == 2


@pytest.mark.parametrize("command", ["info", "verify"])
def test_paths_that_look_like_rich_markup_are_printed_literally(command: str, tmp_path: Path) -> None:
    history = History(tmp_path / "[bold]:smile:")
    assert str(history.root) in run(command, history.root).stdout


@pytest.mark.long
def test_info_and_verify_work_on_a_sharded_archive_in_s3(history: History, s3: S3Server) -> None:
    url = s3.url(secrets.token_hex(4))
    shard = open_bucket(f"{url}/shard-0")
    for stored in history.chain.bucket.list(""):
        shard.create(stored.name, (history.root / stored.name).read_bytes())
    assert "up to index 18" in run("info", url).stdout
    assert run("verify", url).exit_code == 0
    shard.delete([record_name(12)])
    assert f"{record_name(12)} is missing (needed for the latest state)" in run("verify", url).stdout


def test_verify_notices_that_the_last_shard_is_missing(tmp_path: Path) -> None:
    History(tmp_path / "shard-0").append(shard_count=3)
    History(tmp_path / "shard-1")
    result = run("verify", tmp_path, "--json")
    assert result.exit_code == 1
    assert [each["latest_restorable"] for each in json.loads(result.stdout)["archives"]] == [True, True, False]


def test_verify_fails_if_the_directories_of_two_shards_are_swapped(tmp_path: Path) -> None:
    for directory, group in (("shard-0", "kv#0"), ("shard-1", "kv#2"), ("shard-2", "kv#1")):
        History(tmp_path / directory, group)
    result = run("verify", tmp_path)
    assert result.exit_code == 1
    assert "not of shard 1" in " ".join(result.output.split())
