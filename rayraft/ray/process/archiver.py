"""The thread that uploads a node's log while the node leads, so that the event loop never waits for the store."""

import random
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

from rayraft.archive.bucket import Bucket, StoredObject
from rayraft.archive.chain import Chain
from rayraft.archive.upload.source import LogSource
from rayraft.archive.upload.writer import ArchiveWriter
from rayraft.archive.urls import open_bucket
from rayraft.errors import RayraftError
from rayraft.ray.process.loop import RaftLoop
from rayraft.ray.spec import NodeSpec
from rayraft.replica.archiving import Archiving
from rayraft.storage.guards.provenance import record_archive_granted

FOLLOWER_RETRY_SECONDS = 60.0  # between a follower's attempts to reach the store
FOLLOWER_CHECK_SECONDS = 3600.0  # after a success, because credentials expire
UNEXPECTED_ERROR_RETRY_SECONDS = 5.0


class CountingBucket:
    """A `Bucket` that counts its requests for the status."""

    def __init__(self, bucket: Bucket, archiving: Archiving) -> None:
        self.url, self._bucket, self._archiving = bucket.url, bucket, archiving

    def _counted(self) -> Bucket:
        self._archiving.store_requests += 1
        return self._bucket

    def create(self, name: str, data: bytes) -> bool:
        return self._counted().create(name, data)

    def read(self, name: str, length: int | None = None) -> bytes | None:
        return self._counted().read(name, length)

    def list(self, directory: str) -> Iterator[StoredObject]:
        return self._counted().list(directory)

    def delete(self, names: Sequence[str]) -> None:
        self._counted().delete(names)


class NodeThreadSource:
    """A `LogSource` whose methods run on the node thread."""

    def __init__(self, loop: RaftLoop) -> None:
        self._loop = loop

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *arguments: self._loop.run(lambda replica: getattr(replica.writes.archiving, name)(*arguments))


class Archiver:
    """Runs the `ArchiveWriter` on a leader. A follower only checks that it could take over."""

    def __init__(self, loop: RaftLoop, spec: NodeSpec) -> None:
        self._loop, self._spec, self._initial_class = loop, spec, spec.machine
        self._granted_url = ""
        self._source = cast(LogSource, NodeThreadSource(loop))
        self._wakeup = threading.Event()
        self._is_started = False
        self._reachable_url, self._next_check_at = "", 0.0
        self._buckets: dict[str, Bucket] = {}

    def wake(self) -> None:
        """Run on the node thread. A group without an archive never starts this thread."""
        self._wakeup.set()
        if not self._is_started and self._loop.archiving.attachment is not None:
            self._is_started = True
            threading.Thread(target=self._run, name="rayraft-archiver", daemon=True).start()

    def _open_bucket(self, url: str) -> Bucket:
        if url not in self._buckets:
            self._buckets = {url: CountingBucket(open_bucket(url), self._loop.archiving)}
        return self._buckets[url]

    def _new_writer(self) -> ArchiveWriter:
        return ArchiveWriter(
            self._source,
            self._loop.snapshots.read,
            self._initial_class,
            self._open_bucket,
            time.monotonic,
            random.Random(),
            run_in_background=self._run_in_background,
        )

    def _run_in_background(self, task: Callable[[], None]) -> None:
        def run() -> None:
            task()
            self._wakeup.set()

        threading.Thread(target=run, name="rayraft-archiver-task", daemon=True).start()

    def _run(self) -> None:
        writer = self._new_writer()
        while not self._loop.stopped.is_set():
            self._wakeup.clear()
            try:
                wait = self._step(writer)
            except Exception as error:  # without this thread, the archive would fall behind unnoticed
                text = str(error) if isinstance(error, RayraftError) else traceback.format_exception_only(error)[-1]
                self._loop.post(lambda replica, text=text: replica.writes.archiving.record_error(text))  # type: ignore[misc]
                wait = UNEXPECTED_ERROR_RETRY_SECONDS
            self._wakeup.wait(wait)

    def _step(self, writer: ArchiveWriter) -> float:
        attachment = self._loop.archiving.attachment
        if attachment is None or attachment.fenced or self._loop.archiving.is_held:
            return FOLLOWER_RETRY_SECONDS
        if (
            self._spec.launch
            and attachment.launch == self._spec.launch
            and attachment.settings.url != self._granted_url
        ):
            record_archive_granted(self._spec.directory, attachment.settings.url)
            self._granted_url = attachment.settings.url
        if self._loop.is_leader:
            self._reachable_url = ""
            return writer.step()
        if (url := attachment.settings.url) != self._reachable_url or time.monotonic() >= self._next_check_at:
            self._next_check_at = time.monotonic() + FOLLOWER_CHECK_SECONDS
            try:
                is_visible = Chain(self._open_bucket(url)).newest_object() is not None
                error = "" if is_visible else f"{url} is empty as seen from this node: mount it on every machine"
            except RayraftError as failure:
                error = str(failure)
            self._reachable_url = "" if error else url
            self._source.record_error(error)
        return FOLLOWER_RETRY_SECONDS
