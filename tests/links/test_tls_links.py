"""With credentials, links use mutual TLS and nothing else."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from rayraft.links import certificates, tls_acceptor
from rayraft.links import hub as hub_module
from rayraft.links.credentials import TlsCredentials, UnusableCertificate
from rayraft.links.frames import Frame, FrameWriter, Kind
from rayraft.links.handshake import HELLO_BYTES, MAGIC, LinkRefused, connect, key_proof, new_hello, new_key
from rayraft.links.hub import Connection, Hub, listen
from rayraft.links.link import Link
from rayraft.links.tls import TlsSocket
from tests.certificates import Authority, CertificateFiles, create_certificates
from tests.links.relay import Relay
from tests.links.support import ME, Called

WAIT_TIMEOUT = 60.0


def load(files: CertificateFiles) -> TlsCredentials:
    return TlsCredentials(*map(str, files))


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    certificates.warn_once.cache_clear()


@pytest.fixture
def files(tmp_path: Path) -> CertificateFiles:
    return create_certificates(tmp_path)


@pytest.fixture
def called(files: CertificateFiles) -> Iterator[Called]:
    with Called(credentials=load(files)) as called:
        yield called


def echo(called: Called, body: bytes = b"a", credentials: TlsCredentials | None = None, address: Any = None) -> Any:
    sock, _ = connect(address or called.address, called.key, ME, WAIT_TIMEOUT, credentials or called.credentials)
    link, replies = Link(sock), SimpleQueue[Any]()
    link.call(Kind.QUERY, body, replies.put)
    try:
        return replies.get(timeout=WAIT_TIMEOUT)
    finally:
        link.close(None)  # type: ignore[arg-type]


def secure(address: tuple[str, int], context: Any) -> TlsSocket:
    sock = TlsSocket(socket.create_connection(address, WAIT_TIMEOUT), context, "localhost")
    sock.handshake(time.monotonic() + WAIT_TIMEOUT)
    return sock


def read_to_end(sock: Any) -> bytes:
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while part := sock.recv(4096):
            received += part
    return received


@pytest.mark.parametrize("size", [0, 300, 5 << 20])
def test_calls_of_any_size_get_replies_over_tls(called: Called, size: int) -> None:
    assert echo(called, b"a" * size) == b"A" * size


@pytest.mark.parametrize("uses_tls", [True, False])
def test_payloads_are_readable_on_the_wire_only_without_tls(files: CertificateFiles, uses_tls: bool) -> None:
    with Called(credentials=load(files) if uses_tls else None) as called, Relay(called.address) as relay:
        assert echo(called, b"top secret", address=relay.address) == b"TOP SECRET"
        assert [text in relay.captured for text in (b"top secret", b"TOP SECRET", MAGIC)] == [not uses_tls] * 3


def test_tls_server_rejects_a_plaintext_client(called: Called) -> None:
    with pytest.raises(ConnectionError):
        connect(called.address, called.key, ME, WAIT_TIMEOUT)
    assert not called.hub.connections


def test_tls_client_does_not_fall_back_to_plaintext(files: CertificateFiles) -> None:
    with Called() as called:
        with pytest.raises(OSError, match=r"SSL|TLS|reset|pipe"):
            connect(called.address, called.key, ME, WAIT_TIMEOUT, load(files))
        assert not called.hub.connections


def test_a_caller_without_a_certificate_is_rejected(called: Called, files: CertificateFiles) -> None:
    with secure(called.address, files.client_context()) as sock, pytest.raises(OSError, match="CERTIFICATE_REQUIRED"):
        sock.recv(1)


def test_valid_certificate_with_the_wrong_link_key_is_rejected(called: Called) -> None:
    with pytest.raises(LinkRefused, match="different key"):
        connect(called.address, new_key(), ME, WAIT_TIMEOUT, called.credentials)


def test_server_certificate_from_another_ca_is_rejected_with_one_warning(
    called: Called, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    foreign = load(create_certificates(tmp_path / "foreign"))
    for _ in range(3):
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            echo(called, credentials=foreign)
    (message,) = [each for each in caplog.messages if "CERTIFICATE_VERIFY_FAILED" in each]
    assert "no TLS link with 127.0.0.1" in message


def test_client_with_a_certificate_from_another_ca_is_rejected(
    called: Called, files: CertificateFiles, tmp_path: Path
) -> None:
    foreign = create_certificates(tmp_path / "foreign")
    foreign.ca.write_bytes(foreign.ca.read_bytes() + files.ca.read_bytes())
    with pytest.raises(OSError, match=r"UNKNOWN_CA|reset|pipe"):
        echo(called, credentials=load(foreign))


def test_man_in_the_middle_proxy_is_rejected_even_with_a_certificate_from_the_same_ca(tmp_path: Path) -> None:
    authority = Authority()
    node, proxy = (load(authority.issue(tmp_path / name)) for name in ("node", "proxy"))
    with Called(credentials=node) as called, listen("127.0.0.1") as listener:

        def forward() -> None:
            with TlsSocket(listener.accept()[0], proxy.current().server) as near:
                near.handshake(time.monotonic() + WAIT_TIMEOUT)
                with secure(called.address, proxy.current().client) as far:
                    far.sendall(near.recv(4096))
                    near.sendall(far.recv(4096))

        threading.Thread(target=forward, daemon=True).start()
        with pytest.raises(LinkRefused, match="different key"):
            echo(called, address=listener.getsockname())


@pytest.mark.parametrize("names", [(), ("*.ray.svc.cluster.local",), ("10.1.2.3",)])
def test_tls_link_accepts_a_ca_signed_certificate_regardless_of_its_host_names(
    tmp_path: Path, names: tuple[str, ...]
) -> None:
    with Called(credentials=load(Authority().issue(tmp_path, names))) as called:
        assert echo(called) == b"A"


@pytest.mark.parametrize("setup", ["chain", "intermediate only", "one file", "short key"])
def test_tls_accepts_intermediate_cas_combined_pem_files_and_1024_bit_rsa_keys(tmp_path: Path, setup: str) -> None:
    root = Authority()
    issuer = Authority(root)
    files = issuer.issue(tmp_path, key=rsa.generate_private_key(65537, 1024) if setup == "short key" else None)
    if setup == "chain":
        files.cert.write_bytes(files.cert.read_bytes() + issuer.pem)
        files.ca.write_bytes(Authority().pem + root.pem)
    elif setup == "one file":
        files.ca.write_bytes(b"".join(file.read_bytes() for file in (files.key, files.cert, files.ca)))
        files = CertificateFiles(files.ca, files.ca, files.ca)
    with Called(credentials=load(files)) as called:
        assert echo(called) == b"A"


@pytest.mark.parametrize("fault", ["missing", "garbage", "wrong key", "wrong CA", "expired"])
def test_unusable_certificate_files_warn_once_and_work_after_being_replaced(
    tmp_path: Path, fault: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "RETRY_SECONDS", 0.0)  # file times are coarser than this test
    authority = Authority()
    good = authority.issue(tmp_path / "good")
    files = authority.issue(tmp_path, days=-1 if fault == "expired" else 1)
    if fault == "missing":
        files.cert.unlink()
    elif fault == "garbage":
        files.cert.write_text("garbage")
    elif fault == "wrong key":
        files.key.write_bytes(good.key.read_bytes())
    elif fault == "wrong CA":
        files.ca.write_bytes(Authority().pem)
    with Called(credentials=load(files)) as called:
        with pytest.raises(ConnectionError):
            echo(called, credentials=load(good))
        with pytest.raises(ConnectionError):
            connect(called.address, called.key, ME, WAIT_TIMEOUT)
        with pytest.raises(UnusableCertificate):
            echo(called)
        (message,) = caplog.messages
        assert str(files.cert) in message
        assert "remote calls replace links" in message
        authority.issue(tmp_path)
        assert echo(called) == b"A"


def test_certificate_rotation_applies_to_new_links_once_all_files_are_updated(
    called: Called, files: CertificateFiles, tmp_path: Path
) -> None:
    before, after = called.link(), create_certificates(tmp_path / "new")
    previous, rotated = load(files), load(after)
    contexts = previous.current()
    for source, target in zip(after, files, strict=True):
        assert echo(called, credentials=previous) == b"A"
        assert previous.current() is contexts
        os.link(source, tmp_path / "next")
        os.replace(tmp_path / "next", target)
    assert echo(called, credentials=rotated) == b"A"
    replies = SimpleQueue[Any]()
    before.call(Kind.QUERY, b"still open", replies.put)
    assert replies.get(timeout=WAIT_TIMEOUT) == b"STILL OPEN"


def test_frame_sent_in_the_same_write_as_the_last_handshake_message_is_delivered(files: CertificateFiles) -> None:
    """A lifeline or deadman link sends one frame and then nothing that would wake the hub."""
    frames, credentials = SimpleQueue[Frame](), load(files)

    def keep(_: Connection, frame: Frame) -> None:
        frames.put(frame)

    with Called(keep, credentials=credentials) as called, secure(called.address, credentials.current().client) as sock:
        sock.sendall(hello := new_hello(ME))
        proof = key_proof(called.key, b"caller", hello, sock.recv(4096)[:HELLO_BYTES], sock.peer_certificate() or b"")
        sock.sendall(proof + b"\0\0\0\0" + bytes([Kind.DEADMAN]) + (7).to_bytes(8, "little"))
        assert frames.get(timeout=WAIT_TIMEOUT) == Frame(Kind.DEADMAN, 7, b"")


def test_server_detects_that_the_client_closed_its_tls_link(called: Called) -> None:
    with connect(called.address, called.key, ME, WAIT_TIMEOUT, called.credentials)[0] as sock:
        FrameWriter(sock).put(Kind.QUERY, 1, b"a")
    assert called.ended.wait(WAIT_TIMEOUT)


def test_stalled_server_admits_no_clients_and_bounds_its_connection_queue(
    files: CertificateFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The TLS handshakes complete although no thread polls the hub."""
    monkeypatch.setattr(hub_module, "MAX_HANDSHAKES", 2)
    credentials, listener, key = load(files), listen("127.0.0.1"), new_key()
    address = listener.getsockname()
    with contextlib.closing(Hub(lambda *_: None, lambda _: None)) as hub, contextlib.ExitStack() as stack:
        hub.accept_at(listener, key, ME, credentials)
        waiting = [stack.enter_context(secure(address, credentials.current().client)) for _ in range(3)]
        assert read_to_end(waiting[0]) == b""
        with pytest.raises(TimeoutError):
            connect(address, key, ME, 0.05, credentials)
    assert listener.fileno() == -1


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01\x02"])
def test_stalled_connections_do_not_evict_a_tls_handshake_in_progress(
    files: CertificateFiles, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(tls_acceptor, "MAX_HANDSHAKES", 4)
    monkeypatch.setattr(tls_acceptor, "HANDSHAKE_TIMEOUT_SECONDS", WAIT_TIMEOUT)
    credentials = load(files)
    with Called(credentials=credentials) as called, contextlib.ExitStack() as stack:
        threads = {*threading.enumerate()}
        raw = stack.enter_context(socket.create_connection(called.address, WAIT_TIMEOUT))
        caller = TlsSocket(raw, credentials.current().client)
        steps = caller.handshake_steps()
        next(steps)
        raw.recv(1, socket.MSG_PEEK)  # its hello was answered
        stalled = []
        for _ in range(20):
            stalled.append(stack.enter_context(socket.create_connection(called.address, WAIT_TIMEOUT)))
            stalled[-1].sendall(sent)
        assert [read_to_end(sock) for sock in stalled[:17]] == [b""] * 17
        assert {*threading.enumerate()} <= threads
        list(steps)
        caller.sendall(new_hello(ME))
        assert caller.recv(len(MAGIC)) == MAGIC
        assert echo(called) == b"A"
        called.hub._tls_acceptor.check()  # type: ignore[union-attr]


def test_connection_that_sends_nothing_is_closed_after_the_tls_handshake_timeout(
    called: Called, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_acceptor, "HANDSHAKE_TIMEOUT_SECONDS", 0.01)
    with socket.create_connection(called.address, WAIT_TIMEOUT) as silent:
        assert silent.recv(1) == b""
