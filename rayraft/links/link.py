"""The client side of a connection, shared by all threads of a process.

A link numbers its calls in increasing order, and each reply carries the number of its call. A large frame may travel
in *pieces*, between which small frames pass (`rayraft.links.pieces`).

The `LinkThread` reads replies in the background, but on Linux a caller that blocks reads its own. It uses an
`ExclusiveWait`, and the link is from then on *exclusive*: both threads watch the socket, and the kernel wakes only one
of them. The `LinkThread` never stops watching, so a caller that runs a signal handler meanwhile holds up no reply.
"""

import contextlib
import itertools
import logging
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from math import inf
from typing import Any, Final

from msgspec import Struct

from rayraft.links.frames import HEADER, HEADER_BYTES, Frame, FrameWriter, Kind, new_frame_reader, new_read_buffer
from rayraft.links.poller import READABLE, WRITABLE, PortablePoller, new_poller
from rayraft.links.round_trips import is_kernel_sending, min_round_trip
from rayraft.links.tls import AnySocket
from rayraft.util.linux import EPOLLEXCLUSIVE
from rayraft.util.locks import new_lock, new_rlock
from rayraft.util.per_process import PerProcess, current_process, reset_after_fork

log = logging.getLogger("rayraft")
type ReplyCallback = Callable[[bytes | BaseException], None]

INLINE_READ_SECONDS = 0.1  # how long a caller reads its own reply. Afterwards it must check for cancellation.
SMALL_READ_BYTES = 4096  # what a caller reads at first. A read that returns less has emptied the socket.
_SMALL_REPLY_BYTES = SMALL_READ_BYTES - HEADER_BYTES
MAX_BUFFERED_BYTES = 64 << 20  # above this, the remote process is stalled and gets no more calls
_REPLY = int(Kind.REPLY)
_NO_CALL = 0  # calls are numbered from 1
_PINGS_PER_PROBE = 2  # see `Link._is_ping_pending`
_EXCLUSIVE_WAIT_DESCRIPTORS = 2  # an `ExclusiveWait` polls the socket and its own wakeups
# The events that the `LinkThread` handles for a link.
READ = READABLE
READ_WRITE = READABLE | WRITABLE
# The flag that an `ExclusiveWait` needs, or 0 if this platform cannot support one.
EXCLUSIVE: Final = EPOLLEXCLUSIVE if hasattr(select, "epoll") and hasattr(os, "eventfd") else 0


class LinkLost(ConnectionError):
    """The connection has closed. The remote process may or may not have received the calls in flight."""


