"""The reply to a deferred query, held in memory or in an anonymous file while it is read in pieces."""

import contextlib
import os
import tempfile
import threading
from collections.abc import Callable
from math import inf
from typing import BinaryIO, cast

from rayraft.machine.pickling.buffer_streams import Part, PartStream
from rayraft.machine.wire.large_results import MAX_REPLY_BYTES
from rayraft.replica.memory.headroom import has_memory_to_fork
from rayraft.replica.memory.pausing import Pause
from rayraft.replica.memory.state_reader import StateReader
from rayraft.util.linux import memfd_create

WriteReplyCallback = Callable[[BinaryIO], bytes]  # writes a reply and returns a short report


class MemorySpool:
    """A reply that refers to immutable results, so it is complete at once."""

    def __init__(self, write: WriteReplyCallback) -> None:
        self._stream = PartStream()
        self.report = write(cast(BinaryIO, self._stream))
        self.size = self._stream.size

    def read(self, offset: int, size: int) -> list[Part]:
        self._stream.seek(offset)
        return self._stream.take(size)


def _open_anonymous_file() -> int:
    if has_memory_to_fork(MAX_REPLY_BYTES):
        with contextlib.suppress(OSError):  # not available on every system
            return memfd_create("rayraft-reply")
    with tempfile.TemporaryFile(prefix="rayraft-reply-") as file:
        return os.dup(file.fileno())


class Spool:
    """A temporary file that holds a query's reply. It is in memory if possible, since disk writes delay log syncs."""

    def __init__(self) -> None:
        """Create the file. Raise OSError on failure."""
        self._fd = _open_anonymous_file()
        self.reader = StateReader(timeout=inf)  # a query may run for as long as its client waits
        self.size = 0  # known once the reply is complete

    def write_in_child(self, write: WriteReplyCallback, *, may_exit: bool) -> bool:
        """Write the reply in a forked child, which sees the current state. Return whether one has started."""
        return self.reader.try_fork(lambda: self._write(write), keep=self._fd, background=False, may_exit=may_exit)

    def write_in_thread(self, write: WriteReplyCallback, pause: Pause) -> None:
        self.reader.start_thread(lambda: self._write(write), pause)

    def _write(self, write: WriteReplyCallback) -> bytes:
        with open(self._fd, "wb", closefd=False) as stream:
            return write(stream)

    def read_in_thread(self, head: bytes) -> None:
        """Read the finished reply in a thread, so that `poll` returns ``head`` followed by the whole reply."""
        self.reader.start_thread(lambda: b"".join((head, os.pread(self._fd, self.size, 0))), pause=lambda _: None)

    def poll(self) -> bytes | None:
        """Return the result of the background work, or None while it runs. Raise ChildFailed if it failed."""
        if (result := self.reader.poll()) is not None:
            self.size = os.fstat(self._fd).st_size
        return result

    def read(self, offset: int, size: int) -> list[Part]:
        return [os.pread(self._fd, size, min(offset, self.size))]

    def close(self) -> None:
        """Stop the work and free the file in a thread, because the kernel takes 0.1 s to free a large one."""

        def free() -> None:
            self.reader.join()
            os.close(self._fd)

        self.reader.cancel()
        with contextlib.suppress(RuntimeError):  # without a thread, the file stays open until the process exits
            threading.Thread(target=free, name="rayraft-spool", daemon=True).start()
