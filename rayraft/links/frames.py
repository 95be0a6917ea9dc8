"""Framing of calls, replies and messages in a socket's byte stream."""

from __future__ import annotations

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

_HEADER = struct.Struct("<IBQ")  # body size in bytes, kind, call number
_HEADER_BYTES = _HEADER.size
MAX_BODY_BYTES = 1 << 30  # more than a node's largest reply
READ_BUFFER_BYTES = 256 << 10  # size of a reading thread's buffer, shared by its connections
LARGE_FRAME_BYTES = 32 << 10  # a larger incomplete body gets its own buffer, to avoid copying it on every read
MAX_BURST_BYTES = 4 << 20  # per read or send, because a fast peer never makes the socket block
MAX_SEND_BUFFERS = 512  # the number of buffers that one system call accepts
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
    ROUND_TRIPS_REQUEST = 12  # leader to client or follower; its number is 0, which older clients ignore
    ROUND_TRIPS = 13  # the answer (`rayraft.links.round_trips`)
    # `FrameReader` consumes these (`rayraft.links.pieces`).
    LARGE = 14  # its number is that of the frame that it announces
    PIECE = 15  # its number is a lane
    PIECES_RECEIVED = 16  # its number is their count


_LARGE, _PIECE, _PIECES_RECEIVED = map(int, (Kind.LARGE, Kind.PIECE, Kind.PIECES_RECEIVED))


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
        "_large_frame",
        "_partial_frame",
        "delivered_pieces",
        "has_piece_counts",
        "pieces",
    )

    def __init__(self) -> None:
        self._partial_frame = b""
        self._large_frame: tuple[int, int] | None = None  # kind and number of the frame in ``_large_body``
        self._large_body = io.BytesIO()  # positioned after the bytes received so far
        self._large_end = 0  # the position at which that frame ends
        self._large_bytes_read = 0
        self.pieces = IncomingPieces()
        self.delivered_pieces = 0  # how many of this side's pieces the other side has received
        self.has_piece_counts = False

    def read_burst(self, sock: AnySocket, scratch: memoryview) -> list[Frame]:
        """Continue a partially received large frame, if any, for about `MAX_BURST_BYTES`. Raise like `read`."""
        frames: list[Frame] = []
        stop = self._large_bytes_read + MAX_BURST_BYTES
        while not frames and (self._large_frame is not None or self.pieces.lanes) and self._large_bytes_read < stop:
            if self._large_frame is None:
                stop -= READ_BUFFER_BYTES
            frames = self.read(sock, scratch)
        return frames

    @property
    def has_partial_large_frame(self) -> bool:
        return self._large_frame is not None

    def is_receiving(self, kind: int, number: int) -> bool:
        """Return whether this large frame has begun to arrive."""
        return self._large_frame == (kind, number) or self.pieces.has_frame(kind, number)

    def read(self, sock: AnySocket, scratch: memoryview) -> list[Frame]:
        """Read from the socket once and return the frames that are now complete.

        Raise BlockingIOError if there is nothing to read, EOFError at the end of the stream, BrokenFrame or OSError.
        """
        if self._large_frame is not None:
            return self._read_large_frame(sock, self._large_frame)
        buffered = len(self._partial_frame)
        if buffered:
            scratch[:buffered] = self._partial_frame
        received = sock.recv_into(scratch[buffered:] if buffered else scratch)
        if received >= _HEADER_BYTES and not buffered:  # usually exactly one frame
            size, kind, number = _HEADER.unpack_from(scratch)
            if size + _HEADER_BYTES == received and kind < _LARGE:
                return [_new_tuple(Frame, (kind, number, scratch[_HEADER_BYTES:received].tobytes()))]
        if not received:
            raise EOFError
        frames: list[Frame] = []
        start, end, header = 0, buffered + received, _HEADER.size
        while end - start >= header:
            size, kind, number = _HEADER.unpack_from(scratch, start)
            if size > MAX_BODY_BYTES:
                raise BrokenFrame(
                    f"the remote process announced a frame of {size} bytes, but at most {MAX_BODY_BYTES} are allowed"
                )
            stop = start + header + size
            if stop > end:
                if size > LARGE_FRAME_BYTES:
                    self._begin_large_frame(kind, number, size, scratch[start + header : end])
                    start = end
                break
            if kind < _LARGE or kind > _PIECES_RECEIVED:
                frames.append(_new_tuple(Frame, (kind, number, bytes(scratch[start + header : stop]))))
            else:
                frames += self._consume(kind, number, scratch[start + header : stop])
            start = stop
        self._partial_frame = bytes(scratch[start:end])
        return frames

    def _consume(self, kind: int, number: int, body: memoryview) -> list[Frame]:
        """Process a frame of `rayraft.links.pieces`, and return the frame that it completes, if any."""
        if kind == _PIECE:
            self._body_for_piece(number, len(body)).write(body)
            return self._end_piece(number)
        if kind == _PIECES_RECEIVED:
            self.delivered_pieces, self.has_piece_counts = number, True
            return []
        kind, size = ANNOUNCEMENT.unpack(body) if len(body) == ANNOUNCEMENT.size else (0, 0)
        if not (0 < size <= MAX_BODY_BYTES and self.pieces.announce(AnnouncedFrame(kind, number, size))):
            raise BrokenFrame(
                f"the remote process announced too many frames, or one of {size} bytes, where at most {MAX_BODY_BYTES} "
                "are allowed"
            )
        return []

    def _body_for_piece(self, lane: int, size: int) -> io.BytesIO:
        if (body := self.pieces.body_for_piece(lane, size)) is None:
            raise BrokenFrame(f"the remote process sent a piece of {size} bytes that fits no announced frame")
        return body

    def _end_piece(self, lane: int) -> list[Frame]:
        self.has_piece_counts = True
        return [] if (whole := self.pieces.end_piece(lane)) is None else [Frame(*whole)]

    def _begin_large_frame(self, kind: int, number: int, size: int, begun: memoryview) -> None:
        body = self._body_for_piece(number, size) if kind == _PIECE else allocate(size)
        self._large_frame, self._large_body, self._large_end = (kind, number), body, body.tell() + size
        body.write(begun)

    def _read_large_frame(self, sock: AnySocket, large: tuple[int, int]) -> list[Frame]:
        body, end = self._large_body, self._large_end
        filled = body.tell()
        with body.getbuffer() as whole, whole[filled : min(end, filled + MAX_BURST_BYTES)] as unfilled:
            received = sock.recv_into(unfilled)
        if not received:
            raise EOFError
        self._large_bytes_read += received
        if body.seek(filled + received) < end:
            return []
        self._large_frame, self._large_body = None, io.BytesIO()
        return self._end_piece(large[1]) if large[0] == _PIECE else [Frame(*large, body.getvalue())]