class Link:
    """Makes calls to one process.

    1. Each call completes exactly once: with a reply, or with LinkLost when the connection closes.
    2. Only the thread that holds ``_read_lock`` reads: either a caller waiting for a reply or the `LinkThread`. A
       waiting caller therefore gets its reply without a thread switch.
    3. If Ctrl-C interrupts a write or a read, the link closes, so no frame is sent or received partially or twice. A
       callback that it interrupts is called again with LinkLost.
    4. `call` runs no callback, because its caller may hold a lock. After a failed write, the `LinkThread` closes the
       link.
    5. The `LinkThread` is not told about bytes that wake a caller's `ExclusiveWait`. A caller that may have left some
       unread registers the socket again.
    6. A small call overtakes a large one. The leader puts a session's requests back in order.
    """

    def __init__(
        self,
        sock: AnySocket,
        on_end: Callable[[LinkLost], None] = lambda _: None,
        explain: Callable[[LinkLost], BaseException] = lambda error: error,
        on_frame: Callable[[Link, Frame], None] = lambda link, frame: None,
        ping: bytes | None = None,
    ) -> None:
        """``explain`` returns the exception for the calls in flight when the connection closes.

        ``on_frame`` receives the frames that are not replies, and must not raise. ``ping`` is a control request that
        the remote process answers at once. The owner of such a link must close it when it falls silent.
        """
        self._sock = sock
        self._on_close = on_end
        self._make_close_error = explain
        self._on_frame = on_frame
        self.was_active = False  # set whenever bytes arrive
        self._ping = ping
        self._progress_at = -inf  # when part of a reply last arrived, or part of a buffered request left
        self._last_reply_number = _NO_CALL
        self._write_error: LinkLost | None = None
        self.fd = sock.fileno()
        self._reader = new_frame_reader(sock)
        self._writer = FrameWriter(sock)
        self._writer.enable_pieces()
        self._read_buffer = new_read_buffer()
        self._write_lock = new_lock()
        self._read_lock: Any = new_rlock()  # never reentered, but it knows its owner after Ctrl-C
        self._call_numbers = itertools.count(1)
        self._calls: dict[int, ReplyCallback] = {}  # in flight, by number
        self._thread = link_thread()
        self._exclusive_wait: ExclusiveWait | None = None  # created on first use, because it takes two descriptors
        self._awaited_number = _NO_CALL  # the call whose caller uses it
        self.is_exclusive = False  # whether the `LinkThread` registers the socket with ``EPOLLEXCLUSIVE``
        self.lost = False
        self._thread.add(self)

    # --- calls --------------------------------------------------------------------------------------------------------

    def call(self, kind: Kind, data: bytes, done: ReplyCallback) -> LinkCall | None:
        """Send a call. ``done`` receives the reply or LinkLost, on any thread.

        Return None if nothing was sent because the connection has closed or the remote process is stalled.
        """
        call = LinkCall(self, next(self._call_numbers))
        with self._write_lock:
            if self.lost or self._write_error is not None or self._writer.buffered_bytes > MAX_BUFFERED_BYTES:
                return None
            pieces = self._writer.pieces
            # ``lanes`` holds the large frames whose pieces have yet to be sent.
            if pieces.lanes and not pieces.has_room(len(data), MAX_BUFFERED_BYTES):  # too many large frames are waiting
                return None
            try:
                self._calls[call.number] = done
                self._writer.put(kind, call.number, data)
                if self._writer.buffered_bytes:
                    self._thread.watch(self, READ_WRITE)
            except BaseException as error:
                self._fail_writes(error)
        return call

    def _fail_writes(self, error: BaseException) -> None:
        """Have the `LinkThread` close the link, and raise ``error`` unless it is an OSError. Hold the write lock."""
        self._write_error = LinkLost(f"a call could not be sent: {error!r}")
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.watch(self, READ_WRITE)
        if not isinstance(error, OSError):
            raise error

    def send(self, kind: Kind, number: int, body: bytes) -> None:
        """Send a frame that expects no reply, or drop it if the connection has closed."""
        try:
            with self._write_lock:
                if not self.lost:
                    self._writer.put(kind, number, body)
                    if self._writer.buffered_bytes:
                        self._thread.watch(self, READ_WRITE)
        except OSError as error:
            self.close(LinkLost(str(error)))

    @property
    def buffered_bytes(self) -> int:
        return self._writer.buffered_bytes

    @property
    def unsent_bytes(self) -> int:
        """The buffered bytes, and those of the large frames that wait for their turn."""
        return self._writer.buffered_bytes + self._writer.pieces.unsent_bytes

    def flush(self) -> None:
        """Send more of the buffered bytes, or close the link if a write has failed. The `LinkThread` calls this."""
        try:
            with self._write_lock:
                if self._write_error is not None:
                    raise self._write_error
                self._progress_at = time.monotonic()
                if self.lost:
                    return
                is_flushed = self._writer.flush()
                if is_flushed:
                    self._thread.watch(self, READ)
        except OSError as error:
            self.close(LinkLost(str(error)))

    def round_trip(self) -> float | None:
        return min_round_trip(self._sock)

    # --- late replies -------------------------------------------------------------------------------------------------

    def is_in_transit(self, call: LinkCall, timeout_s: float) -> bool:
        """Return whether a late call's request, its reply or a reply ahead of it may still be on the network.

        If so, the caller postpones its retry and asks again later. ``timeout_s`` is how long an attempt may take.
        This is a probe with side effects: it may send a ping, and it keeps its state between checks in ``call``.
        """
        if call.number not in self._calls:
            return False
        is_arriving = self._reader.is_receiving(_REPLY, call.number)
        now = time.monotonic()

        # A large request may still be leaving in pieces, or may have arrived only just now.
        with self._write_lock:
            if self._writer.pieces.may_be_forwarding(call.number, now):
                return True
            is_leaving = self._writer.pieces.has_frame_up_to(call.number)  # a command waits for its predecessors

        # If the remote process answers pings, they show what is still on the way.
        if self._ping is not None:
            if is_leaving or is_arriving:
                return True
            return self._is_ping_pending(call, self._ping, timed_out_before=now - timeout_s)

        # Otherwise the call counts as in transit while the link makes progress.
        if is_leaving and now - self._progress_at < timeout_s:
            return True
        if is_kernel_sending(self._sock, timeout_s):
            self._progress_at = now
        # A reply to a later call proves that the link is not the cause, however busy it is. The first check takes a
        # number that no call will use, as a marker: every call with a higher one was sent after this one became late.
        if call.first_later_number == _NO_CALL:
            call.first_later_number = next(self._call_numbers)
        is_overtaken = self._last_reply_number > call.first_later_number and not is_arriving
        if is_overtaken:
            return False
        return now - self._progress_at < timeout_s

    def _is_ping_pending(self, call: LinkCall, ping: bytes, timed_out_before: float) -> bool:
        """Probe with two pings, sending the next one if it is due. Return False once both have returned.

        Tunnels and proxies hide what they have buffered, but no ping overtakes a whole frame. So the first returns once
        the request has arrived, which starts the node's timeout. The second is sent after that timeout, and returns
        after any reply that was begun in time. It is due once the first has returned by ``timed_out_before``.
        """
        if len(call.pongs_at) == _PINGS_PER_PROBE:
            return False
        is_ping_in_flight = call.pings != len(call.pongs_at)
        # No pong has arrived before the first ping, so that one is due at once.
        if not is_ping_in_flight and all(pong_at <= timed_out_before for pong_at in call.pongs_at):
            sent = self.call(Kind.CONTROL, ping, call.record_pong)
            if sent is not None:
                call.pings += 1
        return True

    # --- replies ------------------------------------------------------------------------------------------------------

    def _open_exclusive_wait(self) -> ExclusiveWait | None:
        """Create the link's `ExclusiveWait`. Return None if that is unsupported or fails, or if the link has closed."""
        if not self._thread.supports_exclusive:
            return None
        try:
            with self._write_lock:
                if self._exclusive_wait is None and not self.lost:
                    # One statement, so that Ctrl-C cannot separate the two.
                    self._exclusive_wait, self.is_exclusive = ExclusiveWait(self.fd), True
            self._register_again()  # behind the caller's registration, so that Linux wakes the caller first
        except OSError:  # out of file descriptors
            return None
        except BaseException:  # Ctrl-C must not leave the socket unregistered
            self._register_again()
            raise
        return self._exclusive_wait

    def _register_again(self) -> None:
        """Renew the socket's registration with the `LinkThread`, so that it is told about any unread bytes."""
        with self._write_lock:
            needs_flush = self._writer.buffered_bytes or self._write_error
            self._thread.watch(self, READ_WRITE if needs_flush else READ)

    def _end_wait(self, number: int, *, is_drained: bool) -> None:
        if self._awaited_number == number:
            self._awaited_number = _NO_CALL
        if not is_drained:
            self._register_again()

    def wake_caller(self, number: int) -> None:
        """Wake the thread, if any, that is in `LinkCall.wait` for this call."""
        wait = self._exclusive_wait  # read once, because `close` may clear it
        if wait is not None and self._awaited_number == number:
            wait.wake()

    def read(self) -> None:
        """Read the replies that have arrived, unless a caller is reading."""
        if self._read_lock.acquire(blocking=False):
            try:
                self._read()
            finally:
                self._read_lock.release()
            number = self._awaited_number
            if number != _NO_CALL and number not in self._calls:  # this thread has read the reply that a caller awaits
                self.wake_caller(number)

    def _read(self, awaited: int = _NO_CALL) -> bool:
        """Read once and deliver the replies. Return True only if that has certainly emptied the socket.

        ``awaited`` is this thread's own call. Its reply skips the `FrameReader` if it is small and arrives alone.
        """
        self.was_active = True
        done = None  # the callback being delivered, for the Ctrl-C handler below
        taken = b""
        try:
            if awaited and not self._reader.partial_frame and self._reader.large_frame is None:
                taken = self._sock.recv(SMALL_READ_BYTES)
                size = len(taken) - HEADER_BYTES
                if 0 <= size < _SMALL_REPLY_BYTES and HEADER.unpack_from(taken) == (size, _REPLY, awaited):
                    self._last_reply_number = awaited
                    done = self._calls.get(awaited)  # before ``pop``, whose result Ctrl-C could discard
                    if done is not None and self._calls.pop(awaited, None) is not None:
                        done(taken[HEADER_BYTES:])
                    return True
            frames = self._reader.read(self._sock, self._read_buffer, taken)
            # Part of a frame or a reply counts as progress for `is_in_transit`. A heartbeat, for example, does not.
            if not frames or frames[0].kind == _REPLY:
                self._progress_at = time.monotonic()
            if self._reader.has_piece_counts:  # pieces, or an acknowledgment of them, have arrived
                self._exchange_piece_counts()
            for frame in frames:
                if frame.kind != _REPLY:
                    self._on_frame(self, frame)
                    continue
                number = frame.number
                self._last_reply_number = number
                done = self._calls.get(number)  # before ``pop``, whose result Ctrl-C could discard
                if done is not None:
                    is_claimed = self._calls.pop(number, None) is not None  # False if `close` has taken the call
                    if is_claimed:
                        _deliver(done, frame.body)
                done = None
        except BlockingIOError:
            pass
        except EOFError:
            self.close(LinkLost("the remote process has exited or closed the connection"))
        except OSError as error:
            self.close(LinkLost(str(error)))
        except BaseException:  # Ctrl-C: replies that were read but not delivered are lost
            if done is not None:  # put it back, so that `close` calls it with LinkLost
                self._calls[self._last_reply_number] = done
            self.close(LinkLost("interrupted while reading a reply"))
            raise
        return False

    def _exchange_piece_counts(self) -> None:
        """Acknowledge the pieces received, and send more of this side's (`rayraft.links.pieces`)."""
        self._progress_at = time.monotonic()
        with self._write_lock:
            if self.lost or self._write_error is not None:
                return
            try:
                self._writer.exchange_piece_counts(self._reader)
            except BaseException as error:
                self._fail_writes(error)
            if self._writer.buffered_bytes:
                self._thread.watch(self, READ_WRITE)

    def close(self, error: LinkLost) -> None:
        """Close the connection and fail the calls in flight with ``error``.

        Never call this with ``_write_lock`` held: a reply callback may wait for a thread that needs the lock.
        """
        with self._write_lock:
            if self.lost:
                return
            self.lost = True
            calls, self._calls = self._calls, {}  # one statement, because a reading thread takes calls without the lock
            self._thread.remove(self)
            with contextlib.suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)  # wakes a thread that is reading
            self._sock.close()
            self.wake_caller(self._awaited_number)
            self._exclusive_wait = None
        for done in calls.values():
            _deliver(done, self._make_close_error(error))
        self._on_close(error)

    def close_in_child(self) -> None:
        """Close the inherited socket in a forked child. The parent's connection stays open."""
        self.lost = True
        self._write_lock = new_lock()  # a thread of the parent may have held it at the fork
        self._exclusive_wait = None
        with contextlib.suppress(OSError):
            self._sock.close()


