"""Write, read and delete spilled results in a directory or in object storage. A location is a path or a URL."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

from rayraft.archive.cloud_bucket import CloudBucket
from rayraft.archive.urls import is_url
from rayraft.errors import ArchiveUnavailable, BadConfiguration, Unreadable
from rayraft.storage.files import make_directory, write_file


def write_result(spill_dir: str, name: str, data: bytes) -> str:
    """Store a result durably and return its location. Raise OSError, ArchiveUnavailable or BadConfiguration."""
    if is_url(spill_dir):
        _bucket(spill_dir).upload(name, data)
        return f"{spill_dir}/{name}"
    path = Path(spill_dir, name)
    make_directory(path.parent)
    write_file(path, data)
    return str(path)


def read_result(location: str) -> bytes:
    """Return a stored result. Raise Unreadable if it is missing or inaccessible."""
    if not is_url(location):
        try:
            return Path(location).read_bytes()
        except OSError as error:
            raise Unreadable(f"{error}. Every machine that executes the run needs the same spill_dir") from error
    spill_dir, _, name = location.rpartition("/")
    try:
        content = _bucket(spill_dir).read(name)
    except (ArchiveUnavailable, BadConfiguration) as error:
        raise Unreadable(str(error)) from None
    if content is None:
        raise Unreadable(f"{location} does not exist")
    return content


def delete_results(locations: Iterable[str]) -> None:
    """Delete stored results, skipping those that are not accessible from this machine."""
    objects = defaultdict[str, list[str]](list)
    for location in locations:
        if is_url(location):
            spill_dir, _, name = location.rpartition("/")
            objects[spill_dir].append(name)
        else:
            with contextlib.suppress(OSError):
                os.unlink(location)
    for spill_dir, names in objects.items():
        with contextlib.suppress(ArchiveUnavailable, BadConfiguration):
            _bucket(spill_dir).delete(names)


def _bucket(url: str) -> CloudBucket:
    return _cached_bucket(url, hash(frozenset(os.environ.items())))


@lru_cache(maxsize=16)
def _cached_bucket(url: str, environment_hash: int) -> CloudBucket:
    """Reuse connections and temporary credentials until the environment changes."""
    return CloudBucket(url)
