"""Authentication, certificates, limits, and the gateway's parser."""

import contextlib
import logging
import random
import socket
import ssl
import struct
import threading
from pathlib import Path

import pytest

import rayraft
from rayraft.gateway import handshake, protocol, server
from rayraft.gateway.certificates import ServerCertificate, self_signed_certificate
from rayraft.gateway.dialing import dial
from rayraft.gateway.protocol import Target, call_prefix, encode_request
from rayraft.gateway.server import Gateway, GatewayConfig
from rayraft.gateway.tokens import Credentials, TokenSet, key_of, read_tokens
from rayraft.gateway.url import GatewayAddress, parse_url
from rayraft.links.frames import Kind
from rayraft.links.handshake import HELLO_BYTES, LinkParty, new_hello
from rayraft.links.link import Link, LinkLost
from tests.certificates import Authority, create_certificates
from tests.client.support import Scripted
from tests.gateway.support import TOKEN, WAIT_TIMEOUT, Proxy, Served
from tests.support import until

VALUE = "a value that must stay private"


def raw_connection(served: Served) -> socket.socket:
    return socket.create_connection(("127.0.0.1", served.gateway.port), WAIT_TIMEOUT)


def read_to_end(sock: socket.socket) -> bytes:
    data = b""
    with contextlib.suppress(ConnectionResetError):
        while part := sock.recv(1 << 16):
            data += part
    return data


@pytest.mark.parametrize("uses_tls", [True, False])
def test_auth_token_is_never_sent_and_values_are_readable_on_the_wire_only_without_tls(
    served: Served, uses_tls: bool
) -> None:
    served.restart(allows_plain=True)
    kv = served.connect(ca_file=served.files.ca if uses_tls else None)
    kv.put("a", VALUE)
    assert kv.get("a") == VALUE
    for traffic in (served.proxy.sent, served.proxy.received):
        assert (VALUE.encode() in traffic) != uses_tls
        assert TOKEN.encode() not in traffic
        assert key_of(TOKEN) not in traffic


def test_wrong_auth_token_is_denied_without_being_logged(served: Served, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "rayraft")
    served.connect("kv")  # its keepalives may look this group up at any time
    with pytest.raises(rayraft.AccessDenied) as raised:
        served.connect("coord", token="wrong-secret")
    until(lambda: "token is not valid" in caplog.text)
    assert "wrong-secret" not in caplog.text + str(raised.value)
    assert {target.group for target in served.directory.lookups} == {"kv"}


def test_tokens_rotate_without_a_restart(served: Served) -> None:
    old = served.connect()
    served.token_file.write_text(f"# rotating\n{TOKEN}\n\nnew-{TOKEN}\n")
    new = served.connect(token=f"new-{TOKEN}\n")
    assert (old.increment("n"), new.increment("n")) == (1, 2)
    served.token_file.write_text(f"new-{TOKEN}\n")
    served.gateway.maintain()
    connection = old._access.client(1)[0].endpoints.connection
    until(lambda: isinstance(connection.error, rayraft.AccessDenied))
    with pytest.raises(rayraft.CommandTimeout, match="does not accept this token"):
        old.options(timeout=0.3).increment("n")
    assert new.increment("n") == 3


def test_a_missing_token_file_admits_no_client(served: Served) -> None:
    served.token_file.unlink()
    with pytest.raises(rayraft.AccessDenied):
        served.connect()
    served.token_file.write_text(TOKEN)
    assert served.connect().increment("n") == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_token_file_may_have_a_bom_and_crlf(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "token").write_bytes(" one \r\ntwo".encode(encoding))
    assert read_tokens(tmp_path / "token") == ["one", "two"]


def test_error_does_not_reveal_a_token_mistakenly_passed_as_the_token_file_path() -> None:
    with pytest.raises(rayraft.BadConfiguration, match="cannot be read") as raised:
        read_tokens(TOKEN)
    assert TOKEN not in str(raised.value)