def _deliver(done: ReplyCallback, reply: bytes | BaseException) -> None:
    try:
        done(reply)
    except Exception:  # this thread must keep reading replies to other calls
        log.exception("failed to process the reply to a call")


class LinkCall(Struct):
    """A call in flight. Implements `rayraft.client.endpoints.PendingReply` and `NetworkCall`."""

    link: Link
    number: int
    is_interrupted: bool = False
    # The state of `Link.is_in_transit`.
    first_later_number: int = _NO_CALL  # calls with higher numbers were sent after this one was found to be late
    pings: int = 0  # the number sent
    pongs_at: tuple[float, ...] = ()  # when each of them returned

    def is_in_transit(self, timeout_s: float) -> bool:
        return self.link.is_in_transit(self, timeout_s)

    def record_pong(self, _: bytes | BaseException) -> None:
        self.pongs_at += (time.monotonic(),)

    def wait(self, timeout_s: float = INLINE_READ_SECONDS) -> None:
        """Receive the reply on this thread, unless another thread does or it takes too long.

        An early return loses nothing: the `LinkThread` delivers every reply that this thread does not read.
        """
        link = self.link
        number = self.number
        read_lock = link._read_lock
        if read_lock._is_owned():  # a callback or a signal handler is making a call
            return
        if not hasattr(select, "epoll"):  # gevent removes epoll, possibly after this link was opened
            return
        wait = link._exclusive_wait or link._open_exclusive_wait()
        if wait is None:
            return
        seconds_left = timeout_s if timeout_s < INLINE_READ_SECONDS else INLINE_READ_SECONDS  # `min` is slower
        deadline = time.monotonic() + seconds_left
        is_drained = True  # False while bytes that woke this thread may be unread
        try:
            # One caller waits at a time. If two get past this check together, one may wait out its `seconds_left`.
            while not link._awaited_number and seconds_left > 0:
                link._awaited_number = number  # before the next check, so that no wakeup is missed
                if number not in link._calls or self.is_interrupted:
                    break
                is_drained = False
                events = wait.poll(seconds_left, _EXCLUSIVE_WAIT_DESCRIPTORS)
                if not events or not read_lock.acquire(False):  # too late, or the `LinkThread` is reading
                    break
                link._awaited_number = _NO_CALL  # so that the reply's callback does not wake this thread
                is_drained = link._read(number)
                read_lock.release()
                if is_drained:
                    return
                seconds_left = deadline - time.monotonic()
            link._end_wait(number, is_drained=is_drained)
        except BaseException:  # unlike ``finally``, this also covers Ctrl-C during the cleanup above
            if read_lock._is_owned():
                read_lock.release()
            link._end_wait(number, is_drained=False)
            raise

    def interrupt(self) -> None:
        """End `wait` early, from any thread."""
        self.is_interrupted = True
        self.link.wake_caller(self.number)

    def detach(self) -> None:
        """Do nothing: the `LinkThread` receives every reply that no caller reads."""


