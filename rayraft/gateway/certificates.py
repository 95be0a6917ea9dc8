"""TLS contexts for a gateway and its clients, and the certificate that a gateway creates if it is given none."""

from __future__ import annotations

import contextlib
import hashlib
import os
import ssl
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

from rayraft.errors import BadConfiguration
from rayraft.links.certificates import CertificateLoader, load_authorities, load_identity
from rayraft.links.validity import read_chain

_OPENSSL_COMMAND: Final = (
    "openssl req -x509 -nodes -days 3650 -subj /CN=rayraft-gateway -newkey ec "
    "-pkeyopt ec_paramgen_curve:prime256v1 -pkeyopt ec_param_enc:named_curve"
)


def fingerprint_of(certificate: bytes) -> str:
    """Return the fingerprint of a certificate in DER form."""
    return f"sha256:{hashlib.sha256(certificate).hexdigest()}"


def client_context(ca_file: str, *, is_pinned: bool) -> ssl.SSLContext:
    """Trust ``ca_file``, or the system's authorities. If ``is_pinned``, the caller checks the fingerprint instead."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if is_pinned:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    else:
        try:
            load_authorities(context, ca_file or None)
        except OSError as error:
            raise BadConfiguration(
                f"cannot load the CA file {ca_file!r} ({describe_tls_error(error)}). It must hold the certificate that "
                "signed the gateway's, in PEM format"
            ) from None
    return context


def describe_tls_error(error: OSError) -> str:
    """Return the reason without OpenSSL's source location."""
    reason = getattr(error, "verify_message", None) or getattr(error, "reason", None)
    if isinstance(error, ssl.SSLError) and not getattr(error, "verify_message", None):
        return str(reason or "invalid PEM data").replace("_", " ").lower()
    return str(reason or error.strerror or error).rstrip(".")


class ServerCertificate:
    """A certificate and its key. `context` loads them again when their files change, as after a renewal."""

    def __init__(self, certificate: Path, key: Path | None = None) -> None:
        """``key`` may be omitted if ``certificate`` contains it. Raise BadConfiguration."""
        self._paths = certificate, key or certificate
        self._loader = CertificateLoader(
            self._paths,
            self._build,
            lambda error: f"the gateway keeps its previous certificate: {self._explain(error)}",
        )
        try:
            self._loader.load()
        except OSError as error:
            raise BadConfiguration(self._explain(error)) from None
        self._current()  # warns about its expiry

    def __reduce__(self) -> tuple[type[ServerCertificate], tuple[Path, Path]]:
        return ServerCertificate, self._paths

    def context(self) -> ssl.SSLContext:
        return self._current()[0]

    @property
    def fingerprint(self) -> str:
        return self._current()[1]

    def _current(self) -> tuple[ssl.SSLContext, str]:
        return cast("tuple[ssl.SSLContext, str]", self._loader.current())

    def _build(self) -> tuple[ssl.SSLContext, str]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        load_identity(context, *self._paths)
        return context, fingerprint_of(read_chain(self._paths[0])[0])

    def _explain(self, error: OSError) -> str:
        certificate, key = self._paths
        with_key = "without --key" if key == certificate else f"with the key {str(key)!r}"
        return (
            f"cannot load the certificate {str(certificate)!r} {with_key} ({describe_tls_error(error)}). Pass a PEM "
            "certificate with --cert and its unencrypted key with --key"
        )


def self_signed_certificate(path: Path) -> ServerCertificate:
    """Return the certificate in ``path``, creating it if needed. It is kept so that its fingerprint stays valid."""
    create_private_file(path, _generate)
    return ServerCertificate(path)


def _generate() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        command = [*_OPENSSL_COMMAND.split(), "-keyout", "key.pem", "-out", "cert.pem"]
        try:
            subprocess.run(command, cwd=directory, check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            reason = getattr(error, "stderr", b"").decode(errors="replace").strip() or error
            raise BadConfiguration(
                f"cannot create a certificate with openssl ({reason}). Install openssl, or pass --cert and --key"
            ) from None
        return Path(directory, "cert.pem").read_bytes() + Path(directory, "key.pem").read_bytes()


def create_private_file(path: Path, content: Callable[[], bytes]) -> None:
    """Create a file that only its owner can read, unless it exists. Of several processes, the first one wins."""
    if path.exists():
        return
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent) as file:
            file.write(content())
            file.flush()
            os.fsync(file.fileno())
            with contextlib.suppress(FileExistsError):
                os.link(file.name, path)
    except OSError as error:
        raise BadConfiguration(
            f"cannot create {str(path)!r} ({error.strerror}). Set XDG_STATE_HOME to a writable directory, or pass "
            "--token-file, --cert and --key"
        ) from None
