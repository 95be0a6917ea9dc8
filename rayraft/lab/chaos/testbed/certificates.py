"""A certificate authority for the machines of a test bed."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

from rayraft.ray.discovery.link_offers import TLS_FILE_VARIABLES

_REQUEST: Final = "openssl req -x509 -nodes -days 30 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"


def why_not() -> str | None:
    """Return the reason why certificates cannot be created on this computer, or None if they can."""
    if shutil.which("openssl"):
        usage = subprocess.run(["openssl", "req", "-help"], capture_output=True, text=True)
        if "-CAkey" in usage.stdout + usage.stderr:
            return None
    return "TLS and the gateway require the openssl command, version 3 or later. Install it"


class Authority:
    """Issues one certificate per address. It creates its files at their first use."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @property
    def certificate(self) -> Path:
        return self._create("authority")[0]

    def issue(self, address: str) -> tuple[Path, Path]:
        """Return the certificate and the key for a machine."""
        authority, key = self._create("authority")
        return self._create(
            address,
            *("-CA", str(authority), "-CAkey", str(key), "-addext", "basicConstraints=CA:FALSE"),
            *("-addext", f"subjectAltName=DNS:localhost,IP:127.0.0.1,IP:{address}"),
        )

    def ray_environment(self, address: str) -> dict[str, str]:
        """Return the variables that make Ray, and so the links, use TLS on a machine."""
        files = map(str, (*self.issue(address), self.certificate))
        return {"RAY_USE_TLS": "1", **dict(zip(TLS_FILE_VARIABLES, files, strict=True))}

    def _create(self, name: str, *options: str) -> tuple[Path, Path]:
        certificate, key = self._directory / f"{name}.pem", self._directory / f"{name}.key"
        if not certificate.exists():
            files = "-out", str(certificate), "-keyout", str(key)
            subprocess.run(
                [*_REQUEST.split(), "-subj", f"/CN={name}", *files, *options], check=True, capture_output=True
            )
        return certificate, key
