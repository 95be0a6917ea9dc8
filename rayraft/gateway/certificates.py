"""TLS contexts for a gateway and its clients, and the certificate that a gateway creates if it is given none."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import re
import ssl
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from rayraft.errors import BadConfiguration

log = logging.getLogger("rayraft")
_OPENSSL_COMMAND: Final = (
    "openssl req -x509 -nodes -days 3650 -subj /CN=rayraft-gateway -newkey ec "
    "-pkeyopt ec_paramgen_curve:prime256v1 -pkeyopt ec_param_enc:named_curve"
)
_NOT_YET_VALID, _EXPIRED = 9, 10  # OpenSSL's verification errors
_PEM_CERTIFICATE: Final = re.compile(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", re.DOTALL)


def fingerprint_of(certificate: bytes) -> str:
    """Return the fingerprint of a certificate in DER form."""
    return f"sha256:{hashlib.sha256(certificate).hexdigest()}"


def client_context(ca_file: str, *, is_pinned: bool) -> ssl.SSLContext:
    """Trust ``ca_file``, or the system's authorities. If ``is_pinned``, the caller checks the fingerprint instead."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if is_pinned:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    elif not ca_file:
        context.load_default_certs()
    else:
        try:
            context.load_verify_locations(ca_file)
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
        self._stamp = self._current_stamp()
        self._context, self.fingerprint = self._load()

    def __reduce__(self) -> tuple[type[ServerCertificate], tuple[Path, Path]]:
        return ServerCertificate, self._paths

    def context(self) -> ssl.SSLContext:
        if (stamp := self._current_stamp()) != self._stamp:
            try:
                self._context, self.fingerprint = self._load()
            except BadConfiguration as error:  # the second file may follow in a moment
                log.warning("the gateway keeps its previous certificate: %s", error)
            self._stamp = stamp
        return self._context

    def _current_stamp(self) -> list[tuple[int, ...]]:
        with contextlib.suppress(OSError):
            return [(stat.st_ino, stat.st_size, stat.st_mtime_ns) for stat in map(os.stat, self._paths)]
        return []

    def _load(self) -> tuple[ssl.SSLContext, str]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version, context.num_tickets = ssl.TLSVersion.TLSv1_2, 0
        certificate, key = self._paths
        try:
            context.load_cert_chain(certificate, key, _reject_encrypted_key)
            first = _PEM_CERTIFICATE.findall(certificate.read_text(errors="replace"))[0]
        except OSError as error:
            with_key = "without --key" if key == certificate else f"with the key {str(key)!r}"
            raise BadConfiguration(
                f"cannot load the certificate {str(certificate)!r} {with_key} "
                f"({describe_tls_error(error)}). Pass a PEM certificate with --cert and its unencrypted key with --key"
            ) from None
        _warn_if_not_valid_now(context, certificate)
        return context, fingerprint_of(ssl.PEM_cert_to_DER_cert(first))


def _warn_if_not_valid_now(context: ssl.SSLContext, path: Path) -> None:
    """Perform a handshake in memory, because `ssl` offers no other way to read a certificate's dates."""
    trusting = client_context(str(path), is_pinned=False)
    trusting.check_hostname = False
    trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = trusting.wrap_bio(to_client, to_server), context.wrap_bio(to_server, to_client, True)
    for side in (client, server, client):
        try:
            side.do_handshake()
        except ssl.SSLError as error:
            if getattr(error, "verify_code", 0) in (_NOT_YET_VALID, _EXPIRED):
                log.warning("clients will reject %r (%s). Replace it", str(path), describe_tls_error(error))


def _reject_encrypted_key() -> NoReturn:
    raise OSError("the key is encrypted")  # OpenSSL would prompt for the password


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
