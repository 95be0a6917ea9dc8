"""Certificate authorities and certificates for tests."""

import secrets
import ssl
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rayraft.gateway.x509 import Identity, create_identity
from rayraft.links.certificates import DAY_SECONDS
from rayraft.links.validity import Validity

LOOPBACK = ("localhost", "127.0.0.1")


class CertificateFiles(NamedTuple):
    cert: Path
    key: Path
    ca: Path

    def ray_environment(self) -> dict[str, str]:
        """Return the variables that make Ray use TLS with these files."""
        names = ("RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")
        return {"RAY_USE_TLS": "1", **dict(zip(names, map(str, self), strict=True))}

    def server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self.key)
        return context

    def client_context(self) -> ssl.SSLContext:
        """Return a context that trusts the CA and has no certificate of its own."""
        return ssl.create_default_context(cafile=self.ca)


class Authority:
    """A root CA, or an intermediate CA of ``parent``."""

    def __init__(self, parent: Authority | None = None) -> None:
        self._identity: Identity = _create(30, issuer=parent and parent._identity, is_authority=True)
        self.pem = self._identity.certificate_pem

    def issue(
        self, directory: Path, names: Sequence[str] = LOOPBACK, *, days: float = 30, key: Any = None
    ) -> CertificateFiles:
        """Write a certificate for host names and IP addresses, its key and this CA. It expires in ``days``."""
        identity = _create(days, hosts=names, issuer=self._identity, key=key)
        directory.mkdir(parents=True, exist_ok=True)
        files = CertificateFiles(directory / "cert.pem", directory / "key.pem", directory / "ca.pem")
        files.cert.write_bytes(identity.certificate_pem)
        files.key.write_bytes(identity.key_pem)
        files.ca.write_bytes(self.pem)
        return files


def create_certificates(directory: Path, names: Sequence[str] = LOOPBACK) -> CertificateFiles:
    """Create a CA and a certificate for ``names`` in ``directory``."""
    return Authority().issue(directory, names)


def _create(days: float, **options: Any) -> Identity:
    """Return a certificate with a new name, which became valid 30 days ago and expires in ``days``."""
    now = time.time()
    validity = Validity(now - 30 * DAY_SECONDS, now + days * DAY_SECONDS)
    return create_identity(f"test {secrets.token_hex(4)}", validity, **options)
