"""Wait out a store's transient failures, for callers that have no retry loop of their own, such as a restore."""

import random
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import dropwhile

from rayraft.archive.bucket import Bucket, StoredObject, StoreFailure, failure_of
from rayraft.errors import ArchiveUnavailable
from rayraft.util.backoff import Backoff

DEFAULT_PATIENCE_SECONDS = 120.0
FIRST_BACKOFF_SECONDS = 0.25
MAX_BACKOFF_SECONDS = 8.0


class RetryingBucket:
    """A `Bucket` that retries each request for up to ``patience`` seconds, with exponential backoff and jitter.

    1. A permanent failure is raised at once.
    2. A store that has never responded is probably misconfigured, so it gets only ``connect_patience`` seconds.
    3. A listing yields each object once and in order, even if it is restarted.
    """

    def __init__(
        self,
        bucket: Bucket,
        patience: float = DEFAULT_PATIENCE_SECONDS,
        *,
        connect_patience: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
        rng: random.Random | None = None,
    ) -> None:
        self.url, self._bucket = bucket.url, bucket
        self._patience, self._connect_patience = patience, min(connect_patience, patience)
        self._clock, self._sleep, self._rng = clock, sleep, rng or random.Random()
        self._has_responded = False

    def create(self, name: str, data: bytes) -> bool:
        return self.retry(lambda: self._bucket.create(name, data))

    def read(self, name: str, length: int | None = None) -> bytes | None:
        return self.retry(lambda: self._bucket.read(name, length))

    def list(self, directory: str) -> Iterator[StoredObject]:
        """Yield the objects in order. A listing that fails is started again, and skips what was already yielded."""
        listing: Iterator[StoredObject] | None = None
        last_name = ""

        def next_object() -> StoredObject | None:
            nonlocal listing
            if listing is None:
                listing = dropwhile(lambda each: each.name <= last_name, self._bucket.list(directory))
            try:
                return next(listing, None)
            except ArchiveUnavailable:
                listing = None
                raise

        while (stored := self.retry(next_object)) is not None:
            last_name = stored.name
            yield stored

    def delete(self, names: Sequence[str]) -> None:
        self._bucket.delete(names)  # only cleanup deletes, and nobody should wait for it

    def retry[T](self, request: Callable[[], T]) -> T:
        """Return the result of an idempotent request to this store. Raises its last ArchiveUnavailable."""
        failed_at, backoff = None, Backoff(FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while True:
            try:
                result = request()
            except ArchiveUnavailable as error:
                now = self._clock()
                failed_at = now if failed_at is None else failed_at  # a slow first attempt does not use up the patience
                if (seconds_left := failed_at + self._patience_for(failure_of(error)) - now) <= 0:
                    raise
            else:
                self._has_responded = True
                return result
            self._sleep(min(seconds_left, backoff.next_jittered(self._rng)))

    def _patience_for(self, failure: StoreFailure) -> float:
        if failure is StoreFailure.PERMANENT:
            return 0.0
        if failure is StoreFailure.UNREACHABLE and not self._has_responded:
            return self._connect_patience
        return self._patience
