"""Host names with several addresses, and many clients at once."""

import contextlib
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

import rayraft
from rayraft.gateway import connection, dialing, handshake
from rayraft.gateway.certificates import ServerCertificate
from rayraft.gateway.protocol import Describe, Description, Ping, Target, decode_reply, encode_request
from rayraft.gateway.server import Gateway
from rayraft.gateway.tokens import Credentials, TokenSet
from rayraft.gateway.upstreams import LOOKUP_THREADS
from rayraft.gateway.url import GatewayAddress
from rayraft.links.frames import Kind
from rayraft.links.link import Link, LinkLost
from tests.certificates import create_certificates
from tests.gateway.support import TOKEN, WAIT_TIMEOUT, Served
from tests.support import until


@pytest.fixture
def ports(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The loopback ports that stand in for the addresses of localhost. No handshake times out."""
    listed, resolve = list[int](), socket.getaddrinfo

    def fake(host: str, port: int, *rest: Any, **options: Any) -> list[Any]:
        numbers = listed if host.startswith("localhost") else [port]
        return [found for number in numbers for found in resolve("127.0.0.1", number, *rest, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", fake)
    monkeypatch.setattr(handshake, "HANDSHAKE_TIMEOUT_SECONDS", 3600.0)
    monkeypatch.setattr(dialing, "NEXT_ADDRESS_SECONDS", 0.02)
    monkeypatch.setattr(dialing, "SAME_ADDRESS_SECONDS", 0.02)
    return listed


@contextlib.contextmanager
def faulty(fault: str, served: Served, path: Path) -> Iterator[int]:
    """Yield the port of a gateway that has the fault."""
    if fault in ("hung", "stopped"):
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            if fault == "hung":
                sock.listen()
            yield sock.getsockname()[1]
        return
    wrong = {"tokens": TokenSet([TOKEN * 2]), "certificate": ServerCertificate(*create_certificates(path / "x")[:2])}
    with contextlib.closing(Gateway(replace(served.config, **{fault: wrong[fault]}), served.directory)) as gateway:
        yield gateway.port


def connect(served: Served, host: str = "localhost") -> Any:
    return rayraft.connect(f"rayraft://{host}/kv", token=TOKEN, ca_file=served.files.ca)


@pytest.mark.parametrize("fault", ["hung", "stopped", "tokens", "certificate"])
def test_connects_and_reconnects_past_a_faulty_address(
    served: Served, ports: list[int], tmp_path: Path, fault: str
) -> None:
    with faulty(fault, served, tmp_path) as port:
        ports += port, served.proxy.port
        with connect(served) as kv:
            assert kv.increment("n") == 1
            served.restart()
            assert kv.increment("n") == 2


def test_a_failed_address_is_retried_while_another_hangs(
    served: Served, ports: list[int], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    served.token_file.write_text(TOKEN * 2)
    with faulty("hung", served, tmp_path) as port, ThreadPoolExecutor() as pool:
        ports += port, served.proxy.port
        connecting = pool.submit(connect, served)
        until(lambda: "token is not valid" in caplog.text)
        served.token_file.write_text(TOKEN)
        with connecting.result() as kv:
            assert kv.increment("n") == 1


@pytest.mark.parametrize("order", [1, -1])
def test_a_refusal_is_reported_before_an_unreachable_address(
    served: Served, ports: list[int], tmp_path: Path, order: int
) -> None:
    with faulty("stopped", served, tmp_path) as stopped, faulty("tokens", served, tmp_path) as refusing:
        ports += [stopped, refusing][::order]
        with pytest.raises(rayraft.AccessDenied):
            connect(served)


def test_a_connection_that_loses_the_race_is_closed() -> None:
    (slow, fast), is_decided = socket.socketpair(), threading.Event()
    with slow, fast:
        race = dialing._Race([lambda: (slow, is_decided.wait()), lambda: (fast, True)])
        assert race.run()[0] is fast
        is_decided.set()
        until(lambda: slow.fileno() < 0)
        assert fast.fileno() >= 0


@pytest.mark.parametrize("host", ["localhost.", "LOCALHOST.:7450"])
def test_a_host_name_may_end_with_a_dot(served: Served, ports: list[int], host: str) -> None:
    ports.append(served.proxy.port)
    with connect(served, host) as kv:
        assert kv.increment("n") == 1
    assert served.connect(query="?server_name=localhost.").increment("n") == 2


def test_a_first_handshake_that_times_out_is_retried(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    authenticate, errors = handshake.authenticate, [TimeoutError("timed out")] * 2

    def busy(*arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return authenticate(*arguments)

    monkeypatch.setattr(connection, "FIRST_CONTACT_SECONDS", 0.0)
    monkeypatch.setattr(handshake, "authenticate", busy)
    assert served.connect().increment("n") == 1


@pytest.mark.long
@pytest.mark.parametrize("uses_tls", [False, True])
@pytest.mark.usefixtures("ports")
def test_a_hundred_clients_authenticate_concurrently_and_share_lookups(
    served: Served, monkeypatch: pytest.MonkeyPatch, uses_tls: bool
) -> None:
    served.restart(allows_plain=True)
    address = GatewayAddress("127.0.0.1", served.gateway.port)
    credentials = Credentials.of(TOKEN, served.files.ca if uses_tls else None)
    together, all_asked = threading.Barrier(100, timeout=WAIT_TIMEOUT), threading.Event()
    admit, describe = handshake.admit, served.directory.describe
    monkeypatch.setattr(handshake, "admit", lambda *args, **options: (together.wait(), admit(*args, **options))[1])
    monkeypatch.setattr(served.directory, "describe", lambda target: all_asked.wait(WAIT_TIMEOUT) and describe(target))
    with ThreadPoolExecutor(100) as pool:
        links = [*pool.map(lambda _: Link(dialing.dial(address, credentials)[0]), range(100))]
    replies, pongs = SimpleQueue[Any](), SimpleQueue[Any]()
    for link in links:
        link.call(Kind.CONTROL, encode_request(Describe(Target("kv"))), replies.put)
        link.call(Kind.CONTROL, encode_request(Ping()), pongs.put)
        pongs.get(timeout=WAIT_TIMEOUT)
    all_asked.set()
    for _ in links:
        assert isinstance(decode_reply(replies.get(timeout=WAIT_TIMEOUT), Description), Description)
    assert len(served.directory.lookups) <= LOOKUP_THREADS + 1
    for link in links:
        link.close(LinkLost())
