"""Limit the connections of a server that has no limit of its own, such as a Ray worker's gRPC server.

Every process that has called an actor keeps a connection to it, even while it uses a link. The next call reopens an
evicted connection. A call in flight on that connection fails, and its client retries.
"""

import contextlib
import functools
import logging
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Collection, Iterator, Mapping

from rayraft.links import descriptors

log = logging.getLogger("rayraft")
MIN_CONNECTIONS = 32  # the most recently used ones are never evicted: peers and operators need them
EXTRA_EVICTIONS = 32  # beyond the excess, so that not every new connection causes a scan
BACKLOG = 64  # listen backlog after an eviction: accepting a longer queue at once would exhaust the headroom
CONNECTS_PER_SECOND = 10_000  # the highest connection rate that the check interval can handle
MIN_INTERVAL = 0.02
MAX_INTERVAL = 1.0  # `prlimit` can lower the limit, and a node without descriptors stops when its lease expires
_ACCEPT_QUEUE_LENGTH = struct.Struct("24xI")  # in a listener's ``struct tcp_info``
_LAST_DATA_RECEIVED = struct.Struct("52xI")  # in ``struct tcp_info``: milliseconds ago


@functools.cache
def protect_descriptors() -> None:
    """Raise the open file limit, and limit the connections of the servers now listening in this process."""
    descriptors.raise_open_files_limit()
    if sys.platform != "linux":  # eviction needs /proc and TCP_INFO
        return
    listeners = {sock.fileno(): port for sock, port in _tcp_sockets() if _is_listening(sock)}
    if listeners:
        threading.Thread(target=_monitor, args=(listeners,), name="rayraft-descriptors", daemon=True).start()


def _monitor(listeners: Mapping[int, int]) -> None:
    while True:
        time.sleep(enforce_limit(listeners))


def enforce_limit(listeners: Mapping[int, int]) -> float:
    """Close excess connections, and return the seconds until the next check. ``listeners``: ports by descriptor."""
    spare = descriptors.high_watermark() - descriptors.count_open()
    is_stuck = spare < 0 and not evict(listeners.values(), EXTRA_EVICTIONS - spare)
    _trim_accept_queues(listeners, max(spare, 0) + BACKLOG)
    if is_stuck:  # something else holds the descriptors, so an immediate rescan is pointless
        return MAX_INTERVAL
    return min(max(spare / CONNECTS_PER_SECOND, MIN_INTERVAL), MAX_INTERVAL)


def evict(ports: Collection[int], count: int) -> int:
    """Shut down up to ``count`` connections on ``ports``, least recently used first, and return how many."""
    idle_ms: dict[int, int] = {}
    for sock, port in _tcp_sockets():
        with contextlib.suppress(OSError):  # its owner has just closed it
            if port in ports and _is_listening(sock):
                sock.listen(BACKLOG)
            elif port in ports:
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECEIVED.size)
                (idle_ms[sock.fileno()],) = _LAST_DATA_RECEIVED.unpack(info)
    victims = sorted(idle_ms, key=idle_ms.__getitem__, reverse=True)[:-MIN_CONNECTIONS][:count]
    for sock, port in _tcp_sockets(victims):
        if port in ports:  # the descriptor may have been reused since
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # the owner notices and closes the socket
    if victims:
        warn_descriptor_limit()
    return len(victims)


def _trim_accept_queues(listeners: Mapping[int, int], length: int) -> None:
    """Close the oldest connections that wait to be accepted, until at most ``length`` wait on each listener.

    A smaller backlog does not shorten a queue, and the server accepts its whole queue as soon as descriptors are free.
    """
    for sock, port in _tcp_sockets(listeners):
        with contextlib.suppress(OSError):  # the server was faster, or no descriptor is free yet
            if port == listeners[sock.fileno()] and _is_listening(sock) and not os.get_blocking(sock.fileno()):
                while _accept_queue_length(sock) > length:
                    sock.accept()[0].close()
                    warn_descriptor_limit()


@functools.cache
def warn_descriptor_limit() -> None:
    """Log once that clients have used up their share of the descriptors."""
    log.warning(
        "this process can open only %d files, which is too few for its clients, so some of them will be slower or "
        "have to wait: raise the hard limit (ulimit -Hn) before `ray start`",
        descriptors.open_files_limit(),
    )


def _accept_queue_length(listener: socket.socket) -> int:
    info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACCEPT_QUEUE_LENGTH.size)
    return int(_ACCEPT_QUEUE_LENGTH.unpack(info)[0])


def _is_listening(sock: socket.socket) -> bool:
    with contextlib.suppress(OSError):
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    return False


def _tcp_sockets(among: Collection[int] | None = None) -> Iterator[tuple[socket.socket, int]]:
    """Borrow each TCP socket of this process in turn, with its local port.

    Descriptors are not duplicated: none may be free, and closing a duplicate releases the POSIX locks on its file.
    """
    for descriptor in descriptors.open_descriptors() if among is None else among:
        try:  # with SOCK_NONBLOCK, Python leaves the descriptor's blocking mode alone
            sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
        except OSError:  # closed, or not a socket
            continue
        try:
            if sock.proto == socket.IPPROTO_TCP:
                yield sock, sock.getsockname()[1]
        except OSError, IndexError:  # closed or reused since
            continue
        finally:
            sock.detach()
