"""Certificates for benchmarks, and a certificate authority for the machines of a test bed."""

import time
from pathlib import Path
from typing import Final

from rayraft.gateway.certificates import missing_tls_extra
from rayraft.links.certificates import DAY_SECONDS
from rayraft.links.validity import Validity
from rayraft.ray.discovery.link_offers import TLS_FILE_VARIABLES

VALID_SECONDS: Final = 30 * DAY_SECONDS


def why_not() -> str | None:
    """Return the reason why certificates cannot be created on this computer, or None if they can."""
    reason = missing_tls_extra()
    return reason and f"TLS and the gateway need a certificate, but {reason}"


def create_certificate(
    directory: Path, name: str, *, address: str | None = None, issuer: tuple[Path, Path] | None = None
) -> tuple[Path, Path]:
    """Return a certificate and its key, creating them if needed. Without ``issuer``, it is its own authority.

    With ``address``, it is valid for that address and for loopback. Check `why_not` first.
    """
    from rayraft.gateway.x509 import Identity, create_identity

    certificate, key = directory / f"{name}.pem", directory / f"{name}.key"
    if not certificate.exists():
        now = time.time()
        identity = create_identity(
            name,
            Validity(now, now + VALID_SECONDS),
            hosts=["localhost", "127.0.0.1", address] if address else [],
            issuer=Identity.read(*issuer) if issuer else None,
            is_authority=issuer is None,
        )
        key.touch(mode=0o600)
        key.write_bytes(identity.key_pem)
        certificate.write_bytes(identity.certificate_pem)
    return certificate, key


def tls_environment(certificate: Path, key: Path, authority: Path) -> dict[str, str]:
    """Return the variables that make Ray use these files for TLS."""
    return {"RAY_USE_TLS": "1", **dict(zip(TLS_FILE_VARIABLES, map(str, (certificate, key, authority)), strict=True))}


class Authority:
    """Issues one certificate per address. It creates its files at their first use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @property
    def certificate(self) -> Path:
        return create_certificate(self._directory, "authority")[0]

    def issue(self, address: str) -> tuple[Path, Path]:
        """Return the certificate and the key for a machine."""
        authority = create_certificate(self._directory, "authority")
        return create_certificate(self._directory, address, address=address, issuer=authority)

    def ray_environment(self, address: str) -> dict[str, str]:
        """Return the variables that make Ray, and so the links, use TLS on a machine."""
        return tls_environment(*self.issue(address), self.certificate)
