"""Storage locations have one spelling, and invalid ones are rejected without revealing credentials."""

from pathlib import Path

import pytest

from rayraft.archive.urls import is_url, normalize_url
from rayraft.errors import BadConfiguration


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("S3://bucket/Jobs//", "s3://bucket/Jobs"),
        ("gs://bucket/", "gs://bucket"),
        ("az://container/a b/é@1", "az://container/a b/é@1"),
        ("abfss://data@account.dfs.core.windows.net/jobs", "abfss://data@account.dfs.core.windows.net/jobs"),
        ("file:///mnt/a%20b/", "/mnt/a b"),
        (Path("/mnt/jobs"), "/mnt/jobs"),
        ("jobs/", str(Path.cwd() / "jobs")),
        ("~/jobs", str(Path.home() / "jobs")),
    ],
    ids=range(8),
)
def test_storage_path_or_url_is_normalized_to_a_canonical_form(given: object, expected: str) -> None:
    assert normalize_url(given) == normalize_url(expected) == expected
    assert is_url(expected) != expected.startswith("/")


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (b"hunter2", "str or Path"),
        (" ", "empty"),
        ("s3://bucket/jobs\n", "control character"),
        (Path("s3://key:hunter2@bucket/jobs"), "Pass a URL as a str"),
        ("https://key:hunter2@host/jobs", "not supported"),
        ("s3://key:hunter2@bucket/jobs", "password"),
        ("s3://key:hunter2/more@bucket/jobs", "password"),
        ("az://hunter2@container/jobs", "password"),
        ("az://container/jobs?sig=hunter2", "query"),
        ("s3:///jobs", "bucket name"),
        ("s3://bucket/a//b", "empty"),
        ("s3://bucket/../b", "'..'"),
        ("file://host/jobs", "absolute path"),
    ],
)
def test_invalid_storage_url_is_rejected_without_revealing_credentials(given: object, reason: str) -> None:
    with pytest.raises(BadConfiguration, match=reason) as caught:
        normalize_url(given)
    assert "hunter2" not in str(caught.value)
