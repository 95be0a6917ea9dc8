"""Certificates for benchmarks, and a certificate authority for the machines of a test bed."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

from rayraft.ray.discovery.link_offers import TLS_FILE_VARIABLES

_REQUEST: Final = (
    "openssl req -x509 -nodes -days 30 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 "
    "-pkeyopt ec_param_enc:named_curve"
)


def why_not() -> str | None:
    """Return the reason why certificates cannot be created on this computer, or None if they can."""
    if shutil.which("openssl"):
        usage = subprocess.run(["openssl", "req", "-help"], capture_output=True, text=True)
        if "-CAkey" in usage.stdout + usage.stderr:
            return None
    return "TLS and the gateway require the openssl command, version 3 or later. Install it"


def create_certificate(directory: Path, name: str, *options: str, address: str | None = None) -> tuple[Path, Path]:
    """Return a certificate and its key, creating them if needed. It is self-signed unless ``options`` name a signer.

    With ``address``, it is valid for that address and for loopback.
    """
    certificate, key = directory / f"{name}.pem", directory / f"{name}.key"
    if not certificate.exists():
        command = [*_REQUEST.split(), "-subj", f"/CN={name}", "-out", str(certificate), "-keyout", str(key), *options]
        if address:
            command += ["-addext", f"subjectAltName=DNS:localhost,IP:127.0.0.1,IP:{address}"]
        subprocess.run(command, check=True, capture_output=True)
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
        authority, key = create_certificate(self._directory, "authority")
        signed = "-CA", str(authority), "-CAkey", str(key), "-addext", "basicConstraints=CA:FALSE"
        return create_certificate(self._directory, address, *signed, address=address)

    def ray_environment(self, address: str) -> dict[str, str]:
        """Return the variables that make Ray, and so the links, use TLS on a machine."""
        return tls_environment(*self.issue(address), self.certificate)
