"""Network round trips, as the kernel measures them and as one process reports them to another."""

import socket
import struct
import sys
from collections.abc import Mapping

from rayraft.links.tls import AnySocket

TCP_INFO_MIN_RTT = struct.Struct("=148xI")  # `tcpi_min_rtt` in Linux's `struct tcp_info`, in microseconds
TCP_INFO_SENDING = struct.Struct("=2xB41xI96xI")  # `tcpi_retransmits`, `tcpi_last_data_sent`, `tcpi_notsent_bytes`
NO_RTT_SAMPLE = 0xFFFFFFFF
_ROUND_TRIP = struct.Struct("<QI")  # a node and its round trip in microseconds


def min_round_trip(sock: AnySocket) -> float | None:
    """Return the kernel's minimum round trip for a connection in seconds, or None if it is not available.

    Unlike a timed request, it does not depend on how busy the two processes are.
    """
    (microseconds,) = _tcp_info(sock, TCP_INFO_MIN_RTT) or (NO_RTT_SAMPLE,)
    return None if microseconds == NO_RTT_SAMPLE else microseconds / 1e6


def is_kernel_sending(sock: AnySocket, within_s: float) -> bool:
    """Return whether the kernel is known to have unsent bytes, and to have made progress within ``within_s``."""
    retransmits, idle_ms, unsent = _tcp_info(sock, TCP_INFO_SENDING) or (0, 0, 0)
    return unsent > 0 and not retransmits and idle_ms < within_s * 1000


def _tcp_info(sock: AnySocket, fields: struct.Struct) -> tuple[int, ...] | None:
    if sys.platform != "linux" or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        return fields.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size))
    except OSError, struct.error:  # closed, not TCP, or a kernel without these fields
        return None


def encode_round_trips(by_node: Mapping[int, float]) -> bytes:
    return b"".join(_ROUND_TRIP.pack(node, round(seconds * 1e6)) for node, seconds in by_node.items())


def decode_round_trips(data: bytes) -> dict[int, float]:
    """Raise struct.error if ``data`` is truncated."""
    return {node: microseconds / 1e6 for node, microseconds in _ROUND_TRIP.iter_unpack(data)}
