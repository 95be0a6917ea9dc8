"""`Hub`: an event loop over the accepted and outgoing TCP connections of one thread.

The other side is a *peer* (another node) or a *client*. An accepted socket becomes a `Connection` after the *key
handshake*, in which the other side proves that it has the key. With TLS, a socket is *secured* once it has completed
the TLS handshake, which comes first.
"""

import contextlib
import logging
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Any

from rayraft.links import descriptors
from rayraft.links.credentials import TlsCredentials
from rayraft.links.eviction import warn_descriptor_limit
from rayraft.links.frames import NO_NUMBER, BrokenFrame, Frame, FrameWriter, Kind, new_frame_reader, new_read_buffer
from rayraft.links.handshake import (
    ACCEPT_PAUSE_SECONDS,
    HANDSHAKE_TIMEOUT_SECONDS,
    MAX_HANDSHAKES,
    LinkParty,
    LinkRefused,
    accept,
    accept_socket,
)
from rayraft.links.poller import READABLE, WRITABLE, new_poller
from rayraft.links.round_trips import min_round_trip
from rayraft.links.tls import AnySocket, TlsSocket
from rayraft.links.tls_acceptor import TlsAcceptor
from rayraft.util.uptime import uptime

log = logging.getLogger("rayraft")
BACKLOG = 256  # connections that the kernel queues until they are accepted
# While data arrives at least every `BUSY_SECONDS` on average, the thread spins for `SPIN_SECONDS` before sleeping.
# Waking a CPU takes longer than most replies do, especially on a virtual machine, whose CPU runs other guests
# meanwhile.
SPIN_SECONDS = 0.0003
BUSY_SECONDS = 0.002
MAX_GAP_SECONDS = 0.01  # a longer gap between arrivals counts as this long, so that the average recovers quickly
GAP_SMOOTHING = 8  # roughly how many recent gaps the average covers
_NOT_PAUSED = 0.0  # the value of ``Hub._resume_accepting_at`` while connections are accepted


def listen(host: str, ports: range = range(1)) -> socket.socket:
    """Return a socket listening on the first free port in ``ports`` (0: any). Raise OSError if none is free."""
    error: OSError = OSError(f"no ports to listen on: {ports}")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in ports:
        try:
            return socket.create_server((host, port), backlog=BACKLOG, family=family)
        except OSError as refused:
            error = refused
    raise error


class Connection:
    """One connection of a hub. Only the hub's thread may use it."""

    __slots__ = ("_hub", "caller", "closed", "node", "peer", "reader", "sock", "version", "writer")

    def __init__(self, hub: Hub, sock: AnySocket, node: int, version: int) -> None:
        self._hub = hub
        self.sock = sock
        self.reader = new_frame_reader(sock)
        self.writer = FrameWriter(sock)
        self.node = node  # 0 for a client
        self.peer: Any = None  # per-node state, owned by the hub's user
        self.caller: object = object()  # stands for a client, until the hub's user knows a better name
        self.version = version
        self.closed = False

    def send(self, kind: int, number: int, body: bytes) -> None:
        """Send a frame. If the connection is broken, `Hub.poll` calls ``on_end``."""
        if self.closed:
            return
        try:
            self.writer.put(kind, number, body)
        except OSError:
            self.drop()
            return
        if self.writer.buffered_bytes:
            self._hub.flush_when_writable(self)

    def exchange_piece_counts(self) -> None:
        """Acknowledge the pieces received, and send more of this side's. If the connection is broken, drop it."""
        try:
            self.writer.exchange_piece_counts(self.reader)
        except OSError:
            self.drop()
            return
        if self.writer.buffered_bytes:
            self._hub.flush_when_writable(self)

    def round_trip(self) -> float | None:
        return min_round_trip(self.sock)

    def request_round_trips(self) -> None:
        self.send(Kind.ROUND_TRIPS_REQUEST, NO_NUMBER, b"")

    def drop(self) -> None:
        """Close the connection. The next `Hub.poll` calls ``on_end``."""
        if not self.closed:
            self.closed = True
            self._hub.connections_to_close.append(self)