class LinkThread:
    """The thread that reads all links of a process, except while a caller reads one."""

    def __init__(self) -> None:
        self.links: dict[int, Link] = {}  # by file descriptor
        self._poller = new_poller()
        self.supports_exclusive = bool(EXCLUSIVE) and not isinstance(self._poller, PortablePoller)
        self.process = current_process()
        reset_after_fork(self, LinkThread._close_in_child)
        threading.Thread(target=self._run, name="rayraft-links", daemon=True).start()

    def _close_in_child(self) -> None:
        while self.links:
            _, link = self.links.popitem()
            link.close_in_child()
        with contextlib.suppress(OSError):
            self._poller.close()

    def add(self, link: Link) -> None:
        self.links[link.fd] = link
        self._poller.register(link.fd, READ)

    def remove(self, link: Link) -> None:
        """Unregister a link. Call this before closing its socket, because the descriptor may be reused."""
        self.links.pop(link.fd, None)
        with contextlib.suppress(FileNotFoundError):  # Ctrl-C has interrupted `watch`
            self._poller.unregister(link.fd)

    def watch(self, link: Link, events: int) -> None:
        """Set the events to handle for a link: reads, or reads and buffered writes."""
        if link.lost:
            return
        try:  # `contextlib.suppress` would cost more than the call
            if link.is_exclusive:  # such a registration cannot be modified
                with contextlib.suppress(FileNotFoundError):
                    self._poller.unregister(link.fd)
                self._poller.register(link.fd, events | EXCLUSIVE)
            else:
                self._poller.modify(link.fd, events)
        except OSError:  # the link has just closed
            return

    def _run(self) -> None:
        """Flush and read the links as their sockets become ready.

        Under gevent this thread survives a fork, and must then leave the parent's sockets alone.
        """
        while self.process.flag[0]:  # false in a forked child
            for descriptor, events in self._poller.poll():
                link = self.links.get(descriptor)
                if link is None or not self.process.flag[0]:
                    continue
                if events & WRITABLE:
                    link.flush()
                if events & ~WRITABLE:  # data, or an error or a hangup, which the read reveals
                    link.read()
        self.process.park_if_inherited()


link_thread = PerProcess(LinkThread)


class ExclusiveWait:
    """A wait for a socket that the link thread also watches, without waking that thread. Linux only.

    If several epoll instances register a socket with ``EPOLLEXCLUSIVE``, Linux wakes only the first one that has a
    waiting thread. A kernel that chose another one, or all of them, would cost time but lose no event.

    Its descriptors close with the last reference, so a thread that still uses it cannot touch a reused descriptor.
    """

    _wakeups = -1  # the eventfd; negative if `__init__` failed before opening it

    def __init__(self, descriptor: int) -> None:
        """Raise OSError if the process is out of descriptors."""
        epoll = select.epoll()
        self._wakeups = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        epoll.register(descriptor, READABLE | EXCLUSIVE)
        epoll.register(self._wakeups, READABLE | select.EPOLLET)  # edge-triggered, so it is never read
        self.poll = epoll.poll

    def wake(self) -> None:
        """End the current or the next ``poll``."""
        os.eventfd_write(self._wakeups, 1)

    def __del__(self, close: Callable[[int], None] = os.close) -> None:  # globals may be gone at exit
        if self._wakeups >= 0:
            close(self._wakeups)
