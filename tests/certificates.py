"""Certificate authorities and certificates for tests."""

from __future__ import annotations

import datetime
import ipaddress
import secrets
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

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
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _new_name()
        usage = x509.KeyUsage(True, False, False, False, False, True, True, False, False)  # signs certificates
        self.pem = (parent or self)._sign(self._name, self._key, [x509.BasicConstraints(True, None), usage], days=30)

    def issue(
        self, directory: Path, names: Sequence[str] = LOOPBACK, *, days: float = 30, key: Any = None
    ) -> CertificateFiles:
        """Write a certificate for host names and IP addresses, its key and this CA. It expires in ``days``."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        extensions = [x509.SubjectAlternativeName(map(_general_name, names))] if names else []
        directory.mkdir(parents=True, exist_ok=True)
        files = CertificateFiles(directory / "cert.pem", directory / "key.pem", directory / "ca.pem")
        files.cert.write_bytes(self._sign(_new_name(), key, extensions, days))
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        files.ca.write_bytes(self.pem)
        return files

    def _sign(self, subject: x509.Name, key: Any, extensions: Sequence[x509.ExtensionType], days: float) -> bytes:
        now, day = datetime.datetime.now(datetime.timezone.utc), datetime.timedelta(days=1)
        builder = x509.CertificateBuilder(
            self._name, subject, key.public_key(), x509.random_serial_number(), now - 30 * day, now + days * day
        )
        for extension in (
            *extensions,
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ):
            builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def create_certificates(directory: Path, names: Sequence[str] = LOOPBACK) -> CertificateFiles:
    """Create a CA and a certificate for ``names`` in ``directory``."""
    return Authority().issue(directory, names)


def _new_name() -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"test {secrets.token_hex(4)}")])


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)
