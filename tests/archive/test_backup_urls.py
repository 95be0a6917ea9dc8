"""Backups in object storage."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import rayraft
from rayraft.archive.cloud_bucket import CloudBucket
from rayraft.cli import app
from rayraft.errors import ArchiveUnavailable, BadConfiguration, DamagedBackup
from rayraft.lab.s3_server import S3Server
from rayraft.ray.admin.backup_urls import local_backup
from rayraft.ray.sharding.backups import replacing_backup, verify_complete
from tests.archive.support import names
from tests.ray.sharding.support import write


def upload_set(url: str, scratch: Path, *groups: str) -> None:
    with replacing_backup(url, len(groups)) as files:
        for file, group in zip(files, groups, strict=True):
            file.write_bytes(write(scratch / "backup", group).read_bytes())


def groups_at(url: str) -> list[str]:
    with local_backup(url) as path:
        groups = [header.group for header in verify_complete(path).values()]
    assert not path.exists()
    return groups


@pytest.mark.long
def test_uploading_a_sharded_backup_replaces_all_files_of_the_previous_backup_at_the_url(
    s3: S3Server, tmp_path: Path
) -> None:
    url = s3.url("replaced")
    upload_set(url, tmp_path, "old#0", "old#1", "old#2")
    upload_set(url, tmp_path, "new#0", "new#1")
    assert groups_at(url) == ["new#0", "new#1"]
    assert names(CloudBucket(url)) == ["shard-0-of-2.backup", "shard-1-of-2.backup"]
    with pytest.raises(DamagedBackup, match=f"only shard 1 of 'new'.* its directory, {url}$"):
        groups_at(f"{url}/shard-1-of-2.backup")


@pytest.mark.long
def test_failed_backup_overwrite_raises_an_error_with_the_url_of_a_complete_copy(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, upload = s3.url("interrupted"), CloudBucket.upload
    upload_set(url, tmp_path, "old#0", "old#1")

    def fail_last(bucket: CloudBucket, name: str, content: Path) -> None:
        if name == "shard-1-of-2.backup":
            raise ArchiveUnavailable("the store is down")
        upload(bucket, name, content)

    monkeypatch.setattr(CloudBucket, "upload", fail_last)
    with pytest.raises(ArchiveUnavailable, match="A complete copy") as caught:
        upload_set(url, tmp_path, "new#0", "new#1")
    with pytest.raises(DamagedBackup, match=f"{url} is an incomplete backup"):
        groups_at(url)
    assert groups_at(str(caught.value).split()[-1]) == ["new#0", "new#1"]


@pytest.mark.long
def test_a_missing_or_damaged_backup_is_reported_by_its_url(s3: S3Server) -> None:
    CloudBucket(s3.url("damaged")).create("file", b"not a backup")
    for prefix in ("", "nothing", "damaged"):
        with pytest.raises(DamagedBackup, match=f"no backup at {s3.url(prefix)}"):
            groups_at(s3.url(prefix))
    with pytest.raises(DamagedBackup, match=f"{s3.url('damaged/file')} is not a rayraft backup"):
        groups_at(s3.url("damaged/file"))
    with pytest.raises(ArchiveUnavailable, match="bucket does not exist"):
        groups_at("s3://missing/file")


def test_backup_at_an_s3_url_can_be_restored_as_a_new_group(
    s3: S3Server, start_group: Callable[..., Any], tmp_path: Path
) -> None:
    url, old = s3.url("backups/kv"), start_group(rayraft.KeyValue, "kv", nodes=1)
    old.put("key", "value")
    for prefix in (f"{url}/", s3.url()):
        with pytest.raises(BadConfiguration, match="add the name"):
            old.cluster.backup(prefix)
    old.cluster.backup(url)
    outputs = [CliRunner().invoke(app, [*command, url, "--json"]) for command in (["backup", "kv"], ["backup-info"])]
    old.cluster.shutdown()
    assert [each.exit_code for each in outputs] == [0, 0]
    assert outputs[0].stdout == outputs[1].stdout
    assert json.JSONDecoder().raw_decode(outputs[0].stdout)[0]["file"].startswith(url)
    start_group.names.append("kv-copy")  # type: ignore[attr-defined]
    new = rayraft.restore(url, name="kv-copy", nodes=1, data_dir=tmp_path / "copy", supervise=False)
    assert new.get("key") == "value"
