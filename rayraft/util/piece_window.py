"""Flow control for large data that shares an ordered path with small messages, such as a link or the Raft log."""

from collections import deque
from typing import NamedTuple

MAX_PIECES_IN_FLIGHT = 8  # a small message waits behind at most this many
MIN_PIECE_BYTES, INITIAL_PIECE_BYTES, MAX_PIECE_BYTES = 4 << 10, 64 << 10, 4 << 20
MAX_GROWTH = 4  # factor per round trip
MAX_QUEUE_SECONDS = 0.2


class SentPiece(NamedTuple):
    number: int
    sent_at: float
    size: int
    bytes_in_flight: int  # when it was sent, including itself
    piece_bytes: int  # the limit at that time


class PieceWindow:
    """Sizes pieces by the measured rate. It reads no clock, so it is deterministic.

    1. A full window takes about `MAX_QUEUE_SECONDS` plus twice the shortest time of a piece. Delay that does not
       depend on the size, such as distance or a slow sync, therefore does not keep the pieces small.
    2. ``piece_bytes`` stays between ``min_bytes`` and ``max_bytes``. It outlasts a transfer, so only the first one on a
       fast path starts small.
    """

    __slots__ = ("_base_seconds", "in_flight", "max_bytes", "min_bytes", "piece_bytes")

    def __init__(self) -> None:
        self.min_bytes, self.piece_bytes, self.max_bytes = MIN_PIECE_BYTES, INITIAL_PIECE_BYTES, MAX_PIECE_BYTES
        self.in_flight: deque[SentPiece] = deque()
        self._base_seconds = MAX_QUEUE_SECONDS / 2  # the delay that does not depend on the size

    def on_sent(self, number: int, size: int, now: float) -> None:
        """Record a piece. Numbers must increase."""
        total = size + sum(piece.size for piece in self.in_flight)
        self.in_flight.append(SentPiece(number, now, size, total, self.piece_bytes))

    def on_acknowledged(self, number: int, now: float) -> None:
        """Record that the pieces up to ``number`` have arrived."""
        while self.in_flight and self.in_flight[0].number <= number:
            piece = self.in_flight.popleft()
            seconds = max(now - piece.sent_at, 1e-6)
            is_smallest = piece.piece_bytes <= self.min_bytes  # then its size does not explain its delay
            self._base_seconds = seconds if is_smallest else min(self._base_seconds, seconds)
            allowed = MAX_QUEUE_SECONDS + 2 * self._base_seconds
            fitting = int(piece.bytes_in_flight * allowed / seconds / MAX_PIECES_IN_FLIGHT)
            if seconds > allowed:
                size = min(self.piece_bytes, fitting)
            else:
                size = max(self.piece_bytes, min(fitting, MAX_GROWTH * piece.piece_bytes))
            self.piece_bytes = min(self.max_bytes, max(self.min_bytes, size))
