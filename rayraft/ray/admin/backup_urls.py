"""Move backups between object storage and a local staging directory.

A group's backup is one object. A sharded object's backup is a prefix with one object per shard.
"""

import contextlib
import re
import secrets
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from rayraft.archive.bucket import StoredObject
from rayraft.archive.cloud_bucket import CloudBucket
from rayraft.archive.retrying import RetryingBucket
from rayraft.archive.urls import is_bucket_root, open_parent, url_or_path
from rayraft.errors import ArchiveUnavailable, BadConfiguration, DamagedBackup, RayraftError
from rayraft.sharding.layout import SHARD_DIRECTORY_PREFIX
from rayraft.storage.backup import SIGNATURE, check_replaceable
from rayraft.storage.files import private_opener
from rayraft.storage.space import translate_disk_errors

SHARD_BACKUP_NAME = re.compile(rf"{SHARD_DIRECTORY_PREFIX}\d+-of-(\d{{1,4}})\.backup")
_SPARE_COPY_NAME = re.compile(rf"replacement-[0-9a-f]{{8}}/{SHARD_BACKUP_NAME.pattern}")


@contextlib.contextmanager
def uploading_file(url: str) -> Iterator[Path]:
    """Yield a temporary path. Its file replaces the object at ``url`` unless the block raises."""
    bucket, name = open_parent(url)
    if _list_matching(CloudBucket(url), SHARD_BACKUP_NAME):  # also detects an unusable store before a long backup
        raise BadConfiguration(f"{url} contains the backup of a sharded object: pass another URL")
    check_replaceable(url, RetryingBucket(bucket).read(name, len(SIGNATURE)) or b"")
    with _staging_directory() as directory:
        yield directory / name
        bucket.upload(name, directory / name)


@contextlib.contextmanager
def uploading_shards(url: str) -> Iterator[Path]:
    """Yield a temporary directory. Its files replace the backup below ``url`` unless the block raises.

    The old objects are deleted first, so a failure leaves an incomplete set, which is rejected, and never a mix. A
    spare copy of the new set is uploaded before that, so that the store always has a complete backup if it had one.
    """
    bucket = CloudBucket(url)
    if not _list_matching(bucket, SHARD_BACKUP_NAME) and _is_file(url):
        raise BadConfiguration(
            f"{url} is an object, but the backup of a sharded object needs a prefix: pass another URL"
        )
    with _staging_directory() as directory:
        yield directory
        files, advice = sorted(directory.iterdir()), ""
        if old := _list_matching(bucket, SHARD_BACKUP_NAME):
            spare = f"replacement-{secrets.token_hex(4)}"
            _upload_all(bucket, f"{spare}/", files)
            advice = f". A complete copy of the new backup is at {url}/{spare}"
        try:
            bucket.delete([each.name for each in old])
            _upload_all(bucket, "", files)
        except ArchiveUnavailable as error:
            raise ArchiveUnavailable(f"{error}{advice}") from None
    with contextlib.suppress(ArchiveUnavailable):  # the backup is complete, and the next one tries again
        bucket.delete([each.name for each in _list_matching(bucket, _SPARE_COPY_NAME)])


@contextlib.contextmanager
def downloaded(url: str) -> Iterator[Path]:
    """Yield a temporary copy of the backup at ``url``. Errors from the block name the URL instead of the copy."""
    bucket, name = CloudBucket(url), ""
    shards = _list_matching(bucket, SHARD_BACKUP_NAME)
    if not shards:
        if not _is_file(url):
            raise DamagedBackup(f"there is no backup at {url}: pass the URL that the backup was written to")
        bucket, name = open_parent(url)
    with _staging_directory() as directory:
        for each in [shard.name for shard in shards] or [name]:
            RetryingBucket(bucket).retry(partial(_download, bucket, each, directory / each))
        if shards and _list_matching(bucket, SHARD_BACKUP_NAME) != shards:
            raise DamagedBackup(f"the backup at {url} was replaced during the download: try again")
        try:
            yield directory / name
        except RayraftError as error:
            error.args = tuple(
                arg.replace(str(directory), bucket.url) if isinstance(arg, str) else arg for arg in error.args
            )
            raise


@contextlib.contextmanager
def local_backup(source: str | Path) -> Iterator[Path]:
    """Yield a backup's local file or directory. A URL is downloaded to a temporary one, which is deleted on exit.

    Raises DamagedBackup if the URL has no backup, and ArchiveUnavailable if the store cannot be read.
    """
    location = url_or_path(source)
    if isinstance(location, Path):
        yield location.expanduser()
    else:
        with downloaded(location) as path:
            yield path


def _list_matching(bucket: CloudBucket, pattern: re.Pattern[str]) -> list[StoredObject]:
    return [each for each in RetryingBucket(bucket).list("") if pattern.fullmatch(each.name)]


def _is_file(url: str) -> bool:
    """Return whether ``url`` is an object with content. Some stores present a prefix as an empty object."""
    if is_bucket_root(url):
        return False
    bucket, name = open_parent(url)
    return bool(RetryingBucket(bucket).read(name, 1))


def _upload_all(bucket: CloudBucket, prefix: str, files: Sequence[Path]) -> None:
    for file in files:
        bucket.upload(prefix + file.name, file)


def _download(bucket: CloudBucket, name: str, path: Path) -> None:
    if (chunks := bucket.stream(name)) is None:
        raise DamagedBackup(f"{bucket.url}/{name} was deleted during the download: try again")
    with translate_disk_errors(path), open(path, "wb", opener=private_opener) as file:
        file.writelines(chunks)


@contextlib.contextmanager
def _staging_directory() -> Iterator[Path]:
    with translate_disk_errors(tempfile.gettempdir()):
        staging = tempfile.TemporaryDirectory(prefix="rayraft-backup-")
    with staging:
        yield Path(staging.name)
