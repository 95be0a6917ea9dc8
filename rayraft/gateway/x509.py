"""Create and read certificates. Only this module needs the `tls` extra, so import it after `require_tls_extra`."""

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from rayraft.links.validity import Validity

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
_AUTHORITY_USAGE = x509.KeyUsage(
    digital_signature=True,  # a self-signed authority may also serve connections
    key_cert_sign=True,
    crl_sign=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    encipher_only=False,
    decipher_only=False,
)


class Identity(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: PrivateKey

    @classmethod
    def read(cls, certificate_file: Path, key_file: Path) -> Identity:
        """Load files that hold a `certificate_pem` and a `key_pem`."""
        certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
        key = load_pem_private_key(key_file.read_bytes(), password=None)
        return cls(certificate, cast("PrivateKey", key))

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def create_identity(
    name: str,
    validity: Validity,
    *,
    hosts: Sequence[str] = (),
    issuer: Identity | None = None,
    is_authority: bool = False,
    key: PrivateKey | None = None,
) -> Identity:
    """Create a certificate for host names and IP addresses. By default it is self-signed, and has a new key."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    signing_key = issuer.key if issuer else key
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(validity.start, UTC))
        .not_valid_after(datetime.fromtimestamp(validity.end, UTC))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        # Strict verification, which is Python's default, requires both identifiers.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()), critical=False)
    )
    if is_authority:
        builder = builder.add_extension(_AUTHORITY_USAGE, critical=True)
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False)
    return Identity(builder.sign(signing_key, hashes.SHA256()), key)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


class Chain(NamedTuple):
    leaf: bytes  # in DER form
    periods: tuple[Validity, ...]  # the leaf's first


def read_chain(file: Path) -> Chain:
    """Read the certificates of a PEM file. Raise OSError."""
    try:
        chain = x509.load_pem_x509_certificates(file.read_bytes())
    except (ValueError, x509.InvalidVersion) as error:
        raise OSError(f"invalid certificate: {error}") from None
    periods = [Validity(each.not_valid_before_utc.timestamp(), each.not_valid_after_utc.timestamp()) for each in chain]
    return Chain(chain[0].public_bytes(Encoding.DER), tuple(periods))
