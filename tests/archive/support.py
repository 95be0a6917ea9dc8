"""Helpers shared by the archive tests: buckets, handwritten histories and mounts."""

import contextlib
import io
import secrets
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rayraft.archive.bucket import Bucket
from rayraft.archive.chain import Chain
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.ownership import create_archive
from rayraft.archive.records import ArchivedSnapshot, RecordKind, encode_record
from rayraft.archive.upload.retention import Cleanup
from rayraft.archive.urls import open_bucket
from rayraft.archive.verification import verify_archive
from rayraft.raft.types import Entry, EntryKind, SnapshotMeta
from rayraft.storage.snapshot.file_format import write_snapshot

Open = Callable[[str], Bucket]
OPERATIONS: dict[str, Callable[[Bucket], object]] = {
    "list": lambda bucket: [*bucket.list("")],
    "read": lambda bucket: bucket.read("a"),
    "delete": lambda bucket: bucket.delete(["a"]),
    "create": lambda bucket: bucket.create("a", b"data"),
}


@pytest.fixture(params=["directory", *(pytest.param(store, marks=pytest.mark.long) for store in ("s3", "azure"))])
def open_at(request: pytest.FixtureRequest, tmp_path: Path) -> Open:
    if request.param == "s3":
        root = request.getfixturevalue("s3").url(secrets.token_hex(4))
    else:
        root = request.getfixturevalue("azure_url") if request.param == "azure" else tmp_path
    return lambda prefix: open_bucket(f"{root}/{prefix}")


def names(bucket: Bucket, directory: str = "") -> list[str]:
    return [each.name for each in bucket.list(directory)]


START = 1_700_000_000.0  # 2023-11-14 22:13:20 UTC
NOT_A_PICKLE = b"loading this would fail"


class History:
    """Writes an archive with one record per second."""

    def __init__(self, root: Path, group: str = "kv", *, is_new: bool = True) -> None:
        self.root, self.chain = root, Chain(DirectoryBucket(str(root)))
        head = create_archive(self.chain, group, "id", START, "KeyValue", NOT_A_PICKLE if is_new else None, 7)
        assert head is not None
        self.head = head

    def append(self, kind: RecordKind = RecordKind.NOTE, entries: Any = (), **changes: Any) -> None:
        self.head = self.head.successor(kind, **{"time": self.head.time + 1, "retention": 86_400.0, **changes})
        assert self.chain.append(self.head.number, encode_record(self.head, entries))

    def segments(self, count: int, skip: int = 0) -> None:
        for _ in range(count):
            first, number = self.head.last_index + 1 + skip, self.head.number + 1
            entries = [Entry(index, 1, EntryKind.COMMAND, NOT_A_PICKLE) for index in (first, first + 1)]
            span = {"first_segment": self.head.first_segment or number, "last_segment": number}
            self.append(RecordKind.SEGMENT, entries, last_index=first + 1, **span)

    def snapshot(self, skip: int = 0, **changes: Any) -> ArchivedSnapshot:
        file, index = io.BytesIO(), self.head.last_index + skip
        size = write_snapshot(file, SnapshotMeta(index, 1), lambda content: content.writelines([bytes(200)]))
        base = ArchivedSnapshot(index, 1, self.head.claim, size, 100)
        for number, name in enumerate(base.part_names):
            self.chain.store(name, file.getvalue()[number * 100 : number * 100 + 100])
        self.chain.store(base.class_name, NOT_A_PICKLE)
        self.append(base=base, first_segment=0, last_index=index, **changes)
        return base

    def expire(self, before_record: int) -> None:
        cleanup = Cleanup(self.chain, self.chain.header(before_record))
        self.append(**cleanup.changes)
        while not cleanup.step(self.head):
            pass
        self.append(**cleanup.changes)

    def corrupt(self, name: str, offset: int = -6) -> None:
        data = bytearray((self.root / name).read_bytes())
        data[offset] ^= 1
        (self.root / name).write_bytes(data)

    def damage(self) -> dict[str, str]:
        return {each.name: each.problem for each in verify_archive(self.chain).damage}


@contextlib.contextmanager
def bind_mounted(volume: Path, mount: Path) -> Iterator[None]:
    result = subprocess.run(["mount", "--bind", volume, mount], capture_output=True, text=True)
    if result.returncode:
        pytest.skip(f"cannot bind mount a directory here: {result.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", mount], check=True)
