"""Sending large frames in pieces, between which small frames pass.

A `Kind.LARGE` frame announces a large frame in its place in the stream. Its body follows in `Kind.PIECE` frames, which
the receiver counts in `Kind.PIECES_RECEIVED` frames. Without that count, the buffers of kernels and proxies would take
seconds' worth of pieces, and nothing could overtake those.

Frames of similar size share a lane, in which they keep their order. The lanes take turns.
"""

import io
import struct
import time
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from rayraft.util.buffers import Unjoined, allocate
from rayraft.util.piece_window import MAX_PIECES_IN_FLIGHT, PieceWindow

ANNOUNCEMENT = struct.Struct("<BI")  # the kind of the large frame, and the size of its body
MAX_ANNOUNCED_FRAMES = 1 << 18  # per lane; a sender would hold a GiB for them
# The leader passes a large call on to its followers, probably over a network that is as slow. A retry would compete
# with that, so it waits for this many times as long as the call took to arrive.
FORWARDING_FACTOR = 4


def lane_of(size: int) -> int:
    return size.bit_length() // 2


@dataclass(slots=True)
class OutgoingFrame:
    number: int
    unsent: Unjoined
    started_at: float = 0.0


class OutgoingPieces:
    """The large frames that a connection has announced, until their last pieces have arrived.

    1. At most `MAX_PIECES_IN_FLIGHT` pieces are sent but not counted by the receiver.
    """

    __slots__ = ("_forwarded_until", "_last_pieces", "_sent_count", "lanes", "unsent_bytes", "window")

    def __init__(self) -> None:
        self.window = PieceWindow()
        self.lanes: dict[int, deque[OutgoingFrame]] = {}  # none is empty; the first has the next turn
        self.unsent_bytes = self._sent_count = 0
        self._last_pieces: deque[tuple[int, OutgoingFrame]] = deque()  # those in flight, by count
        self._forwarded_until: dict[int, float] = {}  # by the number of a frame that has arrived

    def add(self, number: int, body: Unjoined) -> None:
        self.lanes.setdefault(lane_of(len(body)), deque()).append(OutgoingFrame(number, body))
        self.unsent_bytes += len(body)

    def has_room(self, size: int, limit: int) -> bool:
        """Return whether at most ``limit`` bytes wait in the lane of a frame of ``size`` bytes."""
        return (
            self.unsent_bytes <= limit or sum(len(each.unsent) for each in self.lanes.get(lane_of(size), ())) <= limit
        )

    def take(self) -> tuple[int, Unjoined] | None:
        """Return a lane and its next piece, which the caller must send now, or None if none may be sent."""
        if not self.lanes or len(self.window.in_flight) >= MAX_PIECES_IN_FLIGHT:
            return None
        frames = self.lanes.pop(lane := next(iter(self.lanes)))
        frame = frames[0]
        piece = frame.unsent.take(self.window.piece_bytes)
        self.unsent_bytes -= len(piece)
        self._sent_count += 1
        self.window.on_sent(self._sent_count, len(piece), now := time.monotonic())
        frame.started_at = frame.started_at or now
        if not frame.unsent:
            self._last_pieces.append((self._sent_count, frames.popleft()))
        if frames:
            self.lanes[lane] = frames
        return lane, piece

    def on_received(self, count: int) -> None:
        self.window.on_acknowledged(count, now := time.monotonic())
        while self._last_pieces and self._last_pieces[0][0] <= count:
            _, frame = self._last_pieces.popleft()
            self._forwarded_until = {number: until for number, until in self._forwarded_until.items() if until > now}
            self._forwarded_until[frame.number] = now + FORWARDING_FACTOR * (now - frame.started_at)

    def may_be_forwarding(self, number: int, now: float) -> bool:
        """Return whether the call ``number`` has arrived too recently to be retried."""
        return now < self._forwarded_until.get(number, now)

    def has_frame_up_to(self, number: int) -> bool:
        """Return whether the call ``number``, or an earlier one, has yet to arrive."""
        unsent = (frames[0].number for frames in self.lanes.values())
        return any(each <= number for each in (*unsent, *(frame.number for _, frame in self._last_pieces)))


class AnnouncedFrame(NamedTuple):
    kind: int
    number: int
    size: int


class IncomingPieces:
    """The large frames that the other side has announced and not completed.

    1. Only the first frame of a lane has a buffer, so announcements cannot exhaust the memory.
    """

    __slots__ = ("_bodies", "lanes", "received_count")

    def __init__(self) -> None:
        self.lanes: dict[int, deque[AnnouncedFrame]] = {}  # none is empty
        self._bodies: dict[int, io.BytesIO] = {}  # by lane; positioned after the bytes received so far
        self.received_count = 0

    def announce(self, frame: AnnouncedFrame) -> bool:
        """Return False if too many frames are announced."""
        frames = self.lanes.setdefault(lane_of(frame.size), deque())
        frames.append(frame)
        return len(frames) <= MAX_ANNOUNCED_FRAMES

    def body_for_piece(self, lane: int, size: int) -> io.BytesIO | None:
        """Return the buffer to which a piece must be written, or None if no announced frame has room for it."""
        if lane not in self.lanes:
            return None
        total = self.lanes[lane][0].size
        if lane not in self._bodies:
            self._bodies[lane] = allocate(total)
        return self._bodies[lane] if self._bodies[lane].tell() + size <= total else None

    def end_piece(self, lane: int) -> tuple[int, int, bytes] | None:
        """Record that a piece was written. Return the kind, number and body of the frame that it completes."""
        self.received_count += 1
        frames = self.lanes[lane]
        if self._bodies[lane].tell() < frames[0].size:
            return None
        kind, number, _ = frames.popleft()
        if not frames:
            del self.lanes[lane]
        return kind, number, self._bodies.pop(lane).getvalue()

    def has_frame(self, kind: int, number: int) -> bool:
        """Safe to call while another thread reads."""
        return any(frame[:2] == (kind, number) for frames in [*self.lanes.values()] for frame in frames.copy())
