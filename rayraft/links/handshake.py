"""The handshake: two processes prove to each other that they have the same key, and agree on a protocol version.

Each side sends a hello of fixed length with random bytes in it, and an HMAC of both hellos with the key. It trusts the
other's hello only after checking that HMAC. The key itself is never sent here: both sides must have it before.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import struct
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass

MAGIC = b"rayraft\x01"  # begins every hello, and names the version of the handshake itself
KEY_BYTES = 32
SILENT_SECONDS = 5  # a connection ends when the other machine has confirmed nothing for so long
# An idle connection is probed after 2, 3 and 4 seconds, and ends only if all three probes are lost.
KEEPALIVE_IDLE_SECONDS, KEEPALIVE_INTERVAL_SECONDS = 2, 1
_TCP_OPTIONS = {  # each is set where the system has it
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_SECONDS,
    "TCP_KEEPALIVE": KEEPALIVE_IDLE_SECONDS,  # its name on macOS
    "TCP_KEEPINTVL": KEEPALIVE_INTERVAL_SECONDS,
    "TCP_KEEPCNT": (SILENT_SECONDS - KEEPALIVE_IDLE_SECONDS) // KEEPALIVE_INTERVAL_SECONDS,
    "TCP_USER_TIMEOUT": SILENT_SECONDS * 1000,  # the default is minutes; it overrides the count
}
_HELLO = struct.Struct("<8s32sHHQ")
_PEER_TAG = b"raftpeer"  # begins the nonce of a peer, where older versions ignore it
HELLO_BYTES, PROOF_BYTES = _HELLO.size, 32
WELCOME_BYTES = HELLO_BYTES + PROOF_BYTES


class LinkRefused(ConnectionError):
    """The other side has another key, speaks another version, or is no rayraft process."""


@dataclass(frozen=True, slots=True)
class Speaker:
    """One side of a link: the protocol versions that it speaks, and the number of its node (0 for a client)."""

    oldest: int
    newest: int
    node: int = 0
    is_peer: bool = False  # a node that connects without its number, but does not count as a client


def prepare(sock: socket.socket) -> None:
    """Make a socket send small data at once, and notice in seconds that the other machine is cut off or gone."""
    with contextlib.suppress(OSError):  # the connection has ended, which its user will notice
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if (option := getattr(socket, name, None)) is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


def new_key() -> bytes:
    return secrets.token_bytes(KEY_BYTES)


def new_hello(speaker: Speaker) -> bytes:
    tag = _PEER_TAG if speaker.is_peer else b""
    return _HELLO.pack(MAGIC, tag + secrets.token_bytes(32 - len(tag)), speaker.oldest, speaker.newest, speaker.node)


def claims_peer(hello: bytes) -> bool:
    """Return whether a hello says that it comes from a node."""
    _, nonce, _, _, node = _HELLO.unpack(hello)
    return bool(node or nonce.startswith(_PEER_TAG))


def proof(key: bytes, side: bytes, caller: bytes, called: bytes) -> bytes:
    """Return the proof that ``side`` has the key. The two proofs differ, so that neither side can echo the other's."""
    return hmac.digest(key, side + caller + called, "sha256")


def agree(mine: Speaker, hello: bytes) -> tuple[Speaker, int]:
    """Return the other side, and the newest protocol version that both speak. Check its proof before you call this.

    Raise LinkRefused if there is no such version.
    """
    magic, _, oldest, newest, node = _HELLO.unpack(hello)
    if magic != MAGIC:
        raise LinkRefused("the other side uses another kind of handshake: it runs another version of rayraft")
    version = min(mine.newest, newest)
    if version < max(mine.oldest, oldest):
        raise LinkRefused(
            f"the other side speaks versions {oldest} to {newest} of the protocol, and this side {mine.oldest} to "
            f"{mine.newest}: their versions of rayraft are too far apart"
        )
    return Speaker(oldest, newest, node, claims_peer(hello)), version


def connect(address: tuple[str, int], key: bytes, speaker: Speaker, timeout_s: float) -> tuple[socket.socket, int]:
    """Connect to a listening `Hub`, and return the socket and the protocol version to speak.

    Raise LinkRefused if one side does not have ``key`` or no version fits, and OSError (or TimeoutError) if there is no
    connection within ``timeout_s`` seconds.
    """
    deadline = time.monotonic() + timeout_s
    sock = socket.create_connection(address, timeout_s)
    try:
        prepare(sock)
        hello = new_hello(speaker)
        sock.sendall(hello)
        welcome = b""
        while len(welcome) < WELCOME_BYTES:
            sock.settimeout(max(0.001, deadline - time.monotonic()))
            welcome += _receive(sock, WELCOME_BYTES - len(welcome))
        other, shown = welcome[:HELLO_BYTES], welcome[HELLO_BYTES:]
        if not hmac.compare_digest(shown, proof(key, b"called", hello, other)):
            raise LinkRefused(f"the process at {address[0]}:{address[1]} has another key, so it is a new one")
        _, version = agree(speaker, other)
        sock.sendall(proof(key, b"caller", hello, other))
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock, version


def accept(
    sock: socket.socket, key: bytes, speaker: Speaker, admit: Callable[[bool], bool]
) -> Generator[None, None, tuple[Speaker, int]]:
    """Shake hands with a process that has connected. This never waits: it yields until more has arrived.

    It keeps no more than a hello and a proof. ``admit`` learns whether the caller claims to be a peer, and returns
    whether there is room for it. Return the other side and the version to speak. Raise LinkRefused or OSError.
    """
    hello = yield from _arrived(sock, HELLO_BYTES)
    if not admit(claims_peer(hello)):  # before the welcome, so that the caller backs off and sends no call here
        raise LinkRefused("there are no file descriptors left for clients")
    mine = new_hello(speaker)
    if sock.send(mine + proof(key, b"called", hello, mine)) < WELCOME_BYTES:  # a new socket has room for more than that
        raise LinkRefused("the other side does not read")
    shown = yield from _arrived(sock, PROOF_BYTES)
    if not hmac.compare_digest(shown, proof(key, b"caller", hello, mine)):
        raise LinkRefused("a process without the key tried to connect")
    return agree(speaker, hello)


def _arrived(sock: socket.socket, size: int) -> Generator[None, None, bytes]:
    """Read ``size`` bytes, and never more. Yield whenever there are none."""
    data = b""
    while len(data) < size:
        try:
            data += _receive(sock, size - len(data))
        except BlockingIOError:
            yield
    return data


def _receive(sock: socket.socket, size: int) -> bytes:
    if part := sock.recv(size):
        return part
    raise LinkRefused("the other side closed the connection during the handshake")
