"""TCP ports for servers that must know their port before they start."""

import errno
import random
import socket
from typing import Final

# The kernel assigns ports from 32768 upward to any socket that does not ask for one, so a port that was found by
# binding to port 0 can be gone before its server starts. Ray uses ports up to 24000, and Kubernetes those from 30000.
PORTS: Final = range(25_000, 30_000)

_claims: list[socket.socket] = []


def reserve_port() -> int:
    """Return a free TCP port, which no other call on this machine returns until this process exits.

    The reservation is a UDP socket with the same port number, so the server can bind, stop and bind again.
    """
    for port in random.SystemRandom().sample(PORTS, len(PORTS)):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind(("127.0.0.1", port))
            with socket.socket() as probe:
                probe.bind(("", port))
        except OSError as error:
            claim.close()
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            _claims.append(claim)
            return port
    raise OSError(errno.EADDRINUSE, f"every port from {PORTS[0]} to {PORTS[-1]} is in use. Stop a server that uses one")
