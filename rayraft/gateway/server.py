"""The gateway's listener: accepts connections, authenticates them within limits, and keeps them alive."""

import contextlib
import logging
import os
import select
import socket
import threading
import time
from dataclasses import dataclass
from math import inf

from rayraft.errors import AccessDenied, BadConfiguration
from rayraft.gateway import handshake, protocol
from rayraft.gateway.certificates import ServerCertificate
from rayraft.gateway.relay import Relay
from rayraft.gateway.tokens import TokenSet
from rayraft.gateway.upstreams import GroupDirectory, Upstreams
from rayraft.gateway.url import GatewayAddress
from rayraft.links.descriptors import open_files_limit, raise_open_files_limit
from rayraft.links.handshake import configure_socket
from rayraft.links.link import LinkLost

log = logging.getLogger("rayraft")
MAX_HANDSHAKES = 256  # unauthenticated connections
MIN_HANDSHAKE_SECONDS = 1.0  # at the limit, a connection is evicted only after this long, so that clients get through
LISTEN_BACKLOG = 4096
WARNING_INTERVAL_SECONDS = 10.0
ACCEPT_RETRY_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """The settings of a gateway. Its pickle holds paths and keys, but no token."""

    host: str
    port: int
    tokens: TokenSet
    certificate: ServerCertificate | None = None
    allows_plain: bool = False  # has an effect only on a loopback address
    groups: frozenset[str] | None = None  # the objects to expose; None for all


class Gateway:
    """A running gateway. One thread accepts, each handshake has its own, and the link thread relays all frames.

    1. Only an authenticated connection gets a `Relay`, so nothing else is parsed or reaches the directory.
    2. At most `MAX_HANDSHAKES` connections are unauthenticated.
    3. Without TLS, it serves only on a loopback address.
    """

    def __init__(self, config: GatewayConfig, directory: GroupDirectory) -> None:
        """Listen and start serving. Raise BadConfiguration."""
        raise_open_files_limit()
        self._config, self._listener = config, _listen(config.host, config.port)
        ip, self.port = self._listener.getsockname()[:2]
        self.requires_tls = not (config.allows_plain and handshake.is_loopback(ip))
        if self.requires_tls and config.certificate is None:
            self._listener.close()
            raise BadConfiguration(f"a gateway on {config.host} requires TLS. Pass --cert and --key")
        self._upstreams = Upstreams(directory, config.groups)
        self._changed = threading.Condition()  # protects the two collections
        self._handshakes: dict[socket.socket, float] = {}  # when each began, oldest first
        self._relays: set[Relay] = set()
        self._warned_at = -inf
        self.closed = threading.Event()
        self._acceptor = threading.Thread(target=self._accept_forever, name="rayraft-gateway", daemon=True)
        self._acceptor.start()
        threading.Thread(target=self._maintain_forever, name="rayraft-heartbeats", daemon=True).start()

    def check(self) -> None:
        """Check invariants 2 and 3."""
        assert len(self._handshakes) <= MAX_HANDSHAKES
        assert self.requires_tls or handshake.is_loopback(self._listener.getsockname()[0])

    def _accept_forever(self) -> None:
        readable = select.poll()
        readable.register(self._listener, select.POLLIN)
        while not self.closed.is_set():
            if not readable.poll(ACCEPT_RETRY_SECONDS * 1000):
                continue
            try:
                self._make_room()
                sock, peer = self._listener.accept()
                self._start_handshake(sock, peer[0])
            except BlockingIOError, ConnectionError:  # the client has left
                continue
            except (OSError, RuntimeError) as error:  # no descriptor or thread is available
                self._warn(f"cannot accept a connection: {error}")
                self.closed.wait(ACCEPT_RETRY_SECONDS)

    def _make_room(self) -> None:
        with self._changed:
            while len(self._handshakes) >= MAX_HANDSHAKES:
                oldest, began = next(iter(self._handshakes.items()))
                if (left := began + MIN_HANDSHAKE_SECONDS - time.monotonic()) <= 0:
                    _interrupt(oldest)
                self._changed.wait(left if left > 0 else None)

    def _start_handshake(self, sock: socket.socket, peer: str) -> None:
        with self._changed:
            self._handshakes[sock] = time.monotonic()
        try:
            if len(self._relays) >= (limit := open_files_limit() // 2):  # the rest is for Ray and the nodes
                raise OSError(f"{limit} clients are connected. Raise `ulimit -n`, or run another gateway")
            # This waits until the thread runs, so holding the lock would delay the handshakes that are complete.
            threading.Thread(target=self._admit, args=(sock, peer), name="rayraft-admit", daemon=True).start()
        except BaseException:
            with self._changed:
                del self._handshakes[sock]
            sock.close()
            raise

    def _admit(self, raw: socket.socket, peer: str) -> None:
        admitted, certificate = None, self._config.certificate
        try:
            configure_socket(raw)
            context = certificate.context() if certificate else None
            admitted = handshake.admit(raw, context, self._config.tokens.reload, requires_tls=self.requires_tls)
        except AccessDenied:
            self._warn(f"refused a client from {peer}, whose token is not valid")
        except OSError as error:  # health checks end here
            log.debug("the gateway closed a connection from %s: %s", peer, error)
        finally:
            with self._changed:
                del self._handshakes[raw]
                self._changed.notify_all()
                if admitted is None or self.closed.is_set():
                    raw.close()
                else:
                    self._relays.add(Relay(*admitted, self._upstreams))

    def _warn(self, text: str) -> None:
        """Log at a limited rate, because strangers can cause these warnings."""
        if (now := time.monotonic()) >= self._warned_at + WARNING_INTERVAL_SECONDS:
            self._warned_at = now
            log.warning("the gateway %s", text)

    def _maintain_forever(self) -> None:
        while not self.closed.wait(protocol.HEARTBEAT_SECONDS):
            self.maintain()

    def maintain(self) -> None:
        """Send heartbeats, and disconnect the clients whose tokens were revoked."""
        with self._changed:
            self._relays = {relay for relay in self._relays if not relay.link.lost}
            relays = [*self._relays]
        keys = self._config.tokens.reload()
        for relay in relays:
            if relay.key in keys:
                relay.heartbeat()
            else:
                relay.link.close(LinkLost("the token was revoked"))
        self._upstreams.forget_idle(time.monotonic())
        if self._config.certificate is not None:
            self._config.certificate.context()  # reports a failed renewal or an expiry even if no client arrives

    def close(self) -> None:
        """Stop listening and disconnect all clients."""
        with self._changed:
            self.closed.set()
            for sock in self._handshakes:
                _interrupt(sock)
            relays = [*self._relays]
        self._acceptor.join()
        self._listener.close()
        for relay in relays:
            relay.link.close(LinkLost("the gateway was stopped"))
        self._upstreams.close()


def _interrupt(sock: socket.socket) -> None:
    """Wake the thread that performs the handshake, which closes the socket."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def _listen(host: str, port: int) -> socket.socket:
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        family, *_, address = min(addresses, key=lambda found: found[0] != socket.AF_INET)
        listener = socket.create_server(address, family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=host == "::")
    except (OSError, ValueError) as error:
        number = getattr(error, "errno", None) or 0
        raise BadConfiguration(
            f"cannot listen on {GatewayAddress(host, port)} ({os.strerror(number) if number > 0 else error}). "
            "Pass an address of this machine as --host, and a free port as --port"
        ) from None
    listener.setblocking(False)
    return listener
