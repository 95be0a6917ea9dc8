"""Bundles save requests, and never change what a restore reads."""

from collections.abc import Sequence

import pytest
from msgspec import structs

from rayraft.archive import bundles
from rayraft.archive.bundles import MAX_QUEUED_BUNDLES, Bundler, expired_bundles, read_segments
from rayraft.archive.chain import Chain
from rayraft.archive.records import RecordHeader, RecordKind, add_checksum, encode_record, record_name
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import DamagedArchive
from rayraft.lab.simulation.archiving.store import MemoryBucket
from rayraft.raft.types import Entry, EntryKind

TUNING = WriterTuning(bundle_records=8, bundle_bytes=400, max_bundled_record_bytes=200)


class History:
    """A chain whose writer uploads each bundle as soon as it is ready. Every fifth record is a note."""

    def __init__(self, sizes: Sequence[int], *, start: int = 0, nonce: int = 1, now: float = 0.0) -> None:
        self.bucket = MemoryBucket()
        self.chain, self.uploads_bundles = Chain(self.bucket), True
        self.bundler = Bundler(self.chain, TUNING)
        writer = {"cluster_id": "cluster", "claim": start, "nonce": nonce, "lease": 15.0}
        self.append(RecordHeader(number=start, kind=RecordKind.CLAIM, group="group", epoch=1, time=now, **writer))
        self.extend(sizes)

    def append(self, header: RecordHeader, entries: Sequence[Entry] = ()) -> None:
        self.head = header
        assert self.chain.append(header.number, encode_record(header, entries))
        self.bundler.on_record(header, entries)
        self.bundler.check()
        while self.uploads_bundles and (upload := self.bundler.next_upload()) is not None:
            upload()

    def extend(self, sizes: Sequence[int]) -> None:
        for size in sizes:
            index = self.head.last_index + 1
            if self.head.number % 5 == 4:
                self.append(self.head.successor(RecordKind.NOTE))
            else:
                entry = Entry(index, 1, EntryKind.COMMAND, bytes(size))
                self.append(self.head.successor(RecordKind.SEGMENT, last_index=index), [entry])

    @property
    def bundle_names(self) -> list[str]:
        return [stored.name for stored in self.bucket.list("bundles")]

    def assert_reads_like_records(self, first: int, last: int) -> None:
        spans, records = [*read_segments(self.chain, first, last)], [*self.chain.records(range(first, last + 1))]
        assert [each for _, entries in spans for each in entries] == [each for _, some in records for each in some]
        assert [header for header, _ in spans[-1:]] == [header for header, _ in records[-1:]]


@pytest.mark.long
@pytest.mark.parametrize("start", [0, 9_990])
def test_reading_records_from_bundles_gives_the_same_result_as_reading_them_one_by_one(start: int) -> None:
    history = History([1] * 10 + [500] + [150] * 4, start=start)
    history.append(history.head.successor(RecordKind.CLAIM, nonce=2))
    history.extend([2] * 9)
    assert len(history.bundle_names) >= 4
    for first in range(start, history.head.number + 1):
        for last in range(first - 1, history.head.number + 1):
            history.assert_reads_like_records(first, last)


def test_reading_a_bundle_costs_two_requests_instead_of_one_per_record() -> None:
    history = History([1] * 81)
    before = history.bucket.requests
    assert len([*read_segments(history.chain, 3, 81)]) == 10 + 2
    assert history.bucket.requests - before == 1 + 2 * 10 + 2


@pytest.mark.parametrize("damage", ["deleted", "deleted after the listing", "empty", "flipped", "undecodable"])
def test_reader_falls_back_to_individual_records_if_their_bundle_is_missing_or_corrupt(
    damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = History([1] * 30)
    name, objects, listing = history.bundle_names[1], history.bucket.objects, [*history.bucket.list("bundles")]
    data = objects.pop(name)
    if damage == "deleted after the listing":
        monkeypatch.setattr(history.bucket, "list", lambda directory: iter(listing))
    elif damage != "deleted":
        flipped = data[:-5] + b"\x01" + data[-4:]
        objects[name] = {"empty": b"", "flipped": flipped, "undecodable": add_checksum(name, b"\xc1")}[damage]
    history.assert_reads_like_records(1, 30)


def with_foreign_bundles(nonce: int, now: float) -> History:
    history, other = History([1] * 30), History([2] * 30, nonce=nonce, now=now)
    history.bucket.delete(history.bundle_names)
    history.bucket.objects |= {name: other.bucket.objects[name] for name in other.bundle_names}
    return history


@pytest.mark.parametrize(("nonce", "now"), [(2, 0.0), (1, 5.0)], ids=["another writer", "before a rollback"])
def test_reader_ignores_record_bundles_that_belong_to_a_different_archive_history(nonce: int, now: float) -> None:
    with_foreign_bundles(nonce, now).assert_reads_like_records(1, 30)


def test_planted_bug_giving_all_bundles_the_same_fingerprint_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundles, "fingerprint", lambda header: "0" * 16)
    with pytest.raises(AssertionError):
        with_foreign_bundles(2, 0.0).assert_reads_like_records(1, 30)


@pytest.mark.parametrize("writer", [{"claim": 3}, {"nonce": 2}])
@pytest.mark.parametrize("length", [1, 10], ids=["records", "bundle"])
def test_reading_a_log_that_mixes_records_of_two_writers_raises_damaged_archive(
    writer: dict[str, int], length: int
) -> None:
    history = History([1] * 7)
    history.head = structs.replace(history.head, **writer)
    history.extend([1] * length)
    with pytest.raises(DamagedArchive, match=f"{record_name(8)} belongs to another writer"):
        [*read_segments(history.chain, 1, history.head.number)]


def test_missing_unbundled_record_raises_damaged_archive() -> None:
    history = History([1] * 10)
    history.bucket.delete([record_name(9)])
    with pytest.raises(DamagedArchive, match=f"{record_name(9)} is missing"):
        [*read_segments(history.chain, 1, 10)]


def test_bundle_expires_only_when_all_its_records_have_expired() -> None:
    history = History([1] * 30, start=9_990)
    names = history.bundle_names
    history.bucket.create("bundles/notes.txt", b"")
    assert [*expired_bundles(history.chain, 10_005)] == names[:1]
    assert [*expired_bundles(history.chain, 10_006)] == names[:2]
    assert [*expired_bundles(history.chain, 10**6)] == names


def test_large_records_are_not_bundled() -> None:
    assert not History([300] * 30).bundle_names


def test_bundle_upload_queue_stays_bounded_while_uploads_are_stalled() -> None:
    history = History([])
    history.uploads_bundles = False
    history.extend([1] * 200)
    assert len([*iter(history.bundler.next_upload, None)]) == MAX_QUEUED_BUNDLES
