"""Check that a URL has the layout of the object that is about to use it, and does not overlap another archive."""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import PurePosixPath

from rayraft.archive.bucket import Bucket
from rayraft.archive.bundles import parse_bundle_name
from rayraft.archive.chain import Chain
from rayraft.archive.records import LOG_DIRECTORY, RecordHeader, record_number, snapshot_index
from rayraft.archive.urls import is_bucket_root, is_url
from rayraft.errors import ArchiveUnavailable, DamagedArchive, WrongArchive

MAX_LISTED_OBJECTS = 2_000  # the locations around an archive may hold any amount of other data
CREATION_SECONDS = 3.0  # another `start` stores the initial class just before the first record
_SHARD = re.compile(r"shard-\d+")
_FIRST_SHARD = "shard-0"


def check_layout(open_bucket: Callable[[str], Bucket], url: str, *, is_shard: bool) -> None:
    """Raise WrongArchive unless a new archive can be created at ``url``, which has no records.

    The ``url`` of a shard is a subdirectory of its object's. Raises ArchiveUnavailable or DamagedArchive.
    """
    for own in (url,) if is_shard else (url, f"{url}/{_FIRST_SHARD}"):
        _check_log_is_not_lost(Chain(open_bucket(own)))
    directory = ""
    if is_shard:
        url, _, directory = url.rpartition("/")
    bucket = open_bucket(url)
    if is_shard and _has_records(bucket):
        if directory != _FIRST_SHARD:
            return  # an object that is sharded online keeps its first shard at its own URL
        raise WrongArchive(f"{url} is the archive of an object without shards. Give each object its own archive")
    if not is_shard and _has_records(bucket, f"{_FIRST_SHARD}/"):
        raise WrongArchive(f"{url} is the archive of an object with shards. Give each object its own archive")
    if is_shard and _has_records(bucket, f"{_FIRST_SHARD}/"):
        return  # the object has this URL already
    for stored in islice(bucket.list(""), MAX_LISTED_OBJECTS):
        *parents, log, high, low = ["", "", *stored.name.split("/")]
        inner = "/".join(parents[2:])
        if inner and record_number(f"{log}/{high}/{low}") is not None and not (is_shard and _SHARD.fullmatch(inner)):
            raise WrongArchive(f"{url} contains another archive, {url}/{inner}. Choose a location next to that one")
    for parent in _parents(url):
        with suppress(ArchiveUnavailable):  # the credentials may be limited to the URL
            if any(_has_records(open_bucket(parent), prefix) for prefix in ("", f"{_FIRST_SHARD}/")):
                raise WrongArchive(f"{url} is inside another archive, {parent}. Choose a location next to that one")


def check_shard_number(url: str, head: RecordHeader, number: int) -> None:
    """Raise WrongArchive if the archive in the place of shard ``number`` is another shard's."""
    if head.group.partition("#")[2] not in ("", str(number)):
        raise WrongArchive(
            f"{url} is the archive of {head.group!r}, not of shard {number}. Move it to its own directory"
        )


def has_remains(bucket: Bucket) -> bool:
    """Return whether a location without records has other objects of an archive."""
    names = (stored.name for stored in islice(bucket.list(""), MAX_LISTED_OBJECTS))
    return any(snapshot_index(name) is not None or parse_bundle_name(name) for name in names)


def _check_log_is_not_lost(chain: Chain) -> None:
    if not has_remains(chain.bucket):
        return
    deadline = time.monotonic() + CREATION_SECONDS
    while chain.newest_object() is None:
        if time.monotonic() >= deadline:
            raise DamagedArchive(
                f"{chain.url} has snapshots, but its {LOG_DIRECTORY}/ is missing. Recover that from the store's "
                f"versioning or a copy. To start a new archive there instead, delete {chain.url}"
            )
        time.sleep(CREATION_SECONDS / 10)


def _has_records(bucket: Bucket, prefix: str = "") -> bool:
    listed = islice(bucket.list(prefix + LOG_DIRECTORY), MAX_LISTED_OBJECTS)
    return any(record_number(stored.name.removeprefix(prefix)) is not None for stored in listed)


def _parents(url: str) -> Iterator[str]:
    if not is_url(url):
        yield from map(str, PurePosixPath(url).parents)
    while is_url(url) and not is_bucket_root(url):
        yield (url := url.rpartition("/")[0])