class TlsFrameReader(FrameReader):
    """Also reads the bytes that TLS has buffered, for which ``poll`` reports no event."""

    __slots__ = ()

    def read(self, sock: AnySocket, scratch: memoryview) -> list[Frame]:
        frames = FrameReader.read(self, sock, scratch)
        try:
            while sock.has_unread:  # type: ignore[union-attr]
                frames += FrameReader.read(self, sock, scratch)
        except (BlockingIOError, EOFError):  # the socket reports its end again
            pass
        return frames


def new_frame_reader(sock: AnySocket) -> FrameReader:
    return TlsFrameReader() if isinstance(sock, TlsSocket) else FrameReader()


def _send_joined(sock: Any, parts: Iterable[bytes | memoryview]) -> int:
    """Emulate ``sendmsg``, which Windows lacks."""
    joined = bytearray()
    for part in parts:
        joined += memoryview(part)[: MAX_JOINED_BYTES - len(joined)]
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
        "_sends_pieces",
        "buffered_bytes",
        "pieces",
    )

    def __init__(self, sock: AnySocket) -> None:
        self._send = getattr(sock, "sendmsg", None) or partial(_send_joined, sock)
        self._buffers: deque[memoryview] = deque()
        self.buffered_bytes = 0  # buffered and not yet sent, without the frames that wait in ``pieces``
        self.pieces = OutgoingPieces()
        self._max_whole_bytes, self._sends_pieces = MAX_BURST_BYTES, False
        self._reported_pieces = 0

    def enable_pieces(self) -> None:
        """Call this only if the other side can read pieces, and does not depend on the order of the frames."""
        self._max_whole_bytes, self._sends_pieces = self.pieces.window.piece_bytes, True

    def exchange_piece_counts(self, reader: FrameReader) -> None:
        """Report the pieces that ``reader`` has received, and send as many as have been delivered. Raise OSError."""
        reader.has_piece_counts = False
        if self._reported_pieces < reader.pieces.received_count:
            self._reported_pieces = reader.pieces.received_count
            self.put(_PIECES_RECEIVED, self._reported_pieces, b"")
        if self.pieces.window.in_flight:
            self.pieces.on_received(reader.delivered_pieces)
            self._max_whole_bytes = self.pieces.window.piece_bytes
            self._send_pieces()

    def _send_pieces(self) -> None:
        while not self._buffers and (piece := self.pieces.take()) is not None:
            self._put_parts(_PIECE, *piece)

    def put(self, kind: int, number: int, body: bytes) -> None:
        """Send a frame, or as much of it as the socket accepts now. Raise OSError."""
        if len(body) > self._max_whole_bytes:
            self._put_large(kind, number, body)
            return
        header = _HEADER.pack(len(body), kind, number)
        if self._buffers:
            self._buffer(header, 0)
            self._buffer(body, 0)
            return
        try:
            sent = self._send((header, body))
        except BlockingIOError:
            sent = 0
        if sent < len(header) + len(body):
            self._buffer(header, sent)
            self._buffer(body, max(0, sent - len(header)))

    def _put_large(self, kind: int, number: int, body: bytes | Unjoined) -> None:
        parts = body if isinstance(body, Unjoined) else Unjoined([body])
        if self._sends_pieces:
            self.put(_LARGE, number, ANNOUNCEMENT.pack(kind, len(parts)))
            self.pieces.add(number, parts)
            self._send_pieces()
        else:
            self._put_parts(kind, number, parts)

    def _put_parts(self, kind: int, number: int, body: Unjoined) -> None:
        was_empty = not self._buffers
        self._buffer(_HEADER.pack(len(body), kind, number), 0)
        for part in body.parts:
            self._buffer(part, 0)
        if was_empty:
            self._send_buffered(_HEADER_BYTES + MAX_BURST_BYTES)

    def _buffer(self, data: bytes | memoryview, sent: int) -> None:
        if sent < len(data):
            self._buffers.append(memoryview(data)[sent:])
            self.buffered_bytes += len(data) - sent

    def flush(self) -> bool:
        """Send more buffered bytes and return whether the buffer is now empty. Raise OSError."""
        self._send_buffered(MAX_BURST_BYTES)
        self._send_pieces()
        return not self._buffers

    def _send_buffered(self, burst_bytes: int) -> None:
        buffers, stop = self._buffers, self.buffered_bytes - burst_bytes
        while buffers and self.buffered_bytes > stop:
            parts, room = [], burst_bytes
            for buffer in islice(buffers, MAX_SEND_BUFFERS):
                parts.append(buffer[:room])
                if (room := room - len(buffer)) <= 0:
                    break
            try:
                sent = self._send(parts)
            except BlockingIOError:
                return
            self.buffered_bytes -= sent
            while sent:
                first = buffers[0]
                if sent < len(first):
                    buffers[0] = first[sent:]
                    break
                sent -= len(first)
                buffers.popleft()
