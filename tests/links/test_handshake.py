"""Only callers with the key are served, and callers without it cost little."""

import contextlib
import socket
import threading

import pytest

from rayraft.links import hub as hub_module
from rayraft.links.handshake import HELLO_BYTES, LinkParty, LinkRefused, connect, new_hello, new_key
from rayraft.links.hub import listen
from rayraft.links.tls import AnySocket
from tests.links.support import ME, Called


def test_connecting_with_the_wrong_key_raises_link_refused() -> None:
    with Called() as called, pytest.raises(LinkRefused, match="different key"):
        connect(called.address, new_key(), ME, 5.0)


def test_server_ignores_calls_from_a_client_without_the_key() -> None:
    """The caller ignores the other side's proof, sends a wrong proof of its own, and then a call."""
    with Called() as called, socket.create_connection(called.address, 5.0) as sock:
        sock.sendall(new_hello(ME) + bytes(32) + b"\x01\x00\x00\x00\x02" + bytes(8) + b"x")
        received = b""
        with contextlib.suppress(ConnectionResetError):  # the call was never read
            while part := sock.recv(4096):
                received += part
        assert len(received) <= HELLO_BYTES + 32
        assert not called.hub.connections


def test_handshake_negotiates_the_newest_common_protocol_version() -> None:
    with Called(speaker=LinkParty(2, 5)) as called:
        for speaker, version in ((LinkParty(1, 3), 3), (LinkParty(4, 9), 5), (LinkParty(2, 2), 2)):
            sock, agreed = connect(called.address, called.key, speaker, 5.0)
            sock.close()
            assert agreed == version


@pytest.mark.parametrize("speaker", [LinkParty(1, 1), LinkParty(6, 7)])
def test_incompatible_protocol_version_error_names_the_supported_range(speaker: LinkParty) -> None:
    with Called(speaker=LinkParty(2, 5)) as called, pytest.raises(LinkRefused, match="versions 2 to 5"):
        connect(called.address, called.key, speaker, 5.0)


def test_connect_times_out_if_the_server_never_responds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
        connect(silent.getsockname()[:2], new_key(), ME, 0.05)


def test_oldest_unauthenticated_connections_are_closed_at_the_handshake_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "MAX_HANDSHAKES", 3)
    with Called() as called:
        silent = [socket.create_connection(called.address, 5.0) for _ in range(5)]
        assert silent[0].recv(1) == b""  # the oldest are closed to make room
        assert silent[1].recv(1) == b""
        link = called.link()
        assert link.call(2, b"a", lambda _: None) is not None  # type: ignore[arg-type]
        for sock in silent:
            sock.close()


def test_silent_connection_is_closed_after_the_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "HANDSHAKE_TIMEOUT_SECONDS", 0.01)
    with Called() as called, socket.create_connection(called.address, 60.0) as silent:
        assert silent.recv(1) == b""


def test_listen_raises_if_every_port_in_its_range_is_in_use() -> None:
    with listen("127.0.0.1") as taken:
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match="in use"):
            listen("127.0.0.1", range(port, port + 1))


def test_concurrent_handshakes_all_succeed() -> None:
    with Called() as called:
        socks: list[AnySocket] = []

        def join() -> None:
            socks.append(connect(called.address, called.key, ME, 30.0)[0])

        threads = [threading.Thread(target=join) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(socks) == 20
        for sock in socks:
            sock.close()
