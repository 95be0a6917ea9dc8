"""TLS between the frames and a non-blocking socket.

`ssl.SSLSocket` has no ``sendmsg``, hides buffered bytes from ``poll`` and raises its own errors when it would block,
so the encryption is done by an `ssl.SSLObject` instead.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator, Sequence

from rayraft.util.locks import new_lock

# Bytes per system call. A connection's buffers grow to these sizes and never shrink.
RECEIVE_BYTES = 64 << 10  # each read allocates this much, and malloc would map a larger block from the kernel
ENCRYPT_BYTES = 256 << 10  # each chunk releases the GIL twice, which is slow while another thread is busy
MAX_HANDSHAKE_BYTES = 256 << 10
HANDSHAKE_RECORD = b"\x16"  # the first byte that a TLS client sends


class TlsSocket:
    """An encrypted connection with the methods of a socket that links use. One thread may read while another writes.

    1. The lock is held while encrypting or decrypting, and never during a system call.
    2. Plaintext counts as sent only once all its ciphertext is. The caller therefore keeps it buffered, waits until the
       socket is writable, and offers the same bytes again.
    3. ``poll`` does not see received bytes that were not returned yet, so a reader continues while `has_unread` is set.
    """

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """``context`` determines the side. A client verifies the certificate against ``server_name``."""
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, server_name)
        self._lock = new_lock()
        self._unsent = memoryview(b"")  # ciphertext
        self._unsent_plaintext_bytes = 0  # the size of the chunk that ``_unsent`` is the end of
        self.has_unread = False
        self.fileno, self.close, self.shutdown = sock.fileno, sock.close, sock.shutdown
        self.getsockopt, self.setsockopt, self.getpeername = sock.getsockopt, sock.setsockopt, sock.getpeername
        self.setblocking, self.settimeout = sock.setblocking, sock.settimeout

    def __enter__(self) -> TlsSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def check(self) -> None:
        """Check invariant 2."""
        assert not self._unsent or 0 < self._unsent_plaintext_bytes <= ENCRYPT_BYTES

    def handshake(self, deadline: float, max_bytes: int = MAX_HANDSHAKE_BYTES) -> None:
        """Block until the handshake is complete, reading at most ``max_bytes``.

        Raise TimeoutError at ``deadline`` (`time.monotonic`), ssl.SSLError or another OSError.
        """
        self._sock.settimeout(max(0.001, deadline - time.monotonic()))
        for _ in self.handshake_steps(max_bytes):
            if (seconds := deadline - time.monotonic()) <= 0:
                raise TimeoutError("the TLS handshake timed out")
            self._sock.settimeout(seconds)

    def handshake_steps(self, max_bytes: int = MAX_HANDSHAKE_BYTES) -> Iterator[bool]:
        """Perform the handshake, yielding before each read whether this side has sent anything yet."""
        has_sent = False
        while True:
            try:
                self._tls.do_handshake()
                self.has_unread = bool(self._incoming.pending)
                return
            except ssl.SSLWantReadError:
                pass
            finally:
                if self._outgoing.pending:  # after a failure, the alert that tells the other side why
                    self._sock.sendall(self._outgoing.read())  # a new socket can buffer this much
                    has_sent = True
            if max_bytes <= 0:
                raise ConnectionError("the TLS handshake is too long")
            yield has_sent
            with contextlib.suppress(BlockingIOError):
                if not (data := self._sock.recv(min(max_bytes, RECEIVE_BYTES))):
                    raise ConnectionError("the remote process closed the connection during the TLS handshake")
                max_bytes -= len(data)
                self._incoming.write(data)

    def peer_certificate(self) -> bytes | None:
        """Return the other side's certificate in DER form."""
        return self._tls.getpeercert(binary_form=True)

    def recv_into(self, buffer: memoryview) -> int:
        """Read from the socket at most once. Return 0 at the end of the stream.

        Raise BlockingIOError if no whole record has arrived, even if the socket is blocking.
        """
        data = b""
        if not self.has_unread and not (data := self._sock.recv(RECEIVE_BYTES)):
            return 0
        filled, size, incoming = 0, len(buffer), self._incoming
        with self._lock:
            incoming.write(data)
            self.has_unread = False
            try:
                # Each read returns one record, or as much of it as fits, or nothing once the other side has closed.
                while count := self._tls.read(size - filled, buffer[filled:] if filled else buffer):
                    filled += count  # type: ignore[operator]
                    if filled == size:
                        self.has_unread = bool(incoming.pending or self._tls.pending())
                        break
                    if not incoming.pending:
                        break
                return filled
            except ssl.SSLWantReadError:
                pass
        if not filled:
            raise BlockingIOError
        return filled

    def sendmsg(self, parts: Sequence[bytes | memoryview]) -> int:
        """Send until the socket is full. Return how many bytes were sent, or raise BlockingIOError (invariant 2)."""
        if self._unsent:
            self._unsent = self._unsent[self._sock.send(self._unsent) :]
            if self._unsent:
                raise BlockingIOError
            return self._unsent_plaintext_bytes
        sent = 0
        for chunk in (b"".join(parts),) if sum(map(len, parts)) <= ENCRYPT_BYTES else _chunks(parts):
            with self._lock:
                count = self._tls.write(chunk)
                ciphertext = self._outgoing.read()
            try:
                accepted = self._sock.send(ciphertext)
            except BlockingIOError:
                accepted = 0
            if accepted < len(ciphertext):
                self._unsent, self._unsent_plaintext_bytes = memoryview(ciphertext)[accepted:], count
                if not sent:
                    raise BlockingIOError
                break
            sent += count
        return sent

    def send(self, data: bytes) -> int:
        return self.sendmsg((data,))

    def sendall(self, data: bytes) -> None:
        """Send a handshake message. The socket must be blocking."""
        with self._lock:
            self._tls.write(data)
            ciphertext = self._outgoing.read()
        self._sock.sendall(ciphertext)

    def recv(self, size: int) -> bytes:
        """Like `recv_into`, for handshake messages."""
        buffer = memoryview(bytearray(size))
        return bytes(buffer[: self.recv_into(buffer)])


type AnySocket = socket.socket | TlsSocket


def _chunks(parts: Sequence[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Regroup the parts into chunks of `ENCRYPT_BYTES`, so that small frames share a record."""
    taken: list[memoryview] = []
    room = ENCRYPT_BYTES
    for each in parts:
        part = memoryview(each)
        while len(part) >= room:
            yield b"".join([*taken, part[:room]]) if taken else part[:room]
            taken, part, room = [], part[room:], ENCRYPT_BYTES
        if part:
            taken.append(part)
            room -= len(part)
    if taken:
        yield b"".join(taken)
