"""A simulated object store whose requests take time, fail before or after taking effect, or take effect late.

It can also throttle its clients, and break the `Bucket` contract by losing objects that it has acknowledged.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from rayraft.archive.bucket import StoredObject
from rayraft.archive.records import snapshot_index
from rayraft.errors import ArchiveUnavailable
from rayraft.lab.simulation.images import WALL_CLOCK_START
from rayraft.lab.simulation.network import Scheduler
from rayraft.lab.simulation.record import EventTrace

ARCHIVE_URL = "s3://simulated/group"
MAX_REQUEST_SECONDS = 0.03  # without faults
THROTTLED_SHARE = 0.6  # of the requests, while the store throttles


class MemoryBucket:
    """A `Bucket` without faults or latency. ``requests`` counts the calls of its methods."""

    url = ARCHIVE_URL

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests = 0
        self._clock = clock
        self._modified: dict[str, float] = {}

    def create(self, name: str, data: bytes) -> bool:
        self.requests += 1
        if name in self.objects:
            return False
        self.objects[name], self._modified[name] = data, self._clock()
        return True

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self.requests += 1
        return self.objects[name][:length] if name in self.objects else None

    def list(self, directory: str) -> Iterator[StoredObject]:
        self.requests += 1
        prefix = directory and f"{directory}/"
        names = sorted(name for name in self.objects if name.startswith(prefix))
        return iter([StoredObject(name, len(self.objects[name]), self._modified.get(name, 0.0)) for name in names])

    def delete(self, names: Sequence[str]) -> None:
        self.requests += 1
        for name in names:
            self.objects.pop(name, None)


class SimulatedStore:
    """The objects and the faults that all connections share. The probabilities are per request."""

    def __init__(self, scheduler: Scheduler, trace: EventTrace, rng: random.Random, max_pause: float) -> None:
        self.scheduler, self.trace, self.rng, self.max_pause = scheduler, trace, rng, max_pause
        self.bucket = MemoryBucket(lambda: WALL_CLOCK_START + scheduler.now)
        self.failure_probability = rng.choice((0.0, 0.03, 0.15))
        self.pause_probability = rng.choice((0.0, 0.003, 0.02))
        self.down_until = self.throttled_until = 0.0
        self.part_delay = 0.0  # added to each upload of a snapshot's object
        self.denies_deletes = False
        self.last_late_write_at = 0.0
        self.error_in_wait: Exception | None = None

    def heal(self) -> None:
        self.failure_probability = self.pause_probability = self.down_until = self.throttled_until = 0.0
        self.part_delay, self.denies_deletes = 0.0, False

    def wait(self, seconds: float) -> None:
        """Run the rest of the simulation. Its exceptions are kept, because the code that waits may catch them."""
        try:
            self.scheduler.run_until(self.scheduler.now + seconds)
        except Exception as error:
            self.error_in_wait = self.error_in_wait or error
            raise


class StoreConnection:
    """One process's `Bucket`.

    A request runs the scheduler while it is in flight, so anything can happen between two requests of one writer step.
    ``check_process`` is called after each wait, and raises to end the request. ``on_created`` and ``on_deleted`` are
    called when the store changes, which may be after the process has exited.
    """

    url = ARCHIVE_URL

    def __init__(
        self,
        store: SimulatedStore,
        check_process: Callable[[], None],
        on_created: Callable[[str], None],
        on_deleted: Callable[[Sequence[str]], None],
    ) -> None:
        self._store, self._rng = store, store.rng
        self._check_process, self._on_created, self._on_deleted = check_process, on_created, on_deleted

    def create(self, name: str, data: bytes) -> bool:
        apply = partial(self._create, name, data)
        if self._store.part_delay and snapshot_index(name) is not None:
            self._store.trace.log_fault("store: slow part", "{}", name)
            self._store.wait(self._store.part_delay)
        self._send(apply)
        if (is_created := apply()) and self._fails():
            self._store.trace.log_fault("store: internal retry", "{}", name)
            is_created = False
        self._receive()
        return is_created

    def read(self, name: str, length: int | None = None) -> bytes | None:
        self._send()
        data = self._store.bucket.read(name, length)
        self._receive()
        return data

    def list(self, directory: str) -> Iterator[StoredObject]:
        self._send()
        objects = self._store.bucket.list(directory)
        self._receive()
        return objects

    def delete(self, names: Sequence[str]) -> None:
        if self._store.denies_deletes:
            self._wait()
            raise self._error("delete denied")
        self._send(partial(self._delete, names))
        if self._rng.random() < 3 * self._store.failure_probability:  # deletes are rare
            self._delete([name for name in names if self._rng.random() < 0.5])
            raise self._error("partial delete")
        self._delete(names)
        self._receive()

    def _create(self, name: str, data: bytes) -> bool:
        if is_created := self._store.bucket.create(name, data):
            self._on_created(name)
        return is_created

    def _delete(self, names: Sequence[str]) -> None:
        names = [name for name in names if name in self._store.bucket.objects]
        self._store.bucket.delete(names)
        self._store.trace.event_counts["archive: objects deleted"] += len(names)
        self._on_deleted(names)

    def _send(self, write: Callable[[], object] | None = None) -> None:
        self._wait()
        if self._store.scheduler.now < self._store.throttled_until and self._rng.random() < THROTTLED_SHARE:
            raise self._error("throttled")
        if not self._fails():
            return
        if write is None or self._rng.random() < 0.5:
            raise self._error("request lost")

        def land() -> None:
            write()

        store = self._store
        store.scheduler.at(at := store.scheduler.now + store.max_pause * self._rng.random() ** 3, land)
        store.last_late_write_at = max(store.last_late_write_at, at)
        raise self._error("late write")

    def _receive(self) -> None:
        self._wait()
        if self._fails():
            raise self._error("response lost")

    def _wait(self) -> None:
        store, seconds = self._store, self._rng.uniform(0.0, MAX_REQUEST_SECONDS / 2)
        if self._rng.random() < store.pause_probability:
            seconds = store.max_pause * self._rng.random() ** 2
            store.trace.log_fault("store: slow request", "{:.2f} s", seconds)
        store.wait(seconds)
        self._check_process()
        if store.scheduler.now < store.down_until:
            raise ArchiveUnavailable("the simulated store is down")

    def _fails(self) -> bool:
        return self._rng.random() < self._store.failure_probability / 2

    def _error(self, kind: str) -> ArchiveUnavailable:
        self._store.trace.log_fault(f"store: {kind}", "the request fails")
        return ArchiveUnavailable(f"simulated failure: {kind}")
