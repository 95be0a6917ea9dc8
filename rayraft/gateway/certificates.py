"""TLS contexts for a gateway and its clients, and the certificate that a gateway creates if it is given none."""

import contextlib
import hashlib
import os
import ssl
import tempfile
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Final, cast

from rayraft.errors import BadConfiguration
from rayraft.links.certificates import DAY_SECONDS, CertificateLoader, load_authorities, load_identity
from rayraft.links.validity import Validity

SELF_SIGNED_DAYS: Final = 3650


def missing_tls_extra() -> str | None:
    """Return why this process cannot create certificates or serve as a gateway, or None if it can."""
    if find_spec("cryptography") is not None:
        return None
    return "the cryptography package is not installed. In a clone of rayraft, run `pip install '.[tls]'`"


def require_tls_extra() -> None:
    """Raise BadConfiguration unless `rayraft.gateway.x509` can be imported. Clients and nodes never need it."""
    if reason := missing_tls_extra():
        raise BadConfiguration(f"a gateway needs the `tls` extra for its certificate, but {reason}")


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
        require_tls_extra()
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

    def _build(self) -> tuple[tuple[ssl.SSLContext, str], tuple[Validity, ...]]:
        from rayraft.gateway.x509 import read_chain

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        load_identity(context, *self._paths)
        chain = read_chain(self._paths[0])
        return (context, fingerprint_of(chain.leaf)), chain.periods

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
    require_tls_extra()
    from rayraft.gateway.x509 import create_identity

    now = time.time()
    identity = create_identity("rayraft-gateway", Validity(now, now + SELF_SIGNED_DAYS * DAY_SECONDS))
    return identity.certificate_pem + identity.key_pem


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
