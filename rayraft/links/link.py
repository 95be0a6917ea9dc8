"""The calling side of a connection: all threads of a process make their calls over it."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from typing import TypeAlias

from msgspec import Struct

from rayraft.links.frames import FrameReader, FrameWriter, Kind, scratch
from rayraft.links.poller import READABLE, WRITABLE, new_poller

log = logging.getLogger("rayraft")
Done: TypeAlias = Callable[[bytes | BaseException], None]

# How long a caller reads its answer itself. Meanwhile it does not notice one that came another way, as after a change
# of the leader: the connection of a process that was killed may end later than the next one leads.
WAIT_SECONDS = 0.005
MAX_WAITING_BYTES = 64 << 20  # above this, the other side is stuck and gets no more calls
NOTHING, READ, BOTH = 0, READABLE, READABLE | WRITABLE  # what the `LinkThread` does on a link


class LinkLost(ConnectionError):
    """The connection has ended. The other side may or may not have received the calls under way."""


class Link:
    """Makes calls to one process.

    1. Each call is answered once: by the other side, or with LinkLost when the connection ends.
    2. Only the thread that holds ``_reading`` reads: a caller who waits for an answer, or the `LinkThread`. So a caller
       who waits gets its answer without the help of another thread.
    3. If Ctrl-C interrupts a write or a read, the link ends. So no frame is sent or received twice or in part.
    """

    def __init__(
        self,
        sock: socket.socket,
        on_end: Callable[[LinkLost], None] = lambda _: None,
        explain: Callable[[LinkLost], BaseException] = lambda error: error,
    ) -> None:
        """``explain`` returns what the calls under way get when the connection ends."""
        self._sock, self._on_end, self._explain = sock, on_end, explain
        self.fd = sock.fileno()
        self._reader, self._writer = FrameReader(), FrameWriter(sock)
        self._scratch = scratch()
        self._writing = threading.Lock()
        self._reading = threading.Lock()
        self._numbers = itertools.count(1)
        self._calls: dict[int, Done] = {}  # under way, by number
        self._readable = select.poll()
        self._readable.register(self.fd, select.POLLIN)
        self._thread = _link_thread()
        self.lost = False
        self._thread.add(self)

    # --- calls --------------------------------------------------------------------------------------------------------

    def call(self, kind: Kind, data: bytes, done: Done) -> LinkCall | None:
        """Send a call. ``done`` gets the answer or LinkLost, in any thread.

        Return None if nothing was sent, because the connection has ended or the other side is stuck.
        """
        call = LinkCall(self, next(self._numbers))
        failure: BaseException | None = None
        with self._writing:
            if self.lost or self._writer.bytes > MAX_WAITING_BYTES:
                return None
            self._calls[call.number] = done
            try:
                self._writer.put(kind, call.number, data)
                if self._writer.bytes:
                    self._thread.watch(self, BOTH)
            except BaseException as error:
                failure = error
        if failure is None:
            return call
        answered = self._calls.pop(call.number, None) is None  # by `end` in another thread
        self.end(LinkLost(f"a call could not be sent: {failure!r}"))
        if not isinstance(failure, OSError):
            raise failure
        return call if answered else None

    def flush(self) -> None:
        """Send more of the bytes that the socket did not accept at once."""
        try:
            with self._writing:
                if self.lost or self._writer.flush():
                    self._thread.watch(self, READ)
        except OSError as error:
            self.end(LinkLost(str(error)))

    # --- answers ------------------------------------------------------------------------------------------------------

    def read_for(self, number: int, deadline: float) -> None:
        """Read answers in this thread until call ``number`` has its own, unless another thread is reading."""
        if not self._reading.acquire(blocking=False):
            return
        try:
            self._thread.watch(self, NOTHING)
            while number in self._calls and not self.lost and (seconds := deadline - time.monotonic()) > 0:
                if self._readable.poll(seconds * 1000):
                    self._read()
        finally:
            self._thread.watch(self, BOTH if self._writer.bytes else READ)
            self._reading.release()

    def read(self) -> None:
        """Read the answers that have arrived, unless a caller is reading."""
        if self._reading.acquire(blocking=False):
            try:
                self._read()
            finally:
                self._reading.release()

    def _read(self) -> None:
        try:
            for _, number, body in self._reader.read(self._sock, self._scratch):
                if (done := self._calls.pop(number, None)) is not None:
                    _deliver(done, body)
        except BlockingIOError:
            return
        except EOFError:
            self.end(LinkLost("the process at the other end is gone, or has closed the connection"))
        except OSError as error:
            self.end(LinkLost(str(error)))
        except BaseException:  # Ctrl-C: answers that were read and not handed over are lost
            self.end(LinkLost("the reading of an answer was interrupted"))
            raise

    def end(self, error: LinkLost) -> None:
        """Close the connection, and answer the calls under way with ``error``.

        Never call this with ``_writing`` held: the function that gets the answer may wait for a thread that wants it.
        """
        with self._writing:
            if self.lost:
                return
            self.lost = True
            calls, self._calls = self._calls, {}
            self._thread.remove(self)
            with contextlib.suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)  # ends the waiting of a thread that reads
            self._sock.close()
        for done in calls.values():
            _deliver(done, self._explain(error))
        self._on_end(error)

    def close_in_child(self) -> None:
        """Close this copy of the connection in a forked child. The parent goes on with its own."""
        self.lost = True
        self._sock.close()


def _deliver(done: Done, answer: bytes | BaseException) -> None:
    try:
        done(answer)
    except Exception:  # this thread must go on reading the answers to other calls
        log.exception("the answer to a call could not be processed")


class LinkCall(Struct):
    """One call under way; a `rayraft.client.endpoints.Pending`."""

    link: Link
    number: int

    def wait(self, timeout_s: float = WAIT_SECONDS) -> None:
        """Receive the answer in this thread if it comes within ``timeout_s`` and `WAIT_SECONDS`."""
        self.link.read_for(self.number, time.monotonic() + min(timeout_s, WAIT_SECONDS))

    def detach(self) -> None:
        """Do nothing: the `LinkThread` receives every answer that no caller reads."""


class LinkThread:
    """The thread that reads all links of a process, except while a caller reads one."""

    def __init__(self) -> None:
        self.links: dict[int, Link] = {}  # by file descriptor
        self._poller = new_poller()
        threading.Thread(target=self._run, name="rayraft-links", daemon=True).start()

    def add(self, link: Link) -> None:
        self.links[link.fd] = link
        self._poller.register(link.fd, READ)

    def remove(self, link: Link) -> None:
        """Forget a link. Call this before its socket is closed, because the next socket may get the same number."""
        self.links.pop(link.fd, None)
        self._poller.unregister(link.fd)

    def watch(self, link: Link, events: int) -> None:
        """Read from a link whenever something arrives; or also send the bytes that wait; or leave it to a caller."""
        if link.lost:
            return
        try:  # `contextlib.suppress` would take longer than the rest
            self._poller.modify(link.fd, events)
        except OSError:  # the link was lost just now
            return

    def _run(self) -> None:
        while True:
            for number, events in self._poller.poll():
                link = self.links.get(number)
                if link is None:
                    continue
                if events & WRITABLE:
                    link.flush()
                if events & ~WRITABLE:
                    link.read()


_thread: LinkThread | None = None
_starting = threading.Lock()


def _link_thread() -> LinkThread:
    global _thread
    with _starting:
        _thread = _thread or LinkThread()
        return _thread


def _close_links_in_child() -> None:
    """Close the links in a forked child, which does not have the thread, and where locks may be held for ever."""
    global _thread, _starting
    for link in _thread.links.values() if _thread else ():
        link.close_in_child()
    _thread, _starting = None, threading.Lock()


os.register_at_fork(after_in_child=_close_links_in_child)