def test_client_sends_no_token_proof_to_an_untrusted_gateway(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proofs: list[object] = []
    monkeypatch.setattr(handshake, "key_proof", lambda *arguments: proofs.append(arguments))
    for query, ca_file, message in [
        ("", create_certificates(tmp_path / "other").ca, "is not trusted"),
        ("?server_name=other.example", served.files.ca, "is not trusted.*mismatch"),
        ("?server_name=localhost", None, "is not trusted"),
        (f"?fingerprint=sha256:{'0' * 64}", served.files.ca, "but the URL requires"),
        ("", None, "requires TLS"),
    ]:
        with pytest.raises(rayraft.GatewayError, match=message):
            served.connect(query=query, ca_file=ca_file)
    assert not proofs


def test_a_client_uses_tls_beyond_loopback(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    served.restart(allows_plain=True)
    with monkeypatch.context() as patch:
        patch.setattr(handshake, "is_loopback", lambda _: False)
        with pytest.raises(rayraft.GatewayError, match="is not trusted"):
            served.connect(ca_file=None)


def test_a_gateway_requires_tls_beyond_loopback(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [*map(handshake.is_loopback, ["127.0.0.9", "::1", "0.0.0.0", "::", "10.0.0.1"])] == [1, 1, 0, 0, 0]
    with monkeypatch.context() as patch:
        patch.setattr(handshake, "is_loopback", lambda _: False)
        with pytest.raises(rayraft.BadConfiguration, match="requires TLS"):
            Gateway(GatewayConfig("127.0.0.1", 0, served.config.tokens, allows_plain=True), served.directory)
        served.restart(allows_plain=True)
    with pytest.raises(rayraft.GatewayError, match="requires TLS"):
        served.connect(ca_file=None)


def test_client_rejects_a_server_that_cannot_prove_it_knows_the_auth_token() -> None:
    def impersonate(listener: socket.socket) -> None:
        with listener.accept()[0] as sock:
            sock.sendall(new_hello(handshake.PARTY) + b"x" * handshake.WELCOME_BYTES)
            read_to_end(sock)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=impersonate, args=(listener,), daemon=True).start()
        with pytest.raises(rayraft.AccessDenied):
            dial(GatewayAddress(*listener.getsockname()), Credentials.of(TOKEN))


def test_a_recorded_handshake_cannot_be_replayed(served: Served) -> None:
    served.restart(allows_plain=True)
    served.connect(ca_file=None)
    with raw_connection(served) as sock:
        sock.sendall(served.proxy.sent[: HELLO_BYTES + 32])
        assert read_to_end(sock)[HELLO_BYTES:] == handshake.DENIED


def test_incompatible_protocol_error_names_the_versions(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "new_hello", lambda _: new_hello(LinkParty(7, 8)))
    with pytest.raises(rayraft.WrongVersion, match="versions 7 to 8"):
        served.connect()


def test_self_signed_certificate_is_stored_with_owner_only_permissions_and_reused(
    served: Served, tmp_path: Path
) -> None:
    certificate = self_signed_certificate(path := tmp_path / "state" / "certificate.pem")
    assert path.stat().st_mode & 0o077 == 0
    served.restart(certificate=self_signed_certificate(path))
    assert served.connect(query=f"?fingerprint={certificate.fingerprint}", ca_file=None).increment("n") == 1


def test_a_renewed_certificate_is_loaded_and_a_broken_one_ignored(served: Served, tmp_path: Path) -> None:
    renewed = Authority().issue(tmp_path / "renewed")
    renewed.cert.replace(served.files.cert)
    assert served.connect().increment("n") == 1  # its key has not arrived yet
    with pytest.raises(rayraft.BadConfiguration, match="key values mismatch"):
        ServerCertificate(served.files.cert, served.files.key)
    renewed.key.replace(served.files.key)
    assert served.connect(ca_file=renewed.ca).increment("n") == 2


def test_weak_credentials_get_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ServerCertificate(*Authority().issue(tmp_path)[:2])
    TokenSet([TOKEN])
    assert not caplog.text
    ServerCertificate(*Authority().issue(tmp_path, days=-1)[:2])
    TokenSet(["abc"])
    assert "certificate has expired" in caplog.text
    assert "shorter than 16 characters" in caplog.text


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_idle_handshakes_are_evicted_to_admit_a_new_client(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_HANDSHAKES", 8)
    monkeypatch.setattr(handshake, "HANDSHAKE_TIMEOUT_SECONDS", 3600.0)
    with contextlib.ExitStack() as stack:
        silent = [stack.enter_context(raw_connection(served)) for _ in range(12)]
        assert served.connect().increment("n") == 1
        served.gateway.check()
        assert read_to_end(silent[0]) == b""


@pytest.mark.parametrize("start", [b"", b"rayraft", b"\x16\x03\x01\x02\x00"])
def test_an_unfinished_handshake_times_out(served: Served, monkeypatch: pytest.MonkeyPatch, start: bytes) -> None:
    monkeypatch.setattr(handshake, "HANDSHAKE_TIMEOUT_SECONDS", 0.05)
    with raw_connection(served) as sock:
        sock.sendall(start)
        assert read_to_end(sock) == b""


def test_oversized_tls_handshake_is_disconnected(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "HANDSHAKE_TIMEOUT_SECONDS", 3600.0)
    hello = b"\x01" + (100_000).to_bytes(3, "big") + bytes(19_996)
    with raw_connection(served) as sock:
        sock.sendall(b"".join(b"\x16\x03\x01\x27\x10" + hello[at : at + 10_000] for at in (0, 10_000)))
        assert read_to_end(sock) == b""


def test_gateway_disconnects_an_authenticated_client_that_sends_nothing(served: Served) -> None:
    sock, _ = dial(GatewayAddress("127.0.0.1", served.gateway.port), Credentials.of(TOKEN, served.files.ca))
    link = Link(sock)
    until(lambda: served.gateway._relays)
    for _ in range(32):
        served.gateway.maintain()
    until(lambda: link.lost)


# --- fuzzing ----------------------------------------------------------------------------------------------------------


def mutated(rng: random.Random, data: bytes) -> bytes:
    result = bytearray(data)
    for _ in range(rng.randrange(4)):
        at = rng.randrange(len(result) + 1)
        result[at : at + rng.choice([0, 1, 1, 4, len(result)])] = rng.randbytes(rng.choice([0, 1, 1, 4, 40]))
    return bytes(result)


def client_hello(context: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_fuzzed_input_before_authentication_reaches_no_group(served: Served) -> None:
    served.restart(allows_plain=True)
    rng, describe = random.Random(0), encode_request(protocol.Describe(Target("kv")))
    frame = struct.pack("<IBQ", len(describe), Kind.CONTROL, 1) + describe
    hello = new_hello(handshake.PARTY)
    seeds = [hello + bytes(32) + frame, hello + frame, frame, client_hello(served.files.client_context()), b"GET /\r\n"]
    for _ in range(500):
        with raw_connection(served) as sock, contextlib.suppress(OSError):
            sock.sendall(mutated(rng, rng.choice(seeds)))
            sock.shutdown(socket.SHUT_WR)
            read_to_end(sock)
    assert not served.directory.lookups
    assert not served.gateway._relays
    assert served.connect().increment("n") == 1


@pytest.mark.long
@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_fuzzed_authenticated_frames_get_a_reply_or_a_disconnect(
    served: Served, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each frame gets a reply or closes its own connection, and none causes an unexpected exception."""

    class Echo(Scripted):
        def watch(self, node, term, leader, done):
            done(b"view")

        def poll(self, node, poll, done):
            done(poll)

        def submit_traced(self, node, request, done, on_steps):
            done(request)

    served.restart(allows_plain=True)
    kv = served.connect()
    kv.put("a", 1)
    monkeypatch.setattr(served.directory, "open", lambda _: Echo(react=lambda call: call.done(call.data)))
    rng, target = random.Random(1), Target("coord")
    requests = [
        protocol.Ping(),
        protocol.Describe(target),
        protocol.ListNodes(target, 0.5),
        protocol.GetStatus(target, 1.0),
        protocol.EnsureWorkers(target, None),
    ]
    seeds = [(Kind.CONTROL, encode_request(request)) for request in requests]
    seeds += [(kind, call_prefix(target, 1) + bytes(16)) for kind in range(13)]
    seeds += [(Kind.CONTROL, b"\x82\xa4type\xa4Ping\xa1x" + b"\x91" * 100_000 + b"\xc0")]
    address, link, outcomes = GatewayAddress("127.0.0.1", served.gateway.port), None, set()
    for _ in range(1500):
        if link is None or link.lost:
            link = Link(dial(address, Credentials.of(TOKEN))[0])
        kind, body = rng.choice(seeds)
        if kind == Kind.REPLY:  # a link ignores a reply to no call
            continue
        done = threading.Event()
        link.call(kind, mutated(rng, body), lambda reply, done=done: (outcomes.add(type(reply)), done.set()))
        assert done.wait(WAIT_TIMEOUT)
    assert outcomes == {bytes, LinkLost}
    assert not [record for record in caplog.records if record.exc_info]
    assert kv.get("a") == 1
    link.close(LinkLost())


# --- URLs -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "address", "name"),
    [
        ("rayraft://Host.example/kv/", GatewayAddress("host.example"), "kv"),
        ("rayraft://[::1]:80/kv#2?server_name=a.b", GatewayAddress("::1", 80, server_name="a.b"), "kv#2"),
        (
            f"rayraft://h/kv?fingerprint=SHA256{':AB' * 32}",
            GatewayAddress("h", fingerprint=f"sha256:{'ab' * 32}"),
            "kv",
        ),
    ],
)
def test_valid_urls_parse_and_round_trip(url: str, address: GatewayAddress, name: str) -> None:
    assert parse_url(url) == parse_url(address.url(name)) == (address, name)


@pytest.mark.parametrize(
    "url",
    [
        "ray://host:10001",
        "rayraft://host",
        "rayraft:///kv",
        "rayraft://host:99999/kv",
        "rayraft://a..b/kv",
        "rayraft://host/a/b",
        "rayraft://host/kv?fingerprint=",
        "rayraft://host/kv?token=secret",
        "rayraft://user:secret@host/kv",
        "rayraft://host:secret/kv",
    ],
)
def test_invalid_urls_are_explained_without_echoing_secrets(url: str) -> None:
    with pytest.raises(rayraft.BadConfiguration, match="Use rayraft://HOST:PORT/NAME") as raised:
        rayraft.connect(url, token=TOKEN)
    assert "secret" not in str(raised.value)


def test_gateway_raises_if_its_port_is_in_use(served: Served) -> None:
    with contextlib.closing(Proxy(0)) as other, pytest.raises(rayraft.BadConfiguration, match="already in use"):
        Gateway(GatewayConfig("127.0.0.1", other.port, served.config.tokens), served.directory)
