"""Authorities, renewals and expiry, which gateways and links handle alike."""

import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import rayraft
from rayraft.gateway import x509
from rayraft.gateway.certificates import ServerCertificate, self_signed_certificate
from rayraft.links import certificates, tls_acceptor
from rayraft.links.certificates import DAY_SECONDS
from rayraft.links.credentials import TlsCredentials
from rayraft.links.hub import listen
from tests.certificates import Authority, create_certificates
from tests.gateway.support import TOKEN, Served
from tests.support import until


def set_day(monkeypatch: pytest.MonkeyPatch, day: float) -> None:
    clock = SimpleNamespace(time=lambda: time.time() + day * DAY_SECONDS, monotonic=time.monotonic)
    monkeypatch.setattr(certificates, "time", clock)


def test_an_intermediate_ca_is_trusted_without_its_root_but_not_for_its_sibling(served: Served, tmp_path: Path) -> None:
    root = Authority()
    own, sibling = (Authority(root).issue(tmp_path / name) for name in "ab")
    served.restart(certificate=ServerCertificate(own.cert, own.key))
    assert served.connect(ca_file=own.ca).increment("n") == 1
    with pytest.raises(rayraft.GatewayError, match="is not trusted"):
        served.connect(ca_file=sibling.ca)


def test_a_failed_renewal_is_retried_although_its_files_are_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(certificates, "RETRY_SECONDS", 0.0)
    certificate = ServerCertificate(*(files := create_certificates(tmp_path))[:2])
    before = certificate.fingerprint
    for source, target in zip(create_certificates(tmp_path / "new"), files, strict=True):
        source.replace(target)
    with monkeypatch.context() as patch:
        patch.setattr(x509, "read_chain", Mock(side_effect=PermissionError("denied")))
        assert {certificate.fingerprint for _ in range(3)} == {before}
    assert certificate.fingerprint != before
    assert caplog.text.count("keeps its previous certificate") == 1


def test_an_expired_certificate_does_not_replace_a_valid_one(served: Served, tmp_path: Path) -> None:
    expired = Authority().issue(tmp_path / "expired", days=-1)
    expired.cert.replace(served.files.cert)
    expired.key.replace(served.files.key)
    assert served.connect().increment("n") == 1
    served.restart(certificate=ServerCertificate(*served.files[:2]))
    with pytest.raises(rayraft.GatewayError, match=r"has expired.*Renew it"):
        served.connect(ca_file=expired.ca)


def test_idle_gateways_and_nodes_warn_before_and_at_expiry(
    served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tls_acceptor, "CERTIFICATE_CHECK_SECONDS", 0.01)
    node = create_certificates(tmp_path / "node")
    acceptor = tls_acceptor.TlsAcceptor(listen("127.0.0.1"), TlsCredentials(*map(str, node)), Mock())
    try:
        for day, text in [(20, "expires at"), (31, "(certificate has expired")]:
            assert text not in caplog.text
            set_day(monkeypatch, day)
            served.gateway.maintain()
            until(lambda text=text: all(f"{each.cert}' {text}" in caplog.text for each in (node, served.files)))
    finally:
        acceptor.close()


def test_a_renewed_certificate_warns_daily_in_the_last_quarter_of_its_lifetime(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    certificate = ServerCertificate(*(files := create_certificates(tmp_path))[:2])
    for source, target in zip(Authority().issue(tmp_path / "new", days=12), files, strict=True):
        source.replace(target)
    for day, warnings in [(0, 0), (3.2, 1), (3.7, 1), (4.2, 2)]:
        set_day(monkeypatch, day)
        certificate.context()
        assert caplog.text.count(f"{files.cert}' expires") == warnings


@pytest.mark.parametrize("days", [1, 36_500])  # dates from 2050 on have another encoding
def test_validity_is_read_from_every_certificate_of_a_chain(tmp_path: Path, days: int) -> None:
    files = Authority().issue(tmp_path, days=days)
    files.cert.write_bytes(b"".join(map(Path.read_bytes, files)).replace(b"\n", b"\r\n"))
    periods = x509.read_chain(files.cert).periods
    assert [(end - start) / DAY_SECONDS for start, end in periods] == [30 + days, 60]


def test_node_warns_about_the_expiry_of_an_issuer_in_its_chain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    root = Authority()
    files = Authority(root).issue(tmp_path, days=365)
    files.cert.write_bytes(files.cert.read_bytes() + files.ca.read_bytes())
    files.ca.write_bytes(root.pem)
    set_day(monkeypatch, 20)
    TlsCredentials(*map(str, files)).current()
    (message,) = caplog.messages
    assert message.startswith(f"an issuer of the TLS certificate '{files.cert}' expires at")


def test_gateway_without_the_tls_extra_gives_the_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = create_certificates(tmp_path)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(rayraft.BadConfiguration, match=r"pip install '\.\[tls\]'"):
        ServerCertificate(files.cert, files.key)
    with pytest.raises(rayraft.BadConfiguration, match=r"pip install '\.\[tls\]'"):
        self_signed_certificate(tmp_path / "state" / "certificate.pem")
    assert not list((tmp_path / "state").iterdir())


WITHOUT_THE_EXTRA = """
import sys
sys.modules["cryptography"] = None
import rayraft
from rayraft.links.credentials import TlsCredentials

url, token, cert, key, ca = sys.argv[1:]
TlsCredentials(cert, key, ca).current()
with rayraft.connect(url, token=token, ca_file=ca) as counter:
    print(counter.increment("n"))
"""


@pytest.mark.long
def test_gateway_clients_and_links_do_not_need_the_tls_extra(served: Served) -> None:
    command = [sys.executable, "-c", WITHOUT_THE_EXTRA, served.url(), TOKEN, *served.files]
    assert subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout == "1\n"
