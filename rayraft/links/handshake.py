"""The handshake: two processes prove that they share a key and negotiate a protocol version.

Each side sends a fixed-length hello containing a nonce, and an HMAC of both hellos under the key. It trusts the other
side's hello only after verifying that HMAC. The key itself is never sent, so both sides must already have it.

With TLS, this handshake runs inside it, and the HMAC also covers the server's certificate (channel binding).
"""

import contextlib
import hmac
import logging
import secrets
import socket
import ssl
import struct
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass

from rayraft.links.credentials import TlsCredentials, report_handshake_failure
from rayraft.links.tls import AnySocket, TlsSocket

log = logging.getLogger("rayraft")
MAGIC = b"rayraft\x01"  # starts every hello and identifies the handshake version
KEY_BYTES = 32
MAX_HANDSHAKES = 64  # concurrent handshakes; beyond this the oldest is dropped, peers last
HANDSHAKE_TIMEOUT_SECONDS = 5.0  # time limit for a handshake
ACCEPT_PAUSE_SECONDS = 1.0  # how long to stop accepting after running out of file descriptors
DEAD_CONNECTION_SECONDS = 5  # a connection is dropped if the remote machine acknowledges nothing for this long
# An idle connection is probed after 2, 3 and 4 seconds, and dropped only if all three probes are lost.
KEEPALIVE_IDLE_SECONDS, KEEPALIVE_INTERVAL_SECONDS = 2, 1
_TCP_OPTIONS = {  # each is set if the system supports it
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_SECONDS,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_SECONDS,  # the macOS name
    "TCP_KEEPINTVL": KEEPALIVE_INTERVAL_SECONDS,
    "TCP_KEEPCNT": (DEAD_CONNECTION_SECONDS - KEEPALIVE_IDLE_SECONDS) // KEEPALIVE_INTERVAL_SECONDS,
    "TCP_USER_TIMEOUT": DEAD_CONNECTION_SECONDS * 1000,  # defaults to minutes; overrides the probe count
}
_HELLO = struct.Struct("<8s32sHHQ")
_PEER_TAG = b"raftpeer"  # prefixes a peer's nonce
HELLO_BYTES, PROOF_BYTES = _HELLO.size, 32
WELCOME_BYTES = HELLO_BYTES + PROOF_BYTES


class LinkRefused(ConnectionError):
    """The remote process has a different key or an incompatible version, or is not a rayraft process."""


@dataclass(frozen=True, slots=True)
class LinkParty:
    """One side of a link: its supported protocol versions and its node ID (0 for a client)."""

    oldest_version: int
    newest_version: int
    node: int = 0
    is_peer: bool = False  # a node that connects without its ID but does not count as a client


def configure_socket(sock: socket.socket) -> None:
    """Send small writes immediately, and detect an unreachable or lost remote machine within seconds."""
    with contextlib.suppress(OSError):  # the connection has closed, which its user will notice
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if (option := getattr(socket, name, None)) is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


def accept_socket(listener: socket.socket, pause: Callable[[], None]) -> tuple[socket.socket, str] | None:
    """Return a new non-blocking connection and its host, if any. Call ``pause`` if retrying at once would spin."""
    try:
        sock, address = listener.accept()
    except BlockingIOError, ConnectionError:  # already closed
        return None
    except OSError as error:  # too many open files
        log.warning("cannot accept connections, trying again in %s s: %s", ACCEPT_PAUSE_SECONDS, error)
        pause()
        return None
    sock.setblocking(False)
    configure_socket(sock)
    return sock, address[0]


def new_key() -> bytes:
    return secrets.token_bytes(KEY_BYTES)


def new_hello(party: LinkParty) -> bytes:
    tag = _PEER_TAG if party.is_peer else b""
    return _HELLO.pack(
        MAGIC, tag + secrets.token_bytes(32 - len(tag)), party.oldest_version, party.newest_version, party.node
    )


def is_peer_hello(hello: bytes) -> bool:
    """Return whether a handshake's hello message claims to come from a node rather than a client."""
    _, nonce, _, _, node = _HELLO.unpack(hello)
    return bool(node or nonce.startswith(_PEER_TAG))


def key_proof(key: bytes, side: bytes, caller: bytes, called: bytes, certificate: bytes = b"") -> bytes:
    """Return the proof that ``side`` has the key. The two proofs differ, so neither side can replay the other's."""
    return hmac.digest(key, side + caller + called + certificate, "sha256")


