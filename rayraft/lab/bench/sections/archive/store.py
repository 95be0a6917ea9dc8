"""Choose the object store for the `archive` section, and clean up after it."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
from collections.abc import Collection, Iterator
from dataclasses import replace

import ray

from rayraft.archive.urls import is_url, open_bucket
from rayraft.lab.bench.plan import Plan
from rayraft.lab.scratch_store import DIRECTORY_LABEL, SEAWEEDFS_LABEL, can_run_s3_server, local_s3_server


@contextlib.contextmanager
def with_archive_store(plan: Plan, sections: Collection[str], address: str | None) -> Iterator[Plan]:
    """Yield a plan whose archive is a local S3 server, if one is needed and can be used.

    Enter this before Ray starts, because the nodes inherit the server's address and credentials from Ray.
    """
    starts_ray = not ray.is_initialized() and (address or os.environ.get("RAY_ADDRESS") or "local") == "local"
    if "archive" not in sections or plan.archive or not starts_ray or not can_run_s3_server():
        yield plan
        return
    with replace(plan.disks, keep=False).directory() as directory, local_s3_server(directory) as server:
        yield replace(plan, archive=server.url(), archive_label=SEAWEEDFS_LABEL)


def store_label(plan: Plan) -> str:
    return plan.archive_label or plan.archive or DIRECTORY_LABEL


@contextlib.contextmanager
def scratch_archive(plan: Plan) -> Iterator[str]:
    """Yield a new URL in the plan's store, and delete the objects below it on exit."""
    if plan.archive is None:
        with plan.disks.directory() as directory:
            yield str(directory)
        return
    bucket = open_bucket(f"{plan.archive}/rayraft-bench-{secrets.token_hex(8)}")
    try:
        yield bucket.url
    finally:
        if not plan.disks.keep:
            bucket.delete([each.name for each in bucket.list("")])
            if not is_url(bucket.url):
                shutil.rmtree(bucket.url, ignore_errors=True)
