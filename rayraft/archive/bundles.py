"""Bundles: optional objects that repeat the entries of consecutive records, so that a restore needs fewer requests.

    bundles/0000001/0239-256-9f0c1e5a7b3d2c48    the 256 records up to record 10,239, and that record's fingerprint

No record refers to a bundle. A restore finds bundles by listing, and reads the records instead of any bundle that is
missing, damaged or from another history.
"""

import hashlib
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import takewhile
from typing import NamedTuple

import msgspec

from rayraft.archive.chain import Chain
from rayraft.archive.records import RecordHeader, damaged_error, decode_record, record_name, verify_checksum
from rayraft.archive.upload.tuning import WriterTuning
from rayraft.errors import DamagedArchive
from rayraft.raft.types import Entry, total_entry_size

BUNDLE_DIRECTORY = "bundles"
MAX_QUEUED_BUNDLES = 4
_RECORDS_PER_DIRECTORY = 10**4  # a restore lists only the directories of its own records
_BUNDLE_NAME = re.compile(rf"{BUNDLE_DIRECTORY}/(\d{{7}})/(\d{{4}})-([1-9]\d*)-([0-9a-f]{{16}})")
_decode_bundle = msgspec.msgpack.Decoder(list[list[Entry]]).decode


class Bundle(NamedTuple):
    """Identifies the bundle of records ``first`` to ``last``, which all belong to one claim."""

    first: int
    last: int
    fingerprint: str  # of record ``last``

    @property
    def name(self) -> str:
        high, low = divmod(self.last, _RECORDS_PER_DIRECTORY)
        return f"{BUNDLE_DIRECTORY}/{high:07d}/{low:04d}-{self.last - self.first + 1}-{self.fingerprint}"


def parse_bundle_name(name: str) -> Bundle | None:
    """Return None for any other object."""
    if (match := _BUNDLE_NAME.fullmatch(name)) is None:
        return None
    last = int(match[1] + match[2])
    return Bundle(last - int(match[3]) + 1, last, match[4])


def fingerprint(header: RecordHeader) -> str:
    """Identify a record's writer and position. After a rollback, even one writer can use a record number twice."""
    identity = header.cluster_id, header.claim, header.nonce, header.last_index, header.last_command, float(header.time)
    return hashlib.blake2b(msgspec.msgpack.encode(identity), digest_size=8).hexdigest()


