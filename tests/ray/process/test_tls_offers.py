"""Offers and node threads under ``RAY_USE_TLS``, without a Ray cluster."""

import contextlib
import pickle
from functools import partial
from pathlib import Path

import pytest

from rayraft.links.handshake import LinkRefused
from rayraft.links.tls import TlsSocket
from rayraft.ray.discovery.link_offers import Offer, ray_credentials
from rayraft.ray.process.loop import RaftLoop
from tests.certificates import CertificateFiles, create_certificates
from tests.ray.loops import Loops
from tests.support import until

TLS_OFFER = Offer("127.0.0.1", 0, b"key", "cluster", tls=True)
PLAIN_OFFER = Offer("127.0.0.1", 0, b"key", "cluster")


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CertificateFiles:
    files = create_certificates(tmp_path / "certificates")
    for name, value in files.ray_environment().items():
        monkeypatch.setenv(name, value)
    return files


def is_fully_linked(loop: RaftLoop) -> bool:
    peers = loop._transport._peers.values()
    return bool(loop.run(lambda _: len(peers) == 2 and all(peer.links and peer.deadman for peer in peers)))


def test_offer_keeps_its_tls_requirement_when_pickled() -> None:
    assert pickle.loads(pickle.dumps([TLS_OFFER, PLAIN_OFFER])) == [TLS_OFFER, PLAIN_OFFER]


@pytest.mark.parametrize(("value", "offer"), [("1", PLAIN_OFFER), ("True", PLAIN_OFFER), ("0", TLS_OFFER)])
def test_both_sides_must_agree_on_tls(monkeypatch: pytest.MonkeyPatch, value: str, offer: Offer) -> None:
    monkeypatch.setenv("RAY_USE_TLS", value)
    with pytest.raises(LinkRefused, match="RAY_USE_TLS"):
        offer.connect()


def test_missing_tls_environment_variable_is_named_in_the_log(
    files: CertificateFiles, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv("RAY_TLS_CA_CERT")
    assert ray_credentials() is not None
    with pytest.raises(OSError, match="no usable TLS certificate"):
        TLS_OFFER.connect()
    assert "$RAY_TLS_CA_CERT" in caplog.text


@pytest.mark.usefixtures("files")
def test_all_peer_client_and_crash_detection_connections_use_tls(tmp_path: Path) -> None:
    with contextlib.closing(Loops(tmp_path, nodes=3)) as group:
        group.put("small", 1)
        group.restart(2)
        group.put("large", bytes(1 << 20))
        for loop in group.loops.values():
            until(partial(is_fully_linked, loop), what="links and deadman links")
            assert {type(each.sock) for each in loop._hub._connections.copy()} == {TlsSocket}


def test_nodes_use_remote_calls_until_the_certificate_is_fixed(files: CertificateFiles, tmp_path: Path) -> None:
    key = files.key.read_bytes()
    files.key.write_text("garbage")
    with contextlib.closing(Loops(tmp_path, nodes=3)) as group:
        group.leader()
        assert [loop.link_count for loop in group.loops.values()] == [0, 0, 0]
        files.key.write_bytes(key)
        until(lambda: all(loop.link_count for loop in group.loops.values()), what="links")