class Hub:
    """Accepts connections and delivers their frames to its thread. Other threads may call only `wake`.

    1. For each connection, ``on_open`` is called once after the handshake, then ``on_frames``, and finally ``on_end``
       once. Only `poll` calls ``on_end``.
    2. A remote process can never make `poll` raise: its connection is closed and the others continue.
    3. Clients get only their share of the file descriptors (`rayraft.links.descriptors`). Peers are always admitted.
    4. With credentials, the hub sees only connections that have completed a TLS handshake on another thread. The key
       handshake still runs here, so a hub whose thread is stuck admits nobody.
    """

    def __init__(
        self,
        on_frames: Callable[[Connection, list[Frame]], None],
        on_end: Callable[[Connection], None],
        on_open: Callable[[Connection], None] = lambda _: None,
        on_partial_frame: Callable[[Connection], None] = lambda _: None,
    ) -> None:
        """``on_partial_frame`` is called when bytes have arrived that complete no frame."""
        self._on_partial_frame = on_partial_frame
        self._on_open = on_open
        self._on_frames = on_frames
        self._on_close = on_end
        self._poller = new_poller()
        self._handlers: dict[int, Connection | Callable[[], None]] = {}  # by file descriptor
        self._read_buffer = new_read_buffer()
        self._connections: set[Connection] = set()
        self._clients: set[Connection] = set()  # the connections that count against the clients' share
        self.connections_to_close: list[Connection] = []  # to be closed by the next `poll`
        self._handshakes: dict[AnySocket, float] = {}  # the deadlines of key handshakes, oldest first
        self._peer_handshakes: set[AnySocket] = set()  # handshakes that claim to come from a peer
        self._listener: socket.socket | None = None
        self._tls_acceptor: TlsAcceptor | None = None
        self._secured: deque[tuple[TlsSocket, bytes]] = deque()  # from the `TlsAcceptor`, with this side's certificate
        self._unread: list[Connection] = []  # new connections whose first frames arrived with the handshake
        self._resume_accepting_at = _NOT_PAUSED
        # Placeholders until `accept_at`.
        self._key = b""
        self._local_party = LinkParty(oldest_version=0, newest_version=0)
        # Other threads interrupt `poll` by writing to this pair.
        self._wakeup_sender, self._wakeup_receiver = socket.socketpair()
        self._wakeup_pending = False
        # Time of the last arrival, and the average gap.
        self._last_arrival_at = 0.0
        self._average_arrival_gap = MAX_GAP_SECONDS
        for sock in (self._wakeup_sender, self._wakeup_receiver):
            sock.setblocking(False)
        self._register(self._wakeup_receiver, self._drain_wakeups)

    def accept_at(
        self, listener: socket.socket, key: bytes, party: LinkParty, credentials: TlsCredentials | None = None
    ) -> None:
        """Accept connections from processes that have ``key``. With ``credentials``, require mutual TLS."""
        listener.setblocking(False)
        self._key = key
        self._local_party = party
        if credentials is None:
            self._listener = listener
            self._register(listener, self._accept)
        else:
            self._tls_acceptor = TlsAcceptor(listener, credentials, self._queue_secured)

    def _register(self, sock: AnySocket, handler: Connection | Callable[[], None]) -> None:
        self._poller.register(sock.fileno(), READABLE)
        self._handlers[sock.fileno()] = handler

    def _unregister(self, sock: AnySocket) -> None:
        del self._handlers[sock.fileno()]
        self._poller.unregister(sock.fileno())

    @property
    def connections(self) -> int:
        return len(self._connections)

    def add(self, sock: AnySocket, node: int, version: int, *, is_client: bool = False) -> None:
        """Take ownership of a socket that has completed its handshake."""
        connection = Connection(self, sock, node, version)
        self._connections.add(connection)
        if is_client:
            self._clients.add(connection)
        self._register(sock, connection)
        self._on_open(connection)
        if isinstance(sock, TlsSocket) and sock.has_unread:  # the poller reports no event for bytes that TLS holds
            self._unread.append(connection)
            self.wake()

    def wake(self) -> None:
        """Make `poll` return soon, so that its thread can pick up other work. Any thread may call this."""
        if not self._wakeup_pending:
            self._wakeup_pending = True
            with contextlib.suppress(OSError):  # closed, or full of wakeups
                self._wakeup_sender.send(b"!")

    def _drain_wakeups(self) -> None:
        """Consume the pending wakeups, and take up the connections that were queued for this thread."""
        with contextlib.suppress(BlockingIOError):
            self._wakeup_receiver.recv(4096)
        self._wakeup_pending = False  # only after reading, so that the next wakeup is sent
        while self._secured:
            secured = self._take_secured()
            if secured is None:
                break
            sock, certificate = secured
            advance_handshake = self._begin_handshake(sock, certificate)
            advance_handshake()  # the hello may have arrived with the TLS handshake
        while self._unread:
            self._handle_events(self._unread.pop(), READABLE)

    def poll(self, timeout_s: float, spins: bool = True) -> None:
        """Wait up to ``timeout_s`` seconds for data, and deliver everything that has arrived.

        If ``spins`` is False, sleep immediately even under heavy traffic.
        """
        if self.connections_to_close:
            timeout_s = 0.0
        # Wake up in time for the next handshake deadline, or for the end of a pause in accepting connections.
        if self._handshakes or self._resume_accepting_at != _NOT_PAUSED:
            seconds_to_next_expiry = self._expire_handshakes()
            timeout_s = min(timeout_s, seconds_to_next_expiry)

        # Check without waiting, then spin briefly if traffic is heavy, and only then sleep.
        poll = self._poller.poll
        ready = poll(0)
        if not ready and timeout_s > 0:
            if spins and self._average_arrival_gap < BUSY_SECONDS:
                spin_until = uptime() + min(timeout_s, SPIN_SECONDS)
                while not ready and uptime() < spin_until:
                    os.sched_yield()  # let runnable processes go first
                    ready = poll(0)
            if not ready:
                ready = poll(timeout_s)

        # Update the moving average that tells whether traffic is heavy.
        now = uptime()
        gap = min(now - self._last_arrival_at, MAX_GAP_SECONDS)
        self._average_arrival_gap += (gap - self._average_arrival_gap) / GAP_SMOOTHING
        self._last_arrival_at = now

        for descriptor, events in ready:
            handler = self._handlers.get(descriptor)
            if isinstance(handler, Connection):
                self._handle_events(handler, events)
            elif handler is not None:  # None if it has closed since
                handler()
        while self.connections_to_close:
            self._close_connection(self.connections_to_close.pop())

    def _handle_events(self, connection: Connection, events: int) -> None:
        """Write and read as ``events`` allow, and pass on what has arrived. Close the connection if it is broken."""
        if connection.closed:
            return
        reader = connection.reader
        sock = connection.sock
        should_read = events & ~WRITABLE  # also after an error or a hangup, which the read reveals
        frames: list[Frame] = []
        try:
            if events & WRITABLE:
                is_flushed = connection.writer.flush()
                if is_flushed:
                    self._poller.modify(sock.fileno(), READABLE)
            if should_read:
                frames = reader.read(sock, self._read_buffer)
                if not frames:  # a large frame may be arriving
                    frames = reader.read_burst(sock, self._read_buffer)
        except BlockingIOError:
            pass
        except (EOFError, OSError) as error:
            if isinstance(error, BrokenFrame):
                log.warning("closing a connection that sent invalid data: %s", error)
            self._close_connection(connection)
            return
        if reader.has_piece_counts:  # pieces of a large frame, or an acknowledgment of them, have arrived
            connection.exchange_piece_counts()
        if frames:
            self._on_frames(connection, frames)
        elif should_read:
            self._on_partial_frame(connection)

    def flush_when_writable(self, connection: Connection) -> None:
        """Send a connection's buffered bytes as soon as its socket is writable."""
        self._poller.modify(connection.sock.fileno(), READABLE | WRITABLE)

    def _close_connection(self, connection: Connection) -> None:
        """Close a connection and call ``on_end``, unless that has been done already."""
        if connection in self._connections:
            self._connections.remove(connection)
            self._clients.discard(connection)
            connection.closed = True
            self._unregister(connection.sock)
            connection.sock.close()
            self._on_close(connection)

    # --- new connections ----------------------------------------------------------------------------------------------

    def _accept(self) -> None:
        """Accept one connection, if any is waiting, and begin its handshake."""
        assert self._listener is not None
        accepted = accept_socket(self._listener, partial(self._pause_accepting, self._listener))
        if accepted is not None:
            sock, _host = accepted
            self._begin_handshake(sock)

    def _pause_accepting(self, listener: socket.socket) -> None:
        """Ignore the listener for a while, because the process is out of file descriptors."""
        self._unregister(listener)
        self._resume_accepting_at = time.monotonic() + ACCEPT_PAUSE_SECONDS

    def _queue_secured(self, sock: TlsSocket, certificate: bytes) -> None:
        """Pass a connection to the hub's thread. Runs on the thread of the `TlsAcceptor`."""
        if len(self._secured) >= MAX_HANDSHAKES:
            self._close_oldest_secured()
        self._secured.append((sock, certificate))
        self.wake()

    def _close_oldest_secured(self) -> None:
        oldest = self._take_secured()
        if oldest is not None:
            sock, _certificate = oldest
            sock.close()

    def _take_secured(self) -> tuple[TlsSocket, bytes] | None:
        """Remove and return the oldest secured connection, or None if another thread has taken the last one."""
        try:
            return self._secured.popleft()
        except IndexError:
            return None

    def _begin_handshake(self, sock: AnySocket, certificate: bytes = b"") -> Callable[[], None]:
        """Start a key handshake. Return the function that advances it, which `poll` calls whenever data arrives."""
        if len(self._handshakes) >= MAX_HANDSHAKES:
            # Make room by dropping the oldest handshake, but a peer's only if there is no other (False sorts first).
            evicted = min(self._handshakes, key=lambda each: each in self._peer_handshakes)
            self._abort_handshake(evicted)
        self._handshakes[sock] = time.monotonic() + HANDSHAKE_TIMEOUT_SECONDS
        handshake = accept(sock, self._key, self._local_party, partial(self._admit, sock), certificate)
        advance = partial(self._advance_handshake, sock, handshake)
        self._register(sock, advance)
        return advance

    def _admit(self, sock: AnySocket, is_peer: bool) -> bool:
        """Return whether a handshake may continue: always for a peer, and for a client if descriptors are to spare."""
        if is_peer:
            self._peer_handshakes.add(sock)
            return True
        # A new descriptor is the lowest free one, so a high number means that something else has taken the rest.
        # Clients may use half of the headroom between the watermark, where descriptors count as low, and the limit.
        highest_allowed = (descriptors.high_watermark() + descriptors.open_files_limit()) // 2
        client_count = len(self._clients) + len(self._handshakes)
        if sock.fileno() > highest_allowed or client_count > descriptors.max_client_links():
            warn_descriptor_limit()
            return False
        return True

    def _advance_handshake(self, sock: AnySocket, handshake: Iterator[None]) -> None:
        """Run a handshake until it needs more data. Add the connection once it succeeds, or close it if it fails."""
        try:
            next(handshake)
        except StopIteration as end:  # the generator has returned its result
            self._remove_handshake(sock)
            party, version = end.value
            self.add(sock, party.node, version, is_client=not party.is_peer)
        except OSError as error:
            if isinstance(error, LinkRefused):
                log.debug("rejected a connection: %s", error)
            self._abort_handshake(sock)

    def _remove_handshake(self, sock: AnySocket) -> None:
        del self._handshakes[sock]
        self._peer_handshakes.discard(sock)
        self._unregister(sock)

    def _abort_handshake(self, sock: AnySocket) -> None:
        self._remove_handshake(sock)
        sock.close()

    def _expire_handshakes(self) -> float:
        """Drop expired handshakes and resume accepting after a pause. Return the seconds until the next check."""
        now = time.monotonic()
        expired = [sock for sock, deadline in self._handshakes.items() if deadline <= now]
        for sock in expired:
            self._abort_handshake(sock)
        is_paused = self._resume_accepting_at != _NOT_PAUSED
        if is_paused and self._resume_accepting_at <= now and self._listener is not None:
            self._resume_accepting_at = _NOT_PAUSED
            self._register(self._listener, self._accept)
        next_check_at = min(self._handshakes.values(), default=inf)
        if self._resume_accepting_at != _NOT_PAUSED:
            next_check_at = min(next_check_at, self._resume_accepting_at)
        return max(0.0, next_check_at - now)

    def close(self) -> None:
        """Close all connections without calling ``on_end``."""
        if self._tls_acceptor is not None:
            self._tls_acceptor.close()
        while self._secured:
            self._close_oldest_secured()
        for connection in self._connections:
            connection.closed = True
            connection.sock.close()
        for sock in (*self._handshakes, self._wakeup_sender, self._wakeup_receiver):
            sock.close()
        if self._listener is not None:
            self._listener.close()
        self._poller.close()
