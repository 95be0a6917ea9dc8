"""Framing of calls, replies and messages in a socket's byte stream.

A frame is a header (body size, kind and number) and a body. A large frame may be sent in *pieces*, so that small frames
can pass it: a `Kind.LARGE` frame announces it, and `Kind.PIECE` frames carry its body. Each piece names a *lane*, a
queue of frames of similar size. The receiver acknowledges pieces with their total so far, the *piece count*, and the
sender's *window* limits how many are unacknowledged. See `rayraft.links.pieces`.
"""

import enum
import io
import mmap
import struct
from collections import deque
from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from rayraft.links.pieces import ANNOUNCEMENT, AnnouncedFrame, IncomingPieces, OutgoingPieces
from rayraft.links.tls import AnySocket, TlsSocket
from rayraft.util.buffers import Unjoined, allocate

HEADER = struct.Struct("<IBQ")  # body size in bytes, kind, call number
HEADER_BYTES = HEADER.size
MAX_BODY_BYTES = 1 << 30  # more than a node's largest reply
READ_BUFFER_BYTES = 256 << 10  # size of a reading thread's buffer, shared by its connections
LARGE_FRAME_BYTES = 32 << 10  # a larger incomplete body gets its own buffer, to avoid copying it on every read
MAX_BURST_BYTES = 4 << 20  # per read or send, because a fast peer never makes the socket block
MAX_SEND_BUFFERS = 512  # the number of buffers that one system call accepts
MAX_COPIED_BYTES = 4 << 10  # a body up to this size is joined with its header
MAX_JOINED_BYTES = 256 << 10  # without ``sendmsg``, the most that is copied for one system call


class Kind(enum.IntEnum):
    MESSAGES = 1  # node to node, without a reply
    SUBMIT = 2
    QUERY = 3
    WATCH = 4
    REPLY = 5  # a reply; carries the number of its call
    POLL = 6  # a long poll for feed events
    LIFELINE = 7  # carries the name of the process, which holds this connection until it exits
    TRACED = 8  # like `SUBMIT`, but the reply starts with latency spans (`rayraft.machine.wire.spans`)
    DEADMAN = 9  # its number is the node that holds this connection until its process exits
    CONTROL = 10  # client to gateway (`rayraft.gateway.protocol`)
    HEARTBEAT = 11  # gateway to client; its number is that of the last call received
    ROUND_TRIPS_REQUEST = 12  # leader to client or follower; its number is 0
    ROUND_TRIPS = 13  # the answer (`rayraft.links.round_trips`)
    # `FrameReader` consumes these (`rayraft.links.pieces`).
    LARGE = 14  # its number is that of the frame that it announces
    PIECE = 15  # its number is a lane
    PIECES_RECEIVED = 16  # its number is their count


# Plain integers, because looking up an enum member is too slow to do for every frame.
_LARGE = int(Kind.LARGE)
_PIECE = int(Kind.PIECE)
_PIECES_RECEIVED = int(Kind.PIECES_RECEIVED)
NO_NUMBER = 0  # the number of a frame that belongs to no call


class Frame(NamedTuple):
    kind: int  # not a `Kind`, because a later version may send other values
    number: int
    body: bytes


_new_tuple: Any = tuple.__new__  # creates a named tuple without a Python-level call


class BrokenFrame(ConnectionError):
    """The received bytes are not a valid frame, so the two sides disagree about frame boundaries."""


def new_read_buffer() -> memoryview:
    """Return a buffer for `FrameReader.read`. Each reading thread needs one."""
    if not hasattr(mmap, "MAP_PRIVATE"):  # Windows
        return memoryview(bytearray(READ_BUFFER_BYTES))
    return memoryview(mmap.mmap(-1, READ_BUFFER_BYTES, mmap.MAP_PRIVATE))  # pages use no memory until touched


