"""Frames arrive whole and in order, however the stream is divided."""

import random
import socket
import struct
import tracemalloc
from collections.abc import Iterator

import pytest

from rayraft.links.frames import (
    LARGE_FRAME_BYTES,
    MAX_BODY_BYTES,
    BrokenFrame,
    Frame,
    FrameReader,
    FrameWriter,
    Kind,
    new_read_buffer,
)

Ends = tuple[socket.socket, socket.socket]


@pytest.fixture
def ends() -> Iterator[Ends]:
    one, other = socket.socketpair()
    for end in (one, other):
        end.setblocking(False)
    with one, other:
        yield one, other


def take(reader: FrameReader, sock: socket.socket) -> list[Frame]:
    """Return all frames that can be read now."""
    frames: list[Frame] = []
    buffer = new_read_buffer()
    while True:
        try:
            frames += reader.read(sock, buffer)
        except BlockingIOError:
            return frames


@pytest.mark.parametrize("seed", range(20))
def test_frame_reader_returns_the_same_frames_however_the_byte_stream_is_split(ends: Ends, seed: int) -> None:
    rng = random.Random(seed)
    sizes = [
        rng.choice([0, 1, 300, LARGE_FRAME_BYTES - 1, LARGE_FRAME_BYTES, LARGE_FRAME_BYTES + 1, 90_000])
        for _ in range(12)
    ]
    sent = [Frame(Kind.SUBMIT, number, rng.randbytes(size)) for number, size in enumerate(sizes)]
    stream = b"".join(struct.pack("<IBQ", len(body), kind, number) + body for kind, number, body in sent)
    reader, found = FrameReader(), list[Frame]()
    while stream:
        cut = rng.choice([1, 5, 13, 14, 1000, 50_000])
        ends[0].sendall(stream[:cut])
        stream = stream[cut:]
        found += take(reader, ends[1])
    assert found == sent


def test_frames_buffered_on_a_full_socket_arrive_intact_and_in_order(ends: Ends) -> None:
    writer, reader = FrameWriter(ends[0]), FrameReader()
    bodies = [bytes([number]) * 300_000 for number in range(20)]
    for number, body in enumerate(bodies):
        writer.put(Kind.REPLY, number, body)
    assert writer.buffered_bytes > 0
    found = take(reader, ends[1])
    while not writer.flush():
        found += take(reader, ends[1])
    found += take(reader, ends[1])
    assert [frame.body for frame in found] == bodies
    assert writer.buffered_bytes == 0


def test_large_backlog_of_small_frames_is_flushed_in_order(ends: Ends) -> None:
    writer, reader = FrameWriter(ends[0]), FrameReader()
    count = 0
    while writer.buffered_bytes < 2_000_000:
        writer.put(Kind.REPLY, count, b"x" * 100)
        count += 1
    found = take(reader, ends[1])
    while not writer.flush():
        found += take(reader, ends[1])
    found += take(reader, ends[1])
    assert [frame.number for frame in found] == list(range(count))


def test_large_frame_is_received_without_a_second_copy(ends: Ends) -> None:
    writer, reader, body = FrameWriter(ends[0]), FrameReader(), random.randbytes(5 << 20)
    found: list[Frame] = []
    tracemalloc.start()
    try:
        writer.put(Kind.REPLY, 1, body)
        while not found:
            writer.flush()
            found = take(reader, ends[1])
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(body)
    finally:
        tracemalloc.stop()
    assert type(found[0].body) is bytes
    assert found[0].body == body


def test_large_frame_moves_in_bursts_even_if_the_socket_is_ready(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.links.frames.MAX_BURST_BYTES", 1_000)
    writer, reader, body = FrameWriter(ends[0]), FrameReader(), random.randbytes(40_000)
    writer.put(Kind.REPLY, 1, body)
    assert take(reader, ends[1]) == []
    assert [writer.flush() for _ in range(39)] == [False] * 38 + [True]
    bursts = [reader.read_burst(ends[1], new_read_buffer()) for _ in range(39)]
    assert bursts == [[]] * 38 + [[Frame(Kind.REPLY, 1, body)]]


def test_reading_a_closed_stream_raises_eof_error(ends: Ends) -> None:
    ends[0].close()
    with pytest.raises(EOFError):
        FrameReader().read(ends[1], new_read_buffer())


def test_frame_header_over_the_size_limit_raises_broken_frame(ends: Ends) -> None:
    ends[0].sendall(struct.pack("<IBQ", MAX_BODY_BYTES + 1, 1, 1))
    with pytest.raises(BrokenFrame, match="at most"):
        FrameReader().read(ends[1], new_read_buffer())
