"""Link endpoints: a node's address and key, which peers and clients obtain through Ray."""

import functools
import logging
import os
import socket
from dataclasses import dataclass, field, replace

from rayraft.links.credentials import TlsCredentials
from rayraft.links.handshake import LinkParty, LinkRefused, connect, new_key
from rayraft.links.hub import listen
from rayraft.links.tls import AnySocket
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION
from rayraft.versions import between_versions

log = logging.getLogger("rayraft")
LINK_CONNECT_TIMEOUT_SECONDS = 2.0
TLS_FILE_VARIABLES = ("RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")


@between_versions
@dataclass(frozen=True, slots=True)
class Offer:
    """The endpoint at which a node accepts links. ``key`` is secret, so send an offer only through Ray."""

    host: str
    port: int
    key: bytes = field(repr=False)
    cluster_id: str = ""  # the group of the node that holds ``key``
    tls: bool = False  # whether the node requires TLS

    def connect(
        self, node: NodeId = NO_NODE, timeout_s: float = LINK_CONNECT_TIMEOUT_SECONDS, *, is_peer: bool = False
    ) -> tuple[AnySocket, int]:
        """Connect to this endpoint, as ``node`` or as a client. Return the socket and the protocol version.

        ``is_peer`` exempts a connection without ``node`` from the client limit. Raises OSError.
        """
        credentials = ray_credentials()
        if self.tls != (credentials is not None):
            raise LinkRefused(
                f"RAY_USE_TLS is set {'only' if self.tls else 'in this process, but not'} in the node at "
                f"{self.host}:{self.port}: set it on every machine or on none"
            )
        party = replace(local_link_party(node), is_peer=is_peer)
        return connect((self.host, self.port), self.key, party, timeout_s, credentials)


def ray_credentials() -> TlsCredentials | None:
    """Return the credentials that Ray is configured with, or None if it does not use TLS."""
    if os.environ.get("RAY_USE_TLS", "0").lower() not in ("1", "true"):
        return None
    return _shared_credentials(*(os.environ.get(name) or f"${name}" for name in TLS_FILE_VARIABLES))


_shared_credentials = functools.cache(TlsCredentials)


def local_link_party(node: NodeId = NO_NODE) -> LinkParty:
    return LinkParty(OLDEST_PROTOCOL, PROTOCOL_VERSION, node)


def listen_for_links(host: str, ports: tuple[int, int] | None, cluster_id: str) -> tuple[Offer, socket.socket] | None:
    """Listen for links on ``host``, this machine's address. Return None if only remote calls can be used."""
    try:
        listener = listen(host, range(1) if ports is None else range(ports[0], ports[1] + 1))
    except OSError as error:
        log.warning("this node cannot listen for links, so it falls back to Ray's slower remote calls: %s", error)
        return None
    return Offer(host, listener.getsockname()[1], new_key(), cluster_id, ray_credentials() is not None), listener
