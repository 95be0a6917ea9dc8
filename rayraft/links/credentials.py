"""The certificate, key and CA with which both ends of a link authenticate each other."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import ssl
import time
from typing import NamedTuple

log = logging.getLogger("rayraft")
RETRY_SECONDS = 1.0  # between attempts to load unusable files that have not changed: they may not be valid yet


class Contexts(NamedTuple):
    client: ssl.SSLContext
    server: ssl.SSLContext
    certificate: bytes  # the one that both present, in DER form


class UnusableCertificate(ConnectionError):
    """This process has no certificate for links."""


class TlsCredentials:
    """Loads PEM files, and loads them again when they change. Thread-safe: at worst, two threads both load them.

    1. Only files that complete a handshake with themselves are used. In the middle of a rotation, the previous ones
       therefore stay in use.
    2. A certificate must come from the CA, but may have any name. The key handshake identifies the node, and its
       proofs cover the certificate, so another certificate of the same CA cannot intercept the link.
    """

    def __init__(self, cert_file: str, key_file: str, ca_file: str) -> None:
        self._files = cert_file, key_file, ca_file
        self._contexts: Contexts | None = None
        self._last_attempt: tuple[object, float] = None, 0.0  # the files' versions, and when to load them regardless

    def current(self) -> Contexts:
        """Return the contexts for a new connection, or raise UnusableCertificate. May wait for the disk."""
        versions, (tried, retry_at) = [_version(file) for file in self._files], self._last_attempt
        if versions != tried or time.monotonic() >= retry_at:
            self._last_attempt = versions, float("inf") if self._load() else time.monotonic() + RETRY_SECONDS
        if self._contexts is None:
            raise UnusableCertificate("this process has no usable TLS certificate")
        return self._contexts

    def _load(self) -> bool:
        try:
            client, server = self._new_context(ssl.PROTOCOL_TLS_CLIENT), self._new_context(ssl.PROTOCOL_TLS_SERVER)
            server.num_tickets = 0  # sessions are never resumed
            self._contexts = Contexts(client, server, _verified_certificate(client, server))
        except OSError as error:
            cert, key, ca = self._files
            outcome = "links keep the previous ones" if self._contexts else "Ray's slower remote calls replace links"
            _warn_once(
                f"cannot use the TLS certificate {cert!r} with the key {key!r} and the CA {ca!r}: {error}. "
                f"Until these files are fixed, {outcome}"
            )
            return False
        return True

    def _new_context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        cert, key, ca = self._files
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # invariant 2
        context.verify_mode = ssl.CERT_REQUIRED
        # Like gRPC, trust an intermediate CA without its root, and leave the strength of certificates to their issuer.
        # The security level does not affect the ciphers of TLS 1.3.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.load_cert_chain(cert, key, password="")  # OpenSSL would prompt for the password of an encrypted key
        context.load_verify_locations(ca)
        return context


def report_handshake_failure(host: str, error: OSError) -> None:
    """Log a failed TLS handshake with ``host``: as a warning if either side rejected the other's certificate."""
    reason = getattr(error, "reason", None) or ""
    if "CERTIFICATE" in reason or "UNKNOWN_CA" in reason:
        _warn_once(
            f"no TLS link with {host}, so Ray's slower remote calls are used: {error}. Both machines need an unexpired "
            "certificate from a CA that the other trusts"
        )
    else:
        log.debug("the TLS handshake with %s failed: %s", host, error)


@functools.lru_cache(maxsize=256)
def _warn_once(message: str) -> None:
    log.warning("%s", message)


def _version(file: str) -> tuple[int, ...] | None:
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _verified_certificate(client: ssl.SSLContext, server: ssl.SSLContext) -> bytes:
    """Perform a handshake in memory and return the server's certificate. Raise ssl.SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller, called = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
    for side in (caller, called) * 2:  # the server may ask for a second hello
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    caller.do_handshake()
    called.do_handshake()
    return caller.getpeercert(binary_form=True) or b""
