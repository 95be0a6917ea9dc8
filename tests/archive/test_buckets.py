"""The `Bucket` contract, for a directory, a real S3 server and the Azure emulator."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from rayraft.archive.bucket import Bucket, StoreFailure, failure_of
from rayraft.archive.chain import Chain
from rayraft.archive.cloud_bucket import PART_BYTES, CloudBucket
from rayraft.archive.urls import open_bucket
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.s3_server import S3Server
from tests.archive.support import OPERATIONS, Open, names, open_at

__all__ = ["open_at"]  # fixtures


@pytest.fixture
def bucket(open_at: Open) -> Bucket:
    return open_at("jobs")


def test_create_does_not_overwrite_an_existing_object(bucket: Bucket) -> None:
    assert (names(bucket), bucket.read("log/1")) == ([], None)
    assert bucket.create("log/1", b"first")
    assert not bucket.create("log/1", b"second")
    assert bucket.read("log/1") == b"first"
    (stored,) = bucket.list("log")
    assert (stored.name, stored.size) == ("log/1", 5)
    assert stored.modified > 1e9


@pytest.mark.parametrize("data", [b"", b"hello"])
def test_a_read_returns_at_most_the_given_length(bucket: Bucket, data: bytes) -> None:
    bucket.create("a", data)
    assert [bucket.read("a", length) for length in (0, 2, 5, 99)] == [data[:length] for length in (0, 2, 5, 99)]
    assert bucket.read("missing", 2) is None


def test_exactly_one_concurrent_create_succeeds(bucket: Bucket) -> None:
    # SeaweedFS can delay each further contender by seconds, so many of them would time out.
    contents = [bytes([number]) * 10_000 for number in range(3)]
    with ThreadPoolExecutor(len(contents)) as pool:
        for name in (f"epochs/{number}/owner" for number in range(3)):
            created = [*pool.map(partial(bucket.create, name), contents)]
            assert created.count(True) == 1
            assert bucket.read(name) == contents[created.index(True)]


def test_bucket_lists_objects_sorted_by_their_full_names(bucket: Bucket) -> None:
    expected = ["B", "a-b", "a.b/c", "a/b", "a/c/d", "a0", "x.tmp", "é"]
    for name in reversed(expected):
        bucket.create(name, b"data")
    assert names(bucket) == expected
    assert names(bucket, "a") == names(bucket, "a/") == ["a/b", "a/c/d"]
    assert names(bucket, "missing") == []


@pytest.mark.long
def test_listing_and_deleting_span_several_pages(bucket: Bucket) -> None:
    expected = [f"log/{number // 700}/{number:05}" for number in range(2100)]
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda name: bucket.create(name, b"data"), expected))
    assert names(bucket) == names(bucket, "log") == expected
    bucket.delete(["missing", *expected[:-1]])
    assert names(bucket) == expected[-1:]


@pytest.mark.parametrize("prefix", ["jobs", "my jöbs", "a%20b#c+d"])
def test_bucket_prefix_is_literal_and_does_not_match_longer_prefixes(open_at: Open, prefix: str) -> None:
    open_at(f"{prefix}2").create("other", b"data")
    open_at(f"{prefix}/").create("ü x/é", b"data")
    assert names(open_at(prefix)) == names(open_at(prefix), "ü x") == ["ü x/é"]
    assert sorted(names(open_at(""))) == [f"{prefix}/ü x/é", f"{prefix}2/other"]


def test_bucket_capability_probe_succeeds_and_leaves_no_objects_behind(bucket: Bucket) -> None:
    assert Chain(bucket).probe() > 1e9
    assert names(bucket) == []


def test_a_deleted_name_can_be_created_again(bucket: Bucket) -> None:
    bucket.delete([])
    bucket.create("a/b", b"old")
    bucket.delete(["a/b", "a/missing", "missing/c"])
    assert bucket.read("a/b") is None
    assert bucket.create("a/b", b"new")


# --- directories ------------------------------------------------------------------------------------------------------


def test_directory_bucket_creates_owner_only_files_and_removes_empty_directories(tmp_path: Path) -> None:
    bucket = open_bucket(str(tmp_path / "jobs"))
    bucket.create("a/b/c", b"data")
    assert [stat.S_IMODE(path.stat().st_mode) for path in sorted(tmp_path.rglob("*"))] == [0o700, 0o700, 0o700, 0o600]
    bucket.delete(["a/b/c"])
    assert [*tmp_path.rglob("*")] == [tmp_path / "jobs"]


def test_pruning_does_not_fail_a_concurrent_create(tmp_path: Path) -> None:
    bucket = open_bucket(str(tmp_path))

    def churn(name: str) -> None:
        for _ in range(100):
            assert bucket.create(name, b"data")
            assert name in names(bucket)
            bucket.delete([name])

    with ThreadPoolExecutor(3) as pool:
        [*pool.map(churn, ["a/b/1", "a/b/2", "a/c/3"])]
    assert not [*tmp_path.iterdir()]


def test_leftover_temp_files_are_hidden_from_listings_and_deleted_when_old(tmp_path: Path) -> None:
    bucket = open_bucket(str(tmp_path))
    bucket.create("log/1", b"data")
    recent, abandoned = (tmp_path / "log" / f".{digit * 32}.tmp" for digit in "01")
    recent.touch()
    abandoned.touch()
    os.utime(abandoned, (0, 0))
    assert names(bucket) == ["log/1"]
    bucket.delete(["log/1"])
    assert [*(tmp_path / "log").iterdir()] == [recent]


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("root", ["file", "file/jobs", "unmounted", "unmounted/jobs"])
def test_unusable_directory_raises_archive_unavailable(tmp_path: Path, root: str, operation: str) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "unmounted").symlink_to(tmp_path / "nowhere")
    with pytest.raises(ArchiveUnavailable, match=root):
        OPERATIONS[operation](open_bucket(str(tmp_path / root)))


def test_listing_an_unreadable_directory_raises_archive_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(path: Path) -> None:  # file modes do not restrict root
        raise PermissionError(13, "Permission denied")

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", deny)
        with pytest.raises(ArchiveUnavailable, match="Permission denied"):
            names(open_bucket(str(tmp_path)))


def test_object_name_with_path_traversal_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="not an object name"):
        open_bucket(str(tmp_path / "jobs")).create("../other", b"data")


# --- S3 ---------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
def test_wrong_credentials_are_reported_without_their_values(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, variable: str, operation: str
) -> None:
    monkeypatch.setenv(variable, "WRONGCREDENTIAL")
    with pytest.raises(ArchiveUnavailable, match=r"403.*Check the credentials") as caught:
        OPERATIONS[operation](open_bucket(s3.url("denied")))
    for secret in ("WRONGCREDENTIAL", s3.env["AWS_ACCESS_KEY_ID"], s3.env["AWS_SECRET_ACCESS_KEY"], "\n"):
        assert secret not in str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize("operation", ["list", "read", "delete"])  # SeaweedFS creates a bucket on the first write
def test_missing_s3_bucket_raises_archive_unavailable(s3: S3Server, operation: str) -> None:
    with pytest.raises(ArchiveUnavailable, match="the bucket does not exist"):
        OPERATIONS[operation](open_bucket("s3://missing/jobs"))


@pytest.mark.long
def test_a_large_file_is_uploaded_in_parts_and_streamed_back(s3: S3Server, tmp_path: Path) -> None:
    bucket, data = CloudBucket(s3.url("large")), os.urandom(2 * PART_BYTES + 1)
    (tmp_path / "file").write_bytes(data)
    bucket.upload("file", tmp_path / "file")
    assert b"".join(bucket.stream("file") or ()) == data
    assert bucket.stream("missing") is None


@pytest.mark.long
def test_s3_bucket_raises_during_an_outage_and_works_again_afterwards(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = open_bucket(s3.url("outage"))
    bucket.create("kept", b"data")
    with monkeypatch.context() as patch, s3.paused():
        patch.setattr("rayraft.archive.cloud_bucket.RESPONSE_TIMEOUT_SECONDS", 0.2)
        with pytest.raises(ArchiveUnavailable, match="timed out"):
            names(open_bucket(bucket.url))
    s3.stop()
    for operation in OPERATIONS.values():
        with pytest.raises(ArchiveUnavailable, match="connection refused"):
            operation(bucket)
    s3.start()
    assert bucket.read("kept") == b"data"
    assert not bucket.create("kept", b"other")


# --- Azure ------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("operation", ["list", "read", "create"])  # a batch of deletes reports only missing objects
def test_missing_azure_container_raises_a_permanent_error(azure_url: str, operation: str) -> None:
    with pytest.raises(ArchiveUnavailable, match="the bucket does not exist") as caught:
        OPERATIONS[operation](open_bucket("az://missing/jobs"))
    assert failure_of(caught.value) is StoreFailure.PERMANENT


@pytest.mark.long
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_wrong_account_key_is_reported_without_its_value(
    azure_url: str, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "WRONGACCOUNTKEY0")
    with pytest.raises(ArchiveUnavailable, match=r"403.*Check the credentials") as caught:
        OPERATIONS[operation](open_bucket(azure_url))
    assert "WRONGACCOUNTKEY0" not in str(caught.value)
    assert failure_of(caught.value) is StoreFailure.PERMANENT
