"""The certificate, key and CA with which both ends of a link authenticate each other."""

import contextlib
import logging
import ssl
from typing import Any, NamedTuple

from rayraft.links.certificates import CertificateLoader, load_authorities, load_identity, warn_once
from rayraft.links.validity import Validity

log = logging.getLogger("rayraft")


class Contexts(NamedTuple):
    client: ssl.SSLContext
    server: ssl.SSLContext
    certificate: bytes  # the one that both present, in DER form


class UnusableCertificate(ConnectionError):
    """This process has no certificate for links."""


class TlsCredentials:
    """The TLS contexts for links, which follow renewals of their files. Thread-safe.

    1. Only files that complete a handshake with themselves are used. In the middle of a rotation, the previous ones
       therefore stay in use.
    2. A certificate must come from the CA, but may have any name. The key handshake identifies the node, and its
       proofs cover the certificate, so another certificate of the same CA cannot intercept the link.
    """

    def __init__(self, cert_file: str, key_file: str, ca_file: str) -> None:
        self._files = cert_file, key_file, ca_file
        self._loader = CertificateLoader(self._files, self._build, self._explain)

    def current(self) -> Contexts:
        """Return the contexts for a new connection, or raise UnusableCertificate. May wait for the disk."""
        if (contexts := self._loader.current()) is None:
            raise UnusableCertificate("this process has no usable TLS certificate")
        return contexts

    def _build(self) -> tuple[Contexts, tuple[Validity, ...]]:
        client = self._new_context(ssl.PROTOCOL_TLS_CLIENT)
        server = self._new_context(ssl.PROTOCOL_TLS_SERVER)
        connection = _connect_in_memory(client, server)
        # `ssl` reports the dates of verified certificates and of authorities, so links need no other package.
        chain = [connection.getpeercert(), *_authorities_in(self._files[0])]
        periods = dict.fromkeys(map(_validity_of, chain))  # a self-signed certificate is listed twice
        certificate = connection.getpeercert(binary_form=True) or b""
        return Contexts(client, server, certificate), tuple(periods)

    def _explain(self, error: OSError) -> str:
        cert, key, ca = self._files
        outcome = "links keep the previous ones" if self._loader.value else "Ray's slower remote calls replace links"
        return (
            f"cannot use the TLS certificate {cert!r} with the key {key!r} and the CA {ca!r}: {error}. "
            f"Until these files are fixed, {outcome}"
        )

    def _new_context(self, protocol: ssl._SSLMethod) -> ssl.SSLContext:
        cert, key, ca = self._files
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # invariant 2
        context.verify_mode = ssl.CERT_REQUIRED
        # Like gRPC, leave the strength of certificates to their issuer. This does not affect the ciphers of TLS 1.3.
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        load_identity(context, cert, key)
        load_authorities(context, ca)
        return context


def report_handshake_failure(host: str, error: OSError) -> None:
    """Log a failed TLS handshake with ``host``: as a warning if either side rejected the other's certificate."""
    reason = getattr(error, "reason", None) or ""
    if "CERTIFICATE" in reason or "UNKNOWN_CA" in reason:
        warn_once(
            f"no TLS link with {host}, so Ray's slower remote calls are used: {error}. Both machines need an unexpired "
            "certificate from a CA that the other trusts"
        )
    else:
        log.debug("the TLS handshake with %s failed: %s", host, error)


def _connect_in_memory(client: ssl.SSLContext, server: ssl.SSLContext) -> ssl.SSLObject:
    """Perform a handshake in memory and return the client's end. Raise ssl.SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller, called = client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)
    for side in (caller, called) * 2:  # the server may ask for a second hello
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    caller.do_handshake()
    called.do_handshake()
    return caller


def _authorities_in(file: str) -> list[Any]:
    """Return `ssl`'s descriptions of the CA certificates in a PEM file. Raise OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(file)
    return context.get_ca_certs()


def _validity_of(description: Any) -> Validity:
    start = ssl.cert_time_to_seconds(description["notBefore"])
    end = ssl.cert_time_to_seconds(description["notAfter"])
    return Validity(start, end)