class FrameReader:
    """Splits a socket's byte stream into frames.

    1. Between reads it holds less than one frame: the start of a small frame, or a large one in its own buffer.
       Frames that arrive in pieces are held besides, and each piece is read straight into its frame's buffer.
    2. While ``has_piece_counts`` is set, the owner must pass the reader to `FrameWriter.exchange_piece_counts`.
    """

    __slots__ = (
        "_large_body",
        "_large_bytes_read",
        "_large_end",
        "delivered_pieces",
        "has_piece_counts",
        "large_frame",
        "partial_frame",
        "pieces",
    )

    def __init__(self) -> None:
        self.partial_frame = b""
        self.large_frame: tuple[int, int] | None = None  # kind and number of the frame in ``_large_body``
        self._large_body = io.BytesIO()  # positioned after the bytes received so far
        self._large_end = 0  # the position at which that frame ends
        self._large_bytes_read = 0  # a running total over all large frames, by which `read_burst` limits itself
        self.pieces = IncomingPieces()
        self.delivered_pieces = 0  # how many of this side's pieces the other side has received
        self.has_piece_counts = False  # set when a piece or an acknowledgment arrives (invariant 2)

    def read_burst(self, sock: AnySocket, scratch: memoryview) -> list[Frame]:
        """Continue a partially received large frame, if any, for about `MAX_BURST_BYTES`. Raise like `read`."""
        frames: list[Frame] = []
        limit = self._large_bytes_read + MAX_BURST_BYTES
        while not frames and self._large_bytes_read < limit:
            if self.large_frame is None:
                if not self.pieces.lanes:  # no frame is arriving in pieces either
                    break
                # The next read goes into ``scratch``, which ``_large_bytes_read`` does not count. Assume a full one.
                limit -= READ_BUFFER_BYTES
            frames = self.read(sock, scratch)
        return frames

    def is_receiving(self, kind: int, number: int) -> bool:
        """Return whether this large frame has begun to arrive."""
        return self.large_frame == (kind, number) or self.pieces.has_frame(kind, number)

    def read(self, sock: AnySocket, scratch: memoryview, taken: bytes = b"") -> list[Frame]:
        """Read from the socket once and return the frames that are now complete.

        If the owner has already read from the socket, while no frame was incomplete, ``taken`` replaces this read.
        Raise BlockingIOError if there is nothing to read, EOFError at the end of the stream, BrokenFrame or OSError.
        """
        if self.large_frame is not None:
            return self._read_large_frame(sock, self.large_frame)

        # Receive into ``scratch``, behind the incomplete frame that the last read left.
        buffered = len(self.partial_frame)
        unfilled = scratch
        if buffered:
            scratch[:buffered] = self.partial_frame
            unfilled = scratch[buffered:]
        if taken:
            received = len(taken)
            unfilled[:received] = taken
        else:
            received = sock.recv_into(unfilled)
        if not received:
            raise EOFError

        # A shortcut for the usual case: exactly one frame, of a kind that has nothing to do with pieces.
        if received >= HEADER_BYTES and not buffered:
            size, kind, number = HEADER.unpack_from(scratch)
            if size + HEADER_BYTES == received and kind < _LARGE:
                body = scratch[HEADER_BYTES:received].tobytes()
                return [_new_tuple(Frame, (kind, number, body))]

        # Take each complete frame from ``scratch[start:end]``, and keep the rest for the next read.
        frames: list[Frame] = []
        start = 0
        end = buffered + received
        while end - start >= HEADER_BYTES:
            size, kind, number = HEADER.unpack_from(scratch, start)
            if size > MAX_BODY_BYTES:
                raise BrokenFrame(
                    f"the remote process announced a frame of {size} bytes, but at most {MAX_BODY_BYTES} are allowed"
                )
            body_start = start + HEADER_BYTES
            body_end = body_start + size
            if body_end > end:  # the frame is incomplete
                if size > LARGE_FRAME_BYTES:
                    self._begin_large_frame(kind, number, size, scratch[body_start:end])
                    start = end
                break
            if _LARGE <= kind <= _PIECES_RECEIVED:
                frames += self._consume(kind, number, scratch[body_start:body_end])
            else:
                body = bytes(scratch[body_start:body_end])
                frames.append(_new_tuple(Frame, (kind, number, body)))
            start = body_end
        self.partial_frame = bytes(scratch[start:end])
        return frames

    def _consume(self, kind: int, number: int, body: memoryview) -> list[Frame]:
        """Process a frame of `rayraft.links.pieces`, and return the frame that it completes, if any."""
        if kind == _PIECE:
            lane = number
            self._body_for_piece(lane, len(body)).write(body)
            return self._end_piece(lane)
        if kind == _PIECES_RECEIVED:
            self.delivered_pieces = number
            self.has_piece_counts = True
            return []
        self._record_announcement(number, body)
        return []

    def _record_announcement(self, number: int, announcement: memoryview) -> None:
        """Expect the pieces of the frame that a `Kind.LARGE` frame announces. Raise BrokenFrame if it is invalid."""
        size = 0  # what the error reports for a malformed announcement
        is_accepted = False
        if len(announcement) == ANNOUNCEMENT.size:
            kind, size = ANNOUNCEMENT.unpack(announcement)
            if 0 < size <= MAX_BODY_BYTES:
                is_accepted = self.pieces.announce(AnnouncedFrame(kind, number, size))
        if not is_accepted:
            raise BrokenFrame(
                f"the remote process announced too many frames, or one of {size} bytes, where at most {MAX_BODY_BYTES} "
                "are allowed"
            )

    def _body_for_piece(self, lane: int, size: int) -> io.BytesIO:
        """Return the buffer to which the lane's next piece must be written. Raise BrokenFrame if there is none."""
        body = self.pieces.body_for_piece(lane, size)
        if body is None:
            raise BrokenFrame(f"the remote process sent a piece of {size} bytes that fits no announced frame")
        return body

    def _end_piece(self, lane: int) -> list[Frame]:
        """Record that a piece has arrived, and return the frame that it completes, if any."""
        self.has_piece_counts = True
        whole = self.pieces.end_piece(lane)
        if whole is None:
            return []
        return [Frame(*whole)]

    def _begin_large_frame(self, kind: int, number: int, size: int, begun: memoryview) -> None:
        """Have the next reads go straight into this frame's buffer. ``begun`` is the part that has already arrived."""
        # A piece's number is its lane, and it continues the buffer of the frame that it belongs to.
        body = self._body_for_piece(number, size) if kind == _PIECE else allocate(size)
        self.large_frame = (kind, number)
        self._large_body = body
        self._large_end = body.tell() + size
        body.write(begun)

    def _read_large_frame(self, sock: AnySocket, large: tuple[int, int]) -> list[Frame]:
        """Read once into the buffer of the incomplete large frame, and return the frame that is now complete, if any.

        ``large`` is its kind and number. It may be a piece of a still larger frame.
        """
        kind, number = large
        body = self._large_body
        filled = body.tell()
        read_end = min(self._large_end, filled + MAX_BURST_BYTES)
        with body.getbuffer() as whole, whole[filled:read_end] as unfilled:
            received = sock.recv_into(unfilled)
        if not received:
            raise EOFError
        self._large_bytes_read += received
        filled += received
        body.seek(filled)
        if filled < self._large_end:
            return []
        self.large_frame = None
        self._large_body = io.BytesIO()
        if kind == _PIECE:
            return self._end_piece(lane=number)
        return [Frame(kind, number, body.getvalue())]


