"""Clients get only their share of the file descriptors."""

import contextlib
import errno
import resource
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from rayraft.links import descriptors, eviction
from rayraft.links import hub as hub_module
from rayraft.links.handshake import (
    HELLO_BYTES,
    WELCOME_BYTES,
    LinkParty,
    LinkRefused,
    connect,
    key_proof,
    new_hello,
    new_key,
)
from rayraft.links.hub import Hub, listen
from tests.links.support import ME, Called
from tests.support import until

PEER, DEADMAN = LinkParty(1, 1, node=2), LinkParty(1, 1, is_peer=True)


@pytest.fixture
def sockets() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def test_the_soft_limit_is_raised_to_the_hard_one() -> None:
    hard = min(4096, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    program = (
        f"import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, (64, {hard})); "
        f"module = runpy.run_path({descriptors.__file__!r}); "
        "module['raise_open_files_limit'](); print(module['open_files_limit']())"
    )
    assert int(subprocess.check_output([sys.executable, "-I", "-c", program])) == hard


def test_peers_can_connect_when_the_client_connection_limit_is_reached(
    monkeypatch: pytest.MonkeyPatch, sockets: contextlib.ExitStack
) -> None:
    monkeypatch.setattr(descriptors, "max_client_links", lambda: 2)
    with Called() as called:

        def join(speaker: LinkParty) -> Any:
            return sockets.enter_context(connect(called.address, called.key, speaker, 30.0)[0])

        first, _ = join(ME), join(ME)
        with pytest.raises(LinkRefused):
            join(ME)
        join(PEER)
        join(DEADMAN)
        first.close()
        assert called.ended.wait(30.0)
        join(ME)


def test_clients_are_rejected_when_file_descriptors_run_low(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(descriptors, "open_files_limit", lambda: 4)
    monkeypatch.setattr(descriptors, "max_client_links", lambda: 100)
    with Called() as called, pytest.raises(LinkRefused):
        connect(called.address, called.key, ME, 30.0)


def test_idle_connections_do_not_evict_a_peer_handshake_in_progress(
    monkeypatch: pytest.MonkeyPatch, sockets: contextlib.ExitStack
) -> None:
    monkeypatch.setattr(hub_module, "MAX_HANDSHAKES", 2)
    with Called() as called:
        peer, hello = sockets.enter_context(socket.create_connection(called.address, 30.0)), new_hello(PEER)
        peer.sendall(hello)
        welcome = peer.recv(WELCOME_BYTES)
        silent = [sockets.enter_context(socket.create_connection(called.address, 30.0)) for _ in range(3)]
        assert silent[1].recv(1) == b""
        peer.sendall(key_proof(called.key, b"caller", hello, welcome[:HELLO_BYTES]))
        peer.sendall(b"\x01\x00\x00\x00\x02" + bytes(8) + b"x")
        assert peer.recv(100).endswith(b"X")


def test_server_pauses_accepting_when_out_of_file_descriptors() -> None:
    attempts: list[None] = []

    def accept() -> None:
        attempts.append(None)
        raise OSError(errno.EMFILE, "Too many open files")

    hub = Hub(lambda *_: None, lambda _: None)
    with listen("127.0.0.1") as listener, socket.create_connection(listener.getsockname()):
        full = SimpleNamespace(accept=accept, fileno=listener.fileno, setblocking=bool, close=listener.close)
        hub.accept_at(full, new_key(), ME)  # type: ignore[arg-type]
        hub.poll(30.0)
        assert attempts
        assert not hub._poller.poll(0), "the waiting connection no longer wakes the hub"
        hub.close()


def test_connection_eviction_closes_only_excess_connections_on_the_given_ports(sockets: contextlib.ExitStack) -> None:
    def connected(server: socket.socket) -> socket.socket:
        client = sockets.enter_context(socket.create_connection(server.getsockname()))
        sockets.enter_context(server.accept()[0])
        return client

    server, other = (sockets.enter_context(listen("127.0.0.1")) for _ in range(2))
    spared = connected(other)
    ended = select.poll()
    for client in (spared, *(connected(server) for _ in range(eviction.MIN_CONNECTIONS + 5))):
        ended.register(client, select.POLLIN)
    ports = {server.getsockname()[1]}
    assert eviction.evict(ports, 100) == 5
    while len(found := dict(ended.poll(30_000))) < 5:
        assert found
    assert len(found) == 5
    assert spared.fileno() not in found
    connected(server)


@pytest.mark.parametrize(("spare", "kept"), [(-1, 3), (0, 3), (2, 5), (100, 10)])
def test_the_oldest_queued_connections_are_closed_if_accepting_all_would_exhaust_the_descriptors(
    spare: int, kept: int, monkeypatch: pytest.MonkeyPatch, sockets: contextlib.ExitStack
) -> None:
    monkeypatch.setattr(eviction, "BACKLOG", 3)
    monkeypatch.setattr(descriptors, "count_open", lambda: descriptors.high_watermark() - spare)
    server = sockets.enter_context(listen("127.0.0.1"))
    server.setblocking(False)
    clients = [sockets.enter_context(socket.create_connection(server.getsockname(), 30.0)) for _ in range(10)]
    until(lambda: eviction._accept_queue_length(server) == 10)
    eviction.enforce_limit({server.fileno(): server.getsockname()[1]})
    assert eviction._accept_queue_length(server) == kept
    assert all(client.recv(1) == b"" for client in clients[:-kept])