class Bundler:
    """Collects the records of one claim into bundles. Only the tasks that it returns may run on another thread.

    1. The current run consists of consecutive records of one claim, and ends with ``_last``.
    2. Memory is bounded: a full run is closed, and the oldest bundle is dropped if the uploads fall behind.
    """

    def __init__(self, chain: Chain, tuning: WriterTuning) -> None:
        self._chain, self._tuning = chain, tuning
        self._run: list[Sequence[Entry]] = []
        self._run_bytes = 0
        self._last: RecordHeader | None = None
        self._queue = deque[tuple[Bundle, list[Sequence[Entry]]]](maxlen=MAX_QUEUED_BUNDLES)

    def on_record(self, header: RecordHeader, entries: Sequence[Entry]) -> None:
        """Add a record that is in the archive."""
        tuning, last, size = self._tuning, self._last, total_entry_size(entries)
        if last is not None and (header.number, header.claim) != (last.number + 1, last.claim):
            self._close_run()
        if size > tuning.max_bundled_record_bytes:
            self._close_run()
            return
        self._run.append(entries)
        self._last, self._run_bytes = header, self._run_bytes + size
        if len(self._run) >= tuning.bundle_records or self._run_bytes >= tuning.bundle_bytes or not header.lease:
            self._close_run()

    def next_upload(self) -> Callable[[], None] | None:
        """Return a task that uploads one bundle and may raise ArchiveUnavailable, or None if no bundle is ready."""
        return partial(self._upload, *self._queue.popleft()) if self._queue else None

    def _close_run(self) -> None:
        run, last = self._run, self._last
        self._run, self._run_bytes, self._last = [], 0, None
        if last is not None and len(run) >= max(2, self._tuning.bundle_records // 16):  # a shorter run saves too little
            self._queue.append((Bundle(last.number - len(run) + 1, last.number, fingerprint(last)), run))

    def _upload(self, bundle: Bundle, run: list[Sequence[Entry]]) -> None:
        self._chain.store(bundle.name, msgspec.msgpack.encode(run))

    def check(self) -> None:
        assert (self._last is None) == (not self._run), "1: a run has a last record"
        assert len(self._run) < self._tuning.bundle_records, "2: a full run is closed"
        assert self._run_bytes < self._tuning.bundle_bytes, "2: a full run is closed"


def read_segments(chain: Chain, first: int, last: int) -> Iterator[tuple[RecordHeader, list[Entry]]]:
    """Yield the entries of records ``first`` to ``last``, a record or a bundle at a time, with the last one's header.

    Raises ArchiveUnavailable, or DamagedArchive if a record is unreadable or does not continue its predecessor's chain.
    """
    previous = None
    for number, header, entries in _read_spans(chain, first, last):
        is_claim = header.claim == number
        if previous is not None and not is_claim and (header.claim, header.nonce) != (previous.claim, previous.nonce):
            raise damaged_error(chain.url, record_name(number), "belongs to another writer than the record before it")
        previous = header
        yield header, entries


def expired_bundles(chain: Chain, first_needed_record: int) -> Iterator[str]:
    """Yield the names of the bundles that end before ``first_needed_record``."""
    bundles = takewhile(lambda bundle: bundle.last < first_needed_record, _list_bundles(chain, BUNDLE_DIRECTORY))
    return (bundle.name for bundle in bundles)


def _list_bundles(chain: Chain, directory: str) -> Iterator[Bundle]:
    """Yield bundles in the order of their last records."""
    return filter(None, (parse_bundle_name(stored.name) for stored in chain.bucket.list(directory)))


def _plan_spans(chain: Chain, first: int, last: int) -> Iterator[tuple[range, Bundle | None]]:
    """Split the records into consecutive spans. Each is the end of a bundle, or else a single record with None."""
    next_record = first  # the first one that is in no span yet
    if first < last:  # a bundle saves nothing for a single record
        for directory in range(first // _RECORDS_PER_DIRECTORY, last // _RECORDS_PER_DIRECTORY + 1):
            for bundle in _list_bundles(chain, f"{BUNDLE_DIRECTORY}/{directory:07d}"):
                if next_record < bundle.last <= last:
                    yield from _single_record_spans(range(next_record, bundle.first))
                    yield range(max(next_record, bundle.first), bundle.last + 1), bundle
                    next_record = bundle.last + 1
    yield from _single_record_spans(range(next_record, last + 1))


def _single_record_spans(numbers: range) -> Iterator[tuple[range, None]]:
    for number in numbers:
        yield range(number, number + 1), None


def _read_spans(chain: Chain, first: int, last: int) -> Iterator[tuple[int, RecordHeader, list[Entry]]]:
    """Download the records ``first`` to ``last``. Yield each span's first record number, last header and entries."""
    spans = list(_plan_spans(chain, first, last))

    def names() -> Iterator[str]:
        """Yield what to download, in the order of use: each span's last record, then its bundle if it has one."""
        for numbers, bundle in spans:
            yield record_name(numbers[-1])  # it proves that the bundle belongs to this chain
            if bundle is not None:
                yield bundle.name

    def read(name: str) -> bytes:
        """Return an object's data. A missing record is an error, and a missing bundle reads as a damaged one."""
        data = chain.bucket.read(name)
        if data is not None:
            return data
        is_record = parse_bundle_name(name) is None
        if is_record:
            raise damaged_error(chain.url, name, "is missing")
        return b""

    downloads = chain.download(read, names())
    for numbers, bundle in spans:
        name, record_data = next(downloads)
        header, entries = decode_record(chain.url, name, record_data)
        if bundle is None:  # the span is this one record
            yield header.number, header, entries
            continue
        _, bundle_data = next(downloads)
        bundled_records = _unpack(chain.url, bundle, header, bundle_data)
        if bundled_records is None:  # the bundle is unusable, so read its records one by one
            for record_header, record_entries in chain.records(numbers):
                yield record_header.number, record_header, record_entries
        else:
            needed_records = bundled_records[-len(numbers) :]  # the bundle may begin before the span
            yield numbers[0], header, [entry for record in needed_records for entry in record]


def _unpack(url: str, bundle: Bundle, last: RecordHeader, data: bytes) -> list[list[Entry]] | None:
    """Return the entries of each record, or None unless the bundle is intact and ends with the record ``last``."""
    if bundle.fingerprint != fingerprint(last):
        return None
    try:
        return _decode_bundle(verify_checksum(url, bundle.name, data))
    except DamagedArchive, msgspec.DecodeError:
        return None
