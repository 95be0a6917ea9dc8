"""Frames cross a `TlsSocket` whole and in order, however the kernel splits the stream."""

import contextlib
import random
import select
import socket
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rayraft.links.frames import Frame, FrameWriter, new_frame_reader, new_read_buffer
from rayraft.links.tls import ENCRYPT_BYTES, TlsSocket
from tests.certificates import CertificateFiles, create_certificates

SIZES = (0, 1, 300, (16 << 10) - 13, 16 << 10, 33 << 10, ENCRYPT_BYTES - 13, ENCRYPT_BYTES, 600_000)


class Choppy(socket.socket):
    """Transfers a random part of what it is asked to."""

    rng: random.Random

    def send(self, data: Any, flags: int = 0) -> int:
        if self.rng.random() < 0.2:
            raise BlockingIOError
        return super().send(data[: self._limit()])

    def recv(self, size: int, flags: int = 0) -> bytes:
        return super().recv(min(size, self._limit()))

    def _limit(self) -> int:
        return self.rng.choice((1, 5, 100, 5000, 20_000, 1 << 20))


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> CertificateFiles:
    return create_certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    left, right = socket.socketpair()
    with left, right:
        yield left, right


def connected(files: CertificateFiles, *socks: socket.socket, early: bytes | None = None) -> tuple[TlsSocket, ...]:
    """Return a client and a server. The client sends the frame ``early`` before the server's handshake ends."""
    client = TlsSocket(socks[0], files.client_context(), "localhost")
    server = TlsSocket(socks[1], files.server_context())
    client.setblocking(False)
    server.setblocking(False)
    server_steps = server.handshake_steps()
    for _ in client.handshake_steps():
        next(server_steps)
    if early is not None:
        FrameWriter(client).put(1, 0, early)
    list(server_steps)
    return client, server


def random_frames(rng: random.Random, count: int) -> list[Frame]:
    return [Frame(1, number, rng.randbytes(rng.choice(SIZES) + rng.randrange(2))) for number in range(count)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_frames_survive_partial_reads_and_writes(files: CertificateFiles, seed: int) -> None:
    """The reader reads only when ``poll`` reports an event, so bytes left inside TLS would be missed."""
    rng = random.Random(seed)
    socks = [Choppy(fileno=sock.detach()) for sock in socket.socketpair()]
    for sock in socks:
        sock.rng = rng
    client, server = connected(files, *socks)
    with client, server:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, rng.choice((1, 20_000, 1 << 20)))
        frames, received = random_frames(rng, 20), list[Frame]()
        unsent, writer, reader, buffer = frames[::-1], FrameWriter(client), new_frame_reader(server), new_read_buffer()
        while (is_readable := bool(select.select([server], [], [], 0)[0])) or unsent or writer.buffered_bytes:
            action = rng.randrange(3)
            if action == 0 and unsent:
                writer.put(*unsent.pop())
            elif action == 1:
                writer.flush()
            elif is_readable:
                with contextlib.suppress(BlockingIOError):
                    received += reader.read(server, buffer)
            client.check()
        assert received == frames


def test_a_large_frame_is_sent_at_once_if_the_socket_has_room(
    files: CertificateFiles, pair: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayraft.links.tls.ENCRYPT_BYTES", 1000)
    writer = FrameWriter(connected(files, *pair)[0])
    writer.put(1, 0, bytes(5000))
    assert not writer.buffered_bytes


def test_a_frame_that_arrives_with_the_handshake_is_read(files: CertificateFiles, pair: Any) -> None:
    _, server = connected(files, *pair, early=b"early")
    assert server.has_unread
    assert new_frame_reader(server).read(server, new_read_buffer()) == [Frame(1, 0, b"early")]
    assert not server.has_unread


def test_frames_before_the_end_of_the_stream_are_read(files: CertificateFiles, pair: Any) -> None:
    client, server = connected(files, *pair)
    frames = [Frame(1, 0, bytes(40_000)), Frame(1, 1, b"last")]
    for frame in frames:
        FrameWriter(client).put(*frame)
    client.shutdown(socket.SHUT_WR)
    reader, buffer = new_frame_reader(server), new_read_buffer()
    assert reader.read(server, buffer) == frames
    with pytest.raises(EOFError):
        reader.read(server, buffer)


def test_reading_a_tampered_tls_record_raises_ssl_error(files: CertificateFiles, pair: Any) -> None:
    client, server = connected(files, *pair)
    FrameWriter(client).put(1, 0, b"secret")
    record = pair[1].recv(4096)
    assert b"secret" not in record
    pair[0].send(record[:-1] + bytes([record[-1] ^ 1]))
    with pytest.raises(ssl.SSLError):
        new_frame_reader(server).read(server, new_read_buffer())


def test_concurrent_reads_and_writes_deliver_all_frames_in_order(files: CertificateFiles, pair: Any) -> None:
    frames = random_frames(random.Random(0), 200)

    def write(sock: TlsSocket) -> None:
        writer = FrameWriter(sock)
        for frame in frames:
            writer.put(*frame)
            while not writer.flush():
                assert select.select([], [sock], [], 60)[1]

    def read(sock: TlsSocket) -> None:
        reader, buffer, received = new_frame_reader(sock), new_read_buffer(), list[Frame]()
        while len(received) < len(frames):
            assert select.select([sock], [], [], 60)[0]
            with contextlib.suppress(BlockingIOError):
                received += reader.read(sock, buffer)
        assert received == frames

    with ThreadPoolExecutor(4) as pool:
        for future in [pool.submit(work, sock) for sock in connected(files, *pair) for work in (read, write)]:
            future.result()


def test_tls_handshake_times_out_if_the_peer_sends_nothing(files: CertificateFiles, pair: Any) -> None:
    with pytest.raises(TimeoutError):
        TlsSocket(pair[0], files.server_context()).handshake(time.monotonic() + 0.01)


def test_tls_handshake_larger_than_the_size_limit_is_rejected(files: CertificateFiles, pair: Any) -> None:
    next(TlsSocket(pair[0], files.client_context(), "localhost").handshake_steps())
    with pytest.raises(ConnectionError, match="too long"):
        TlsSocket(pair[1], files.server_context()).handshake(time.monotonic() + 60, max_bytes=50)


def test_a_certificate_for_another_name_is_rejected_on_both_sides(files: CertificateFiles, pair: Any) -> None:
    deadline = time.monotonic() + 60
    with ThreadPoolExecutor(1) as pool:
        server = pool.submit(TlsSocket(pair[1], files.server_context()).handshake, deadline)
        with pytest.raises(ssl.SSLCertVerificationError):
            TlsSocket(pair[0], files.client_context(), "other.example").handshake(deadline)
        assert isinstance(server.exception(), ssl.SSLError)
