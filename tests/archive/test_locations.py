"""Whole archives on real stores: next to or inside one another, and copied by another tool."""

import os
import secrets
import shutil
import subprocess
from pathlib import Path

import pytest

from rayraft.archive.bucket import Bucket
from rayraft.archive.chain import Chain
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.lab.s3_server import S3Server
from tests.archive.support import History, Open, names, open_at  # noqa: F401


def write_history(root: Path, group: str, snapshots: int) -> History:
    history = History(root, group)
    for _ in range(snapshots):
        history.segments(2)
        history.snapshot()
    history.segments(1)
    return history


def move_to(history: History, bucket: Bucket) -> None:
    for name in names(source := history.chain.bucket):
        assert bucket.create(name, source.read(name) or b"")
    history.chain = Chain(bucket)


@pytest.mark.parametrize("other", ["kv2", "kv/log", "kv/snapshots", "kv/sub"])
def test_archives_with_a_common_prefix_do_not_affect_each_other(open_at: Open, tmp_path: Path, other: str) -> None:  # noqa: F811
    outer, inner = write_history(tmp_path / "a", "outer", 2), write_history(tmp_path / "b", "inner", 3)
    move_to(inner, open_at(other))
    assert Chain(open_at("kv")).head() is None
    move_to(outer, open_at("kv"))
    for expiring, kept in ((outer, inner), (inner, outer)):
        assert expiring.chain.head() == expiring.head
        before = names(expiring.chain.bucket)
        expiring.expire(before_record=expiring.head.number)
        assert set(before) - set(names(expiring.chain.bucket))
        assert kept.chain.head() == kept.head
        assert (kept.damage(), expiring.damage()) == ({}, {})


@pytest.mark.long
def test_archive_copied_with_rclone_passes_verification(s3: S3Server, tmp_path: Path) -> None:
    if shutil.which("rclone") is None:
        pytest.skip("rclone is not installed")
    remote = {
        "RCLONE_CONFIG": os.devnull,
        "RCLONE_S3_PROVIDER": "SeaweedFS",
        "RCLONE_S3_ENDPOINT": s3.endpoint,
        "RCLONE_S3_ACCESS_KEY_ID": s3.env["AWS_ACCESS_KEY_ID"],
        "RCLONE_S3_SECRET_ACCESS_KEY": s3.env["AWS_SECRET_ACCESS_KEY"],
        "RCLONE_S3_DIRECTORY_MARKERS": "true",  # empty objects that are no part of the archive
    }
    history = write_history(tmp_path / "original", "kv", 2)
    source, prefix = str(history.root), secrets.token_hex(4)
    for url in (s3.url(f"{prefix}/first"), s3.url(f"{prefix}/second"), str(tmp_path / "last")):
        target = url.replace("s3://", ":s3:")
        subprocess.run(["rclone", "copy", source, target], env=remote | {"PATH": os.environ["PATH"]}, check=True)
        source, history.chain = target, Chain(open_bucket(url))
        assert history.chain.head() == history.head
        assert not verify_archive(history.chain).damage
        history.segments(1)  # a group can continue from the copy
