import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import rayraft
from rayraft.archive.options import archive_settings, unnamed_settings


@pytest.mark.parametrize(
    "option",
    [{"retention_days": 0}, {"retention_days": "7"}, {"max_backlog_bytes": -1}, {"interval_s": float("nan")}],
)
def test_invalid_option_raises_an_error_that_names_it(option: dict[str, Any]) -> None:
    with pytest.raises(rayraft.BadConfiguration, match=next(iter(option))):
        rayraft.Archive("s3://bucket/jobs", **option)


def test_the_default_retention_is_a_week() -> None:
    settings = archive_settings("s3://bucket/jobs/")
    assert (settings.url, settings.retention) == ("s3://bucket/jobs", 7 * 24 * 3600)


def test_only_explicitly_passed_options_override_archive_settings() -> None:
    url = "s3://bucket/jobs"
    assert rayraft.Archive(url).retention_days == 7.0
    assert unnamed_settings(url) == {"retention", "max_backlog_bytes", "interval"}
    assert unnamed_settings(rayraft.Archive(url, retention_days=7.0)) == {"max_backlog_bytes", "interval"}
    sent = pickle.loads(pickle.dumps(replace(rayraft.Archive(url), interval_s=2)))
    assert unnamed_settings(sent) == {"retention", "max_backlog_bytes"}


def test_an_archive_inside_the_data_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="inside data_dir"):
        rayraft.start(rayraft.KeyValue, name="kv", data_dir=tmp_path, archive=tmp_path / "archive")