def negotiate_version(local: LinkParty, hello: bytes) -> tuple[LinkParty, int]:
    """Return the remote party and the newest common protocol version. Verify the remote proof first.

    Raise LinkRefused if there is no common version.
    """
    magic, _, oldest, newest, node = _HELLO.unpack(hello)
    if magic != MAGIC:
        raise LinkRefused("the remote process uses a different handshake, so it runs another version of rayraft")
    version = min(local.newest_version, newest)
    if version < max(local.oldest_version, oldest):
        raise LinkRefused(
            f"the remote process supports protocol versions {oldest} to {newest}, but this process supports "
            f"{local.oldest_version} to {local.newest_version}: their rayraft versions are too far apart"
        )
    return LinkParty(oldest, newest, node, is_peer_hello(hello)), version


def connect(
    address: tuple[str, int], key: bytes, party: LinkParty, timeout_s: float, credentials: TlsCredentials | None = None
) -> tuple[AnySocket, int]:
    """Connect to a listening `Hub`, with TLS if there are ``credentials``. Return the socket and the protocol version.

    Raise LinkRefused if either side lacks ``key`` or there is no common version, and OSError (or TimeoutError) if no
    connection is established within ``timeout_s`` seconds. TLS needs another round trip, and may take as long again.
    """
    context = credentials.current().client if credentials else None
    deadline = time.monotonic() + timeout_s
    tcp = socket.create_connection(address, timeout_s)
    sock: AnySocket = tcp
    try:
        configure_socket(tcp)
        certificate = b""
        if context is not None:
            deadline += timeout_s
            sock = TlsSocket(tcp, context)
            sock.handshake(deadline)
            certificate = sock.peer_certificate() or b""
        hello = new_hello(party)
        sock.sendall(hello)
        welcome = b""
        while len(welcome) < WELCOME_BYTES:
            sock.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                welcome += _receive(sock, WELCOME_BYTES - len(welcome))
            except BlockingIOError:  # part of a TLS record
                if time.monotonic() >= deadline:
                    raise TimeoutError("the handshake timed out") from None
        other, remote_proof = welcome[:HELLO_BYTES], welcome[HELLO_BYTES:]
        if not hmac.compare_digest(remote_proof, key_proof(key, b"called", hello, other, certificate)):
            raise LinkRefused(f"the process at {address[0]}:{address[1]} has a different key, so it is a new process")
        _, version = negotiate_version(party, other)
        sock.sendall(key_proof(key, b"caller", hello, other, certificate))
        sock.setblocking(False)
    except BaseException as error:
        sock.close()
        if isinstance(error, ssl.SSLError):
            report_handshake_failure(address[0], error)
        raise
    return sock, version


def accept(
    sock: AnySocket, key: bytes, party: LinkParty, admit: Callable[[bool], bool], certificate: bytes = b""
) -> Generator[None, None, tuple[LinkParty, int]]:
    """Perform the handshake on an accepted connection. Yield instead of blocking when more data is needed.

    At most one hello and one proof are buffered. ``admit`` receives whether the caller claims to be a peer, and returns
    whether there is capacity for it. ``certificate`` is the one that this side presented, if the socket uses TLS.
    Return the remote party and the negotiated version. Raise LinkRefused or OSError.
    """
    hello = yield from _read_exactly(sock, HELLO_BYTES)
    if not admit(is_peer_hello(hello)):  # before the welcome, so the caller backs off without sending calls
        raise LinkRefused("no file descriptors are left for clients")
    mine = new_hello(party)
    welcome = mine, key_proof(key, b"called", hello, mine, certificate)
    if sock.sendmsg(welcome) < WELCOME_BYTES:  # a new socket can buffer this much
        raise LinkRefused("the remote process is not reading")
    remote_proof = yield from _read_exactly(sock, PROOF_BYTES)
    if not hmac.compare_digest(remote_proof, key_proof(key, b"caller", hello, mine, certificate)):
        raise LinkRefused("a process without the key tried to connect")
    return negotiate_version(party, hello)


def _read_exactly(sock: AnySocket, size: int) -> Generator[None, None, bytes]:
    """Read exactly ``size`` bytes, yielding whenever none are available."""
    data = b""
    while len(data) < size:
        try:
            data += _receive(sock, size - len(data))
        except BlockingIOError:
            yield
    return data


def _receive(sock: AnySocket, size: int) -> bytes:
    if part := sock.recv(size):
        return part
    raise LinkRefused("the remote process closed the connection during the handshake")
