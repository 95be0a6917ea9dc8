"""Frames: how calls, answers and messages follow one another in the byte stream of a socket."""

from __future__ import annotations

import enum
import mmap
import socket
import struct
from collections import deque
from typing import Any, NamedTuple

_HEADER = struct.Struct("<IBQ")  # size of the body in bytes, kind, number of the call
MAX_BODY = 1 << 30  # bytes: four times the largest answer of a node
SCRATCH_BYTES = 256 << 10  # the size of a reading thread's buffer, which its connections share
LARGE_BYTES = 32 << 10  # an incomplete body above this size gets its own buffer, so that it is not copied at each read
MAX_PARTS = 512  # buffers that the system accepts in one call


class Kind(enum.IntEnum):
    MESSAGES = 1  # from node to node, without an answer
    SUBMIT = 2
    QUERY = 3
    WATCH = 4
    ANSWER = 5  # has the number of its call
    POLL = 6  # for events of the feed
    LIFELINE = 7  # the name of the process, which keeps this connection for as long as it lives
    TRACED = 8  # like `SUBMIT`; the answer begins with the steps that led to it (`rayraft.machine.steps`)
    DEADMAN = 9  # its number is the node that keeps this connection for as long as its process lives


class Frame(NamedTuple):
    kind: int  # not a `Kind`, because a later version may send others
    number: int
    body: bytes


_new_tuple: Any = tuple.__new__  # makes a named tuple without a call of Python


class BrokenFrame(ConnectionError):
    """The received bytes are not a frame, so the two sides disagree where frames begin."""


def scratch() -> memoryview:
    """Return a buffer for `FrameReader.read`. Each reading thread needs one."""
    return memoryview(mmap.mmap(-1, SCRATCH_BYTES, mmap.MAP_PRIVATE))  # its pages take no memory until they are used


class FrameReader:
    """Cuts the byte stream of one socket into frames.

    1. Between two reads it keeps less than one frame: the beginning of a small one, or a large one in its own buffer.
    """

    __slots__ = ("_filled", "_head", "_large", "_rest")

    def __init__(self) -> None:
        self._head = b""
        self._large: tuple[int, int] | None = None  # kind and number of the large frame whose body fills ``_filled``
        self._filled = bytearray()
        self._rest = memoryview(b"")  # the part of ``_filled`` that has not been received yet

    @property
    def fills(self) -> bool:
        """Whether a large frame has been received in part."""
        return self._large is not None

    def read(self, sock: socket.socket, scratch: memoryview) -> list[Frame]:
        """Read once from the socket, and return the frames that are complete now.

        Raise BlockingIOError if there is nothing to read, EOFError at the end of the stream, BrokenFrame or OSError.
        """
        if self._large is not None:
            return self._fill(sock, self._large)
        kept = len(self._head)
        if kept:
            scratch[:kept] = self._head
        received = sock.recv_into(scratch[kept:])
        if not received:
            raise EOFError
        frames: list[Frame] = []
        start, end, header = 0, kept + received, _HEADER.size
        while end - start >= header:
            size, kind, number = _HEADER.unpack_from(scratch, start)
            if size > MAX_BODY:
                raise BrokenFrame(f"the other side announced a frame of {size} bytes: at most {MAX_BODY} are allowed")
            stop = start + header + size
            if stop > end:
                if size > LARGE_BYTES:
                    self._begin_large(kind, number, size, scratch[start + header : end])
                    start = end
                break
            frames.append(_new_tuple(Frame, (kind, number, bytes(scratch[start + header : stop]))))
            start = stop
        self._head = bytes(scratch[start:end])
        return frames

    def _begin_large(self, kind: int, number: int, size: int, begun: memoryview) -> None:
        self._large, self._filled = (kind, number), bytearray(size)
        self._filled[: len(begun)] = begun
        self._rest = memoryview(self._filled)[len(begun) :]

    def _fill(self, sock: socket.socket, large: tuple[int, int]) -> list[Frame]:
        received = sock.recv_into(self._rest)
        if not received:
            raise EOFError
        self._rest = self._rest[received:]
        if self._rest:
            return []
        body = bytes(self._filled)
        self._large, self._filled, self._rest = None, bytearray(), memoryview(b"")
        return [Frame(*large, body)]


class FrameWriter:
    """Sends frames without waiting, and keeps what the socket does not accept yet.

    1. Frames are sent whole and in order: none overtakes bytes that wait.
    """

    __slots__ = ("_sock", "_waiting", "bytes")

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._waiting: deque[memoryview] = deque()
        self.bytes = 0  # how many wait

    def put(self, kind: int, number: int, body: bytes) -> None:
        """Send a frame, or as much of it as the socket accepts now. Raise OSError."""
        header = _HEADER.pack(len(body), kind, number)
        if self._waiting:
            self._buffer(header, 0)
            self._buffer(body, 0)
            return
        try:
            sent = self._sock.sendmsg((header, body))
        except BlockingIOError:
            sent = 0
        if sent < len(header) + len(body):
            self._buffer(header, sent)
            self._buffer(body, max(0, sent - len(header)))

    def _buffer(self, data: bytes, sent: int) -> None:
        if sent < len(data):
            self._waiting.append(memoryview(data)[sent:])
            self.bytes += len(data) - sent

    def flush(self) -> bool:
        """Send more of the bytes that wait, and return whether none are left. Raise OSError."""
        waiting = self._waiting
        while waiting:
            parts = [waiting[position] for position in range(min(len(waiting), MAX_PARTS))]
            try:
                sent = self._sock.sendmsg(parts)
            except BlockingIOError:
                return False
            self.bytes -= sent
            while sent:
                first = waiting[0]
                if sent < len(first):
                    waiting[0] = first[sent:]
                    break
                sent -= len(first)
                waiting.popleft()
        return True
