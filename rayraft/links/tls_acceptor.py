"""Accept connections and perform their TLS handshakes, which take too long for a hub's thread."""

import contextlib
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from rayraft.links.credentials import TlsCredentials, UnusableCertificate, report_handshake_failure
from rayraft.links.handshake import ACCEPT_PAUSE_SECONDS, HANDSHAKE_TIMEOUT_SECONDS, MAX_HANDSHAKES, accept_socket
from rayraft.links.poller import READABLE, new_poller
from rayraft.links.tls import TlsSocket

CLOSE_TIMEOUT_SECONDS = 1.0  # the thread may be waiting for the disk that holds the certificate
CERTIFICATE_CHECK_SECONDS = 10.0


@dataclass(slots=True)
class _Handshake:
    sock: socket.socket
    host: str
    deadline: float
    steps: Iterator[bool]
    is_answered: bool = False  # whether the caller's hello has arrived and was answered


class TlsAcceptor:
    """One thread that performs all TLS handshakes of a listening socket, without waiting for any single caller.

    1. Only callers with a valid certificate are passed on.
    2. At most `MAX_HANDSHAKES` are in progress, each for at most `HANDSHAKE_TIMEOUT_SECONDS`.
    3. Room is made at the stage that holds the most handshakes, so callers that stall at one stage displace each other
       and not the callers at the other stage.
    """

    def __init__(
        self, listener: socket.socket, credentials: TlsCredentials, on_secured: Callable[[TlsSocket, bytes], None]
    ) -> None:
        """``on_secured`` takes each connection, with the certificate that this side presented. It must not block."""
        self._listener, self._credentials, self._on_secured = listener, credentials, on_secured
        self._handshakes: dict[int, _Handshake] = {}  # by file descriptor, oldest first
        self._resume_accepting_at = float("inf")
        self._check_certificate_at = 0.0
        self._stop_sender, self._stop_receiver = socket.socketpair()
        self._poller = new_poller()
        for sock in (listener, self._stop_receiver):
            self._poller.register(sock.fileno(), READABLE)
        self._thread = threading.Thread(target=self._run, name="rayraft-tls", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Check invariant 2."""
        assert len(self._handshakes) <= MAX_HANDSHAKES

    def close(self) -> None:
        """Close the listening socket and the handshakes in progress."""
        with self._stop_sender, contextlib.suppress(OSError):  # already closed
            self._stop_sender.send(b"!")  # closing is not enough while a forked child shares the socket
        self._thread.join(CLOSE_TIMEOUT_SECONDS)

    def _run(self) -> None:
        with self._listener, self._stop_receiver, contextlib.closing(self._poller):
            while self._stop_receiver.fileno() not in (ready := dict(self._poller.poll(self._expire()))):
                for number in ready.keys() & self._handshakes.keys():
                    self._advance(self._handshakes[number])
                if self._listener.fileno() in ready:
                    self._accept()
            for handshake in self._handshakes.values():
                handshake.sock.close()

    def _accept(self) -> None:
        if not (accepted := accept_socket(self._listener, self._pause_accepting)):
            return
        sock, host = accepted
        if len(self._handshakes) >= MAX_HANDSHAKES:
            ((stage, _),) = Counter(each.is_answered for each in self._handshakes.values()).most_common(1)
            self._abort(next(each for each in self._handshakes.values() if each.is_answered == stage))
        handshake = _Handshake(sock, host, time.monotonic() + HANDSHAKE_TIMEOUT_SECONDS, self._steps(sock))
        self._handshakes[sock.fileno()] = handshake
        self._poller.register(sock.fileno(), READABLE)

    def _pause_accepting(self) -> None:
        self._poller.unregister(self._listener.fileno())
        self._resume_accepting_at = time.monotonic() + ACCEPT_PAUSE_SECONDS

    def _steps(self, sock: socket.socket) -> Iterator[bool]:
        """Begin once the caller has sent something, so that a silent one costs no TLS state."""
        contexts = self._credentials.current()
        secured = TlsSocket(sock, contexts.server)
        steps = secured.handshake_steps()
        next(steps)  # the socket is readable already
        yield from steps
        self._remove(sock)
        self._on_secured(secured, contexts.certificate)

    def _advance(self, handshake: _Handshake) -> None:
        try:
            handshake.is_answered = next(handshake.steps, True)
        except OSError as error:
            report_handshake_failure(handshake.host, error)
            self._abort(handshake)

    def _remove(self, sock: socket.socket) -> None:
        del self._handshakes[sock.fileno()]
        self._poller.unregister(sock.fileno())

    def _abort(self, handshake: _Handshake) -> None:
        self._remove(handshake.sock)
        handshake.sock.close()

    def _expire(self) -> float:
        """Drop expired handshakes and do the other timed work. Return the seconds until more is due."""
        now = time.monotonic()
        for handshake in [each for each in self._handshakes.values() if each.deadline <= now]:
            self._abort(handshake)
        if self._resume_accepting_at <= now:
            self._resume_accepting_at = float("inf")
            self._poller.register(self._listener.fileno(), READABLE)
        if self._check_certificate_at <= now:
            self._check_certificate_at = now + CERTIFICATE_CHECK_SECONDS
            with contextlib.suppress(UnusableCertificate):
                self._credentials.current()  # reports unusable or expiring files even if no caller arrives
        deadlines = (each.deadline for each in self._handshakes.values())
        return min(self._resume_accepting_at, self._check_certificate_at, *deadlines) - now
