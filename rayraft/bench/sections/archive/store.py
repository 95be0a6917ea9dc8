"""Choose the object store for the `archive` section, and clean up after it."""

import contextlib
import secrets
import sys
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from rayraft.archive.urls import is_url, open_bucket
from rayraft.bench.plan import Plan
from rayraft.bench.scratch import call_after_groups_end, scratch_directory
from rayraft.lab.janitor import Janitor
from rayraft.lab.local_ray import starts_ray
from rayraft.lab.s3_server import DIRECTORY_LABEL, SEAWEEDFS_LABEL, can_run_s3_server, local_s3_server


@contextlib.contextmanager
def with_archive_store(plan: Plan, sections: Collection[str], address: str | None) -> Iterator[Plan]:
    """Yield a plan whose archive is a local S3 server, if one is needed and can be used.

    Enter this before Ray starts, because the nodes inherit the server's address and credentials from Ray.
    """
    if "archive" not in sections or plan.archive or not starts_ray(address) or not can_run_s3_server():
        yield plan
        return
    with replace(plan.disks, keep=False).directory() as directory, local_s3_server(directory) as server:
        yield replace(plan, archive=server.url(), archive_label=SEAWEEDFS_LABEL)


def store_label(plan: Plan) -> str:
    return plan.archive_label or plan.archive or DIRECTORY_LABEL


@contextlib.contextmanager
def scratch_archive(plan: Plan) -> Iterator[str]:
    """Yield a new URL in the plan's store, and delete the objects below it on exit."""
    if plan.archive is None or not is_url(plan.archive):
        parent = plan.disks.data_dir if plan.archive is None else Path(plan.archive)
        with scratch_directory(parent, keep=plan.disks.keep) as directory:
            yield str(directory)
        return
    url = open_bucket(f"{plan.archive}/rayraft-bench-{secrets.token_hex(8)}").url
    with contextlib.ExitStack() as stack:
        if not plan.disks.keep:
            if plan.archive_label != SEAWEEDFS_LABEL:  # that server's directory is deleted as a whole
                code = f"from {__name__} import delete_objects; delete_objects({url!r})"
                stack.enter_context(Janitor()).run_if_orphaned([sys.executable, "-c", code])
                call_after_groups_end(partial(delete_objects, url))
            stack.callback(delete_objects, url)
        yield url


def delete_objects(url: str) -> None:
    bucket = open_bucket(url)
    bucket.delete([each.name for each in bucket.list("")])