class TlsFrameReader(FrameReader):
    """Also reads the bytes that TLS has buffered, for which ``poll`` reports no event."""

    __slots__ = ()

    def read(self, sock: AnySocket, scratch: memoryview, taken: bytes = b"") -> list[Frame]:
        """Like `FrameReader.read`, but continue until TLS has no buffered bytes left."""
        frames = FrameReader.read(self, sock, scratch, taken)
        try:
            while sock.has_unread:  # type: ignore[union-attr]
                frames += FrameReader.read(self, sock, scratch)
        except BlockingIOError, EOFError:  # the socket reports its end again
            pass
        return frames


def new_frame_reader(sock: AnySocket) -> FrameReader:
    return TlsFrameReader() if isinstance(sock, TlsSocket) else FrameReader()


def _send_joined(sock: Any, parts: Iterable[bytes | memoryview]) -> int:
    """Emulate ``sendmsg``, which Windows lacks."""
    joined = bytearray()
    for part in parts:
        room = MAX_JOINED_BYTES - len(joined)
        joined += memoryview(part)[:room]
    return int(sock.send(joined))


class FrameWriter:
    """Sends frames without blocking, and buffers whatever the socket does not accept.

    1. Frames are sent whole and in order: no frame overtakes buffered bytes.
    2. After `enable_pieces`, a large frame is sent in pieces instead, and later frames may complete before it. A piece
       is never buffered behind other bytes, so a small frame waits for at most one besides those in the network.
    3. ``_max_whole_bytes`` is at most `rayraft.util.buffers.LARGE_BYTES`, so a larger body may be `Unjoined`.
    """

    __slots__ = (
        "_buffers",
        "_max_whole_bytes",
        "_reported_pieces",
        "_send",
        "_send_whole",
        "_sends_pieces",
        "buffered_bytes",
        "pieces",
    )

    def __init__(self, sock: AnySocket) -> None:
        self._send = getattr(sock, "sendmsg", None) or partial(_send_joined, sock)
        self._send_whole = sock.send  # cheaper than ``sendmsg``, if copying the parts costs little
        self._buffers: deque[memoryview] = deque()
        self.buffered_bytes = 0  # buffered and not yet sent, without the frames that wait in ``pieces``
        self.pieces = OutgoingPieces()
        self._max_whole_bytes = MAX_BURST_BYTES  # a larger body goes through `_put_large`
        self._sends_pieces = False
        self._reported_pieces = 0  # the count of received pieces that the other side was last told

    def enable_pieces(self) -> None:
        """Call this only if the other side does not depend on the order of the frames."""
        self._max_whole_bytes = self.pieces.window.piece_bytes
        self._sends_pieces = True

    def exchange_piece_counts(self, reader: FrameReader) -> None:
        """Acknowledge the pieces that ``reader`` has received, and send more as the window allows. Raise OSError."""
        reader.has_piece_counts = False
        if self._reported_pieces < reader.pieces.received_count:
            self._reported_pieces = reader.pieces.received_count
            self.put(_PIECES_RECEIVED, self._reported_pieces, b"")
        if self.pieces.window.in_flight:
            self.pieces.on_received(reader.delivered_pieces)
            self._send_pieces()
            # An acknowledgment may change the piece size. A frame that is sent whole would overtake those in its lane.
            piece_bytes = self.pieces.window.piece_bytes
            if piece_bytes < self._max_whole_bytes or not self.pieces.lanes:
                self._max_whole_bytes = piece_bytes

    def _send_pieces(self) -> None:
        """Send waiting pieces until the socket or the window is full."""
        while not self._buffers:
            taken = self.pieces.take()
            if taken is None:
                return
            lane, piece = taken
            self._put_parts(_PIECE, lane, piece)

    def put(self, kind: int, number: int, body: bytes) -> None:
        """Send a frame, or as much of it as the socket accepts now. Raise OSError."""
        size = len(body)
        if size > self._max_whole_bytes:
            self._put_large(kind, number, body)
            return
        header = HEADER.pack(size, kind, number)
        if self._buffers:  # the frame must not overtake them
            self._buffer(header)
            self._buffer(body)
            return
        try:
            sent = self._send_whole(header + body) if size <= MAX_COPIED_BYTES else self._send((header, body))
        except BlockingIOError:
            sent = 0
        if sent < HEADER_BYTES + size:  # keep the rest for `flush`
            self._buffer(header, sent)
            sent_of_body = max(0, sent - HEADER_BYTES)
            self._buffer(body, sent_of_body)

    def _put_large(self, kind: int, number: int, body: bytes | Unjoined) -> None:
        """Send a large frame: in pieces after an announcement if they are enabled, and otherwise whole."""
        parts = body if isinstance(body, Unjoined) else Unjoined([body])
        if self._sends_pieces:
            self.put(_LARGE, number, ANNOUNCEMENT.pack(kind, len(parts)))
            self.pieces.add(number, parts)
            self._send_pieces()
        else:
            self._put_parts(kind, number, parts)

    def _put_parts(self, kind: int, number: int, body: Unjoined) -> None:
        """Buffer a frame without joining its parts, and start to send it unless earlier bytes are waiting."""
        was_empty = not self._buffers
        self._buffer(HEADER.pack(len(body), kind, number))
        for part in body.parts:
            self._buffer(part)
        if was_empty:
            self._send_buffered(HEADER_BYTES + MAX_BURST_BYTES)

    def _buffer(self, data: bytes | memoryview, sent: int = 0) -> None:
        """Buffer what follows the first ``sent`` bytes of ``data``."""
        if sent < len(data):
            self._buffers.append(memoryview(data)[sent:])
            self.buffered_bytes += len(data) - sent

    def flush(self) -> bool:
        """Send more buffered bytes and return whether the buffer is now empty. Raise OSError."""
        self._send_buffered(MAX_BURST_BYTES)
        self._send_pieces()
        return not self._buffers

    def _send_buffered(self, burst_bytes: int) -> None:
        """Send buffered bytes until none are left, the socket is full, or about ``burst_bytes`` have been sent."""
        buffers = self._buffers
        bytes_left_after_burst = self.buffered_bytes - burst_bytes
        while buffers and self.buffered_bytes > bytes_left_after_burst:
            # Gather the buffers for one system call.
            parts = []
            room = burst_bytes
            for buffer in islice(buffers, MAX_SEND_BUFFERS):
                parts.append(buffer[:room])
                room -= len(buffer)
                if room <= 0:
                    break
            try:
                sent = self._send(parts)
            except BlockingIOError:
                return
            # Remove what the socket has accepted.
            self.buffered_bytes -= sent
            while sent:
                first = buffers[0]
                if sent < len(first):
                    buffers[0] = first[sent:]
                    break
                sent -= len(first)
                buffers.popleft()
