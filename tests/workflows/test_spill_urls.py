"""Results that spill to object storage are verified and deleted like those in a directory."""

from pathlib import Path
from typing import Any

import pytest

from rayraft.archive.cloud_bucket import CloudBucket
from rayraft.errors import ArchiveUnavailable, BadCall, Unreadable
from rayraft.lab.s3_server import S3Server
from rayraft.workflows.flow import Flow
from rayraft.workflows.outcomes import SPILL_THRESHOLD_BYTES, read_spilled, remove_files, spill, spilled_files
from rayraft.workflows.steps import step
from tests.coordination.support import Processes
from tests.workflows.support import anew, crash, large, log, sizes  # noqa: F401 (anew is a fixture)


@pytest.mark.long
def test_spilled_results_stay_in_s3_until_the_run_succeeds(processes: Processes, s3: S3Server) -> None:
    _, coord = processes.new()
    bucket = CloudBucket(s3.url("spilled"))
    run = Flow(coord, "sizes", sizes, f"{bucket.url}/")
    crash(run, before="end")
    assert len([*bucket.list("")]) == 2
    assert run.result() == [17 << 20, 1 << 20, 5]
    assert log == [17 << 20, 1 << 20, 5, "end"]
    assert not [*bucket.list("")]


@pytest.mark.long
def test_reading_a_corrupt_missing_or_forbidden_result_from_s3_raises_unreadable(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = CloudBucket(s3.url("verified"))
    reference = spill(bytes(SPILL_THRESHOLD_BYTES), bucket.url)
    (stored,) = bucket.list("")
    bucket.upload(stored.name, b"other")
    with pytest.raises(Unreadable, match=f"{bucket.url}/{stored.name} is damaged"):
        read_spilled(reference)
    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        with pytest.raises(Unreadable, match="403"):
            read_spilled(reference)
        remove_files(spilled_files([reference]))
    remove_files(spilled_files([reference]))
    with pytest.raises(Unreadable, match="does not exist"):
        read_spilled(reference)


def spill_one(url: str) -> Any:
    return large.options(spill_dir=url)(1 << 20)


@pytest.mark.long
def test_a_failed_upload_fails_the_step(processes: Processes, s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(ArchiveUnavailable, match="403"):
        Flow(processes.new()[1], "denied", spill_one, s3.url("denied")).result()


@pytest.mark.parametrize("location", ["ftp://host/runs", Path("s3://bucket/runs"), "s3://key:secret@bucket", 7])
def test_invalid_spill_dir_is_rejected_when_the_step_is_defined(location: Any) -> None:
    with pytest.raises(BadCall, match="spill_dir must be"):
        step(spill_dir=location)(print)
