"""Synthesize a directory archive with a long history, and count the requests that restoring it takes."""

import itertools
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from msgspec import structs

from rayraft.archive.bucket import StoredObject
from rayraft.archive.chain import Chain
from rayraft.archive.cloud_bucket import PAGE_SIZE
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.records import SNAPSHOT_DIRECTORY, RecordHeader, RecordKind, encode_record, record_name
from rayraft.archive.restoring import RestorePoint, archived_entries, point_of
from rayraft.errors import DamagedArchive


def newest_header(chain: Chain) -> RecordHeader:
    if (head := chain.head()) is None:
        raise DamagedArchive(f"{chain.url} is empty: check that every machine sees the same store")
    return head


def newest_point(chain: Chain) -> RestorePoint:
    return point_of(chain.url, newest_header(chain))


def lengthen_history(source: Path, target: Path, records: int) -> None:
    """Copy an archive, and insert ``records`` empty segments after its first record. Nothing is synced."""
    chain = Chain(DirectoryBucket(str(source)))
    first = chain.header(0)
    shutil.copytree(source / SNAPSHOT_DIRECTORY, target / SNAPSHOT_DIRECTORY)

    def write(number: int, data: bytes) -> None:
        path = f"{target}/{record_name(number)}"  # a Path would double the time
        if not os.path.isdir(parent := path.rpartition("/")[0]):
            os.makedirs(parent)
        with open(path, "wb", buffering=0) as file:
            file.write(data)

    write(0, encode_record(first))
    for number in range(1, records + 1):
        write(number, encode_record(structs.replace(first, number=number, kind=RecordKind.SEGMENT)))
    for header, entries in chain.records(range(1, newest_header(chain).number + 1)):
        names = ("number", "claim", "previous_claim", "first_segment", "last_segment")
        shifted = {name: number + records for name in names if (number := getattr(header, name))}
        write(shifted["number"], encode_record(structs.replace(header, **shifted), entries))


class RecordingBucket(DirectoryBucket):
    """Records each read, and each page of a listing as an object store would return it."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.requests: list[str] = []  # appending is thread-safe

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self.requests.append(name)
        return super().read(name, length)

    def list(self, directory: str) -> Iterator[StoredObject]:
        for count, stored in enumerate(super().list(directory)):
            if count % PAGE_SIZE == 0:
                self.requests.append(directory)
            yield stored


def count_restore_requests(directory: Path) -> int:
    """Return the number of requests to find the newest state and download one replica of it."""
    chain = Chain(bucket := RecordingBucket(str(directory)))
    point = newest_point(chain)
    chain.content(point.base.class_name)
    for _ in itertools.chain(chain.snapshot_parts(point.base), archived_entries(chain, point)):
        pass
    return len(bucket.requests)
