"""A large frame travels in pieces, between which smaller frames pass."""

import random
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

import pytest

from rayraft.links.frames import MAX_BODY_BYTES, BrokenFrame, Frame, FrameReader, FrameWriter, Kind, new_read_buffer
from rayraft.links.handshake import connect
from rayraft.links.hub import Connection
from rayraft.links.link import Link, LinkLost
from rayraft.links.pieces import ANNOUNCEMENT, OutgoingPieces, lane_of
from rayraft.util.buffers import Unjoined
from rayraft.util.piece_window import INITIAL_PIECE_BYTES, MAX_PIECES_IN_FLIGHT
from tests.client.support import WAIT_TIMEOUT
from tests.links.support import ME, Called, echo
from tests.replica.support import Clock

LARGE = random.Random(0).randbytes(6 << 20)


class End:
    """One end of a connection, which reads and writes only when the test says so."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sock, self.reader, self.writer = sock, FrameReader(), FrameWriter(sock)
        self.frames: list[Frame] = []
        self._buffer = new_read_buffer()
        self.writer.enable_pieces()

    def read(self) -> None:
        with suppress(BlockingIOError):
            while True:
                self.frames += self.reader.read(self.sock, self._buffer)

    def step(self) -> None:
        self.read()
        self.writer.exchange_piece_counts(self.reader)
        self.writer.flush()


@pytest.fixture
def ends() -> Iterator[tuple[End, End]]:
    near, far = socket.socketpair()
    with near, far:
        yield End(near), End(far)


def test_smaller_frames_overtake_and_similar_ones_keep_their_order(ends: tuple[End, End]) -> None:
    near, far = ends
    frames = [Frame(Kind.SUBMIT, number, LARGE[:size]) for number, size in enumerate((6 << 20, 5 << 20, 200_000, 1))]
    for frame in frames:
        near.writer.put(*frame)
    far.writer.put(Kind.REPLY, 9, LARGE)
    while len(far.frames) < len(frames) or not near.frames:
        near.step()
        far.step()
    assert far.frames == [frames[3], frames[2], frames[0], frames[1]]
    assert near.frames == [(Kind.REPLY, 9, LARGE)]


def test_frame_keeps_its_place_although_the_pieces_have_grown_beyond_it(ends: tuple[End, End]) -> None:
    near, far = ends
    frames = [Frame(Kind.SUBMIT, number, LARGE[: 3 << 20]) for number in range(8)]
    for frame in frames[:-1]:
        near.writer.put(*frame)
    window = near.writer.pieces.window
    window.min_bytes = window.piece_bytes = window.max_bytes
    near.step()
    near.writer.put(*frames[-1])
    while len(far.frames) < len(frames):
        near.step()
        far.step()
    assert [frame.number for frame in far.frames] == list(range(8))


@pytest.mark.parametrize("sends_pieces", [False, True])
def test_unjoined_body_arrives_joined(ends: tuple[End, End], sends_pieces: bool) -> None:
    near, far = ends
    near.writer = near.writer if sends_pieces else FrameWriter(near.sock)
    parts = [b"", *(LARGE[start : start + 7] for start in range(2_000)), LARGE, b"", b"end"]
    body: Any = Unjoined(parts)
    near.writer.put(Kind.REPLY, 1, body)
    while not far.frames:
        near.step()
        far.step()
    assert far.frames == [(Kind.REPLY, 1, b"".join(parts))]


def test_buffers_on_the_way_get_only_one_window(ends: tuple[End, End]) -> None:
    near, far = ends
    near.writer.put(Kind.REPLY, 1, LARGE)
    near.writer.put(Kind.REPLY, 2, LARGE)
    for _ in range(100):
        near.step()
        far.read()
    assert near.writer.pieces.unsent_bytes == 2 * len(LARGE) - MAX_PIECES_IN_FLIGHT * INITIAL_PIECE_BYTES
    assert far.reader.is_receiving(Kind.REPLY, 2), "a reply that waits for its turn is not taken for lost"


def test_command_is_in_transit_while_an_earlier_one_is_leaving(ends: tuple[End, End]) -> None:
    link = Link(ends[0].sock, ping=b"ping")
    calls = [link.call(Kind.SUBMIT, data, lambda _: None) for data in (b"", LARGE, b"")]
    assert all(call is not None and call.is_in_transit(0.0) for call in calls)
    assert [call and call.pings for call in calls] == [1, 0, 0]
    link.close(LinkLost())


def test_retry_waits_in_proportion_to_the_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayraft.links.pieces.time", clock := Clock())
    pieces, clock.now = OutgoingPieces(), 1.0
    pieces.add(7, Unjoined([b"a"]))
    pieces.take()
    clock.now = 2.0
    pieces.on_received(1)
    assert not pieces.has_frame_up_to(7)
    assert [pieces.may_be_forwarding(*each) for each in ((7, 5.0), (7, 7.0), (8, 5.0))] == [True, False, False]


def test_waiting_large_calls_do_not_make_the_link_refuse_small_ones(ends: tuple[End, End]) -> None:
    link = Link(ends[0].sock)
    while link.call(Kind.SUBMIT, LARGE, lambda _: None):
        pass
    assert link.call(Kind.POLL, b"keepalive", lambda _: None)
    link.close(LinkLost())


@pytest.mark.parametrize("hub_sends_pieces", [False, True])
def test_calls_and_replies_arrive_whole(hub_sends_pieces: bool) -> None:
    def answer(connection: Connection, frame: Frame) -> None:
        if hub_sends_pieces:
            connection.writer.enable_pieces()
        echo(connection, frame)

    with Called(answer) as called:
        link = Link(connect(called.address, called.key, ME, WAIT_TIMEOUT)[0])
        for size in (INITIAL_PIECE_BYTES + 1, len(LARGE), 1, 3 << 20):
            replies: SimpleQueue[Any] = SimpleQueue()
            call = link.call(Kind.QUERY, LARGE[:size], replies.put)
            assert call is not None
            call.wait(WAIT_TIMEOUT)
            assert replies.get(timeout=WAIT_TIMEOUT) == LARGE[:size].upper()
        link.close(LinkLost())


@pytest.mark.parametrize(
    "frames",
    [
        [(Kind.PIECE, 1, b"a")],
        [(Kind.LARGE, 1, b"")],
        [(Kind.LARGE, 1, ANNOUNCEMENT.pack(Kind.QUERY, MAX_BODY_BYTES + 1))],
        [(Kind.LARGE, 1, ANNOUNCEMENT.pack(Kind.QUERY, 2)), (Kind.PIECE, lane_of(2), b"abc")],
    ],
)
def test_invalid_pieces_break_the_connection(ends: tuple[End, End], frames: list[tuple[int, int, bytes]]) -> None:
    for kind, number, body in frames:
        ends[0].sock.sendall(struct.pack("<IBQ", len(body), kind, number) + body)
    with pytest.raises(BrokenFrame):
        ends[1].read()
