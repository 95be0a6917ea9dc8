"""`RetryingBucket`, with a fake clock."""

import errno
import os
import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayraft.archive.bucket import StoredObject, StoreFailure, failure_of, unavailable_error
from rayraft.archive.directory_bucket import DirectoryBucket
from rayraft.archive.retrying import FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS, RetryingBucket
from rayraft.errors import ArchiveUnavailable

RETRY_TIMEOUT, CONNECT_TIMEOUT = 100.0, 10.0


class FlakyBucket(DirectoryBucket):
    """Fails until its clock reaches ``down_until``. Only sleeping advances the clock."""

    def __init__(self, root: Path) -> None:
        super().__init__(str(root))
        self.failure, self.down_until = StoreFailure.TRANSIENT, 0.0
        self.sleeps: list[float] = []
        self.retrying = RetryingBucket(
            self, RETRY_TIMEOUT, connect_patience=CONNECT_TIMEOUT, clock=self.now, sleep=self.sleeps.append
        )

    def now(self) -> float:
        return sum(self.sleeps)

    def respond(self) -> None:
        if self.now() < self.down_until:
            raise unavailable_error("the store is down", self.failure)

    def create(self, name: str, data: bytes) -> bool:
        self.respond()
        return super().create(name, data)

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self.respond()
        return super().read(name, length)

    def list(self, directory: str) -> Iterator[StoredObject]:
        for stored in super().list(directory):
            self.respond()
            yield stored


@pytest.fixture
def store(tmp_path: Path) -> FlakyBucket:
    store = FlakyBucket(tmp_path)
    for name in "bcd":
        store.create(name, b"data")
    return store


def test_transient_failures_are_retried_with_backoff_and_jitter(store: FlakyBucket) -> None:
    store.down_until = RETRY_TIMEOUT - 1
    assert store.retrying.read("b", 2) == b"da"
    assert store.sleeps[0] <= FIRST_BACKOFF_SECONDS
    assert MAX_BACKOFF_SECONDS / 2 <= max(store.sleeps) <= MAX_BACKOFF_SECONDS
    assert len(set(store.sleeps)) == len(store.sleeps)
    store.down_until = store.now() + RETRY_TIMEOUT - 1
    assert store.retrying.create("e", b"data")


@pytest.mark.parametrize(
    ("failure", "has_responded", "expected_wait"),
    [
        (StoreFailure.TRANSIENT, False, RETRY_TIMEOUT),
        (StoreFailure.UNREACHABLE, False, CONNECT_TIMEOUT),
        (StoreFailure.UNREACHABLE, True, RETRY_TIMEOUT),
        (StoreFailure.PERMANENT, True, 0),
    ],
)
def test_retry_timeout_depends_on_the_kind_of_failure(
    store: FlakyBucket, failure: StoreFailure, has_responded: bool, expected_wait: float
) -> None:
    if has_responded:
        assert store.retrying.read("missing") is None
    store.failure, store.down_until = failure, float("inf")
    with pytest.raises(ArchiveUnavailable, match="the store is down"):
        store.retrying.read("b")
    assert store.now() == pytest.approx(expected_wait)


def test_an_interrupted_listing_continues_after_its_last_object(store: FlakyBucket) -> None:
    listed = []
    for stored in store.retrying.list(""):
        listed.append(stored.name)
        store.create("a", b"sorts before the objects that were listed")
        store.down_until = store.now() + RETRY_TIMEOUT - 1
    assert listed == ["b", "c", "d"]
    assert store.now() > RETRY_TIMEOUT


@pytest.mark.parametrize(
    ("number", "failure"),
    [
        (errno.ESTALE, StoreFailure.TRANSIENT),
        (errno.ENOTCONN, StoreFailure.UNREACHABLE),
        (errno.EACCES, StoreFailure.PERMANENT),
    ],
)
def test_file_system_errors_raise_archive_unavailable_with_the_matching_failure_kind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, failure: StoreFailure
) -> None:
    def fail(path: Path) -> None:
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", fail)
        with pytest.raises(ArchiveUnavailable) as caught:
            next(DirectoryBucket(str(tmp_path)).list(""))
    assert failure_of(caught.value) is failure
    assert b"rayraft.archive" not in pickle.dumps(caught.value)  # older versions must be able to unpickle it
