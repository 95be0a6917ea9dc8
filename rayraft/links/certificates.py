"""Load certificate files for links and gateways, follow their renewals, and warn about their expiry."""

import functools
import logging
import os
import ssl
import time
from collections.abc import Callable, Hashable, Sequence
from math import inf
from pathlib import Path
from typing import Final, NoReturn

from rayraft.links.validity import Validity, format_time

log = logging.getLogger("rayraft")
RETRY_SECONDS = 1.0  # between attempts to load unusable files that have not changed: they may not be valid yet
DAY_SECONDS: Final = 86_400
EXPIRY_NOTICE_SECONDS: Final = 14 * DAY_SECONDS
RENEWED_NOTICE_FRACTION: Final = 0.25  # of the lifetime; automatic renewals are usually due when a third is left


class CertificateLoader[T]:
    """Builds a value from PEM files, and again when they change. Thread-safe: at worst, two threads both build it.

    Unusable files never replace usable ones, and are retried until they work.
    """

    def __init__(
        self,
        files: Sequence[str | Path],
        build: Callable[[], tuple[T, tuple[Validity, ...]]],
        explain: Callable[[OSError], str],
    ) -> None:
        """The first file is the certificate chain.

        ``build`` returns the value and the chain's periods, leaf first. ``explain`` turns its errors into warnings.
        """
        self._files, self._build, self._explain = files, build, explain
        self.value: T | None = None
        self._periods: tuple[Validity, ...] = (Validity(),)  # of the chain in use, leaf first
        self._is_renewed = False
        self._last_attempt: tuple[object, float] = None, 0.0  # the files' versions, and when to load them regardless

    def current(self) -> T | None:
        """Return the value from the latest usable files, and log any warning that is due. May wait for the disk."""
        versions, (tried, retry_at) = self._versions(), self._last_attempt
        if versions != tried or time.monotonic() >= retry_at:
            try:
                self.load()
            except OSError as error:
                self._last_attempt = versions, time.monotonic() + RETRY_SECONDS
                warn_once(self._explain(error), self._periods)
        self._warn_about_expiry(time.time())
        return self.value

    def load(self) -> None:
        """Load the files now. Raise OSError."""
        versions = self._versions()
        value, periods = self._build()
        now = time.time()
        if self.value is not None:
            if (problem := periods[0].problem(now)) and not self._periods[0].problem(now):
                raise OSError(problem)
            self._is_renewed |= periods != self._periods
        self._periods, self.value, self._last_attempt = periods, value, (versions, inf)

    def _versions(self) -> list[tuple[int, ...]]:
        try:
            return [(each.st_ino, each.st_size, each.st_ctime_ns) for each in map(os.stat, self._files)]
        except OSError:
            return []

    def _warn_about_expiry(self, now: float) -> None:
        """Warn once a day. A short lifetime is no cause for a warning once renewals are known to happen."""
        for position, period in enumerate(self._periods):
            subject = f"{'an issuer of ' if position else ''}the TLS certificate {str(self._files[0])!r}"
            left = period.end - now
            is_overdue = not self._is_renewed or left < (period.end - period.start) * RENEWED_NOTICE_FRACTION
            if problem := period.problem(now):
                warn_once(f"new connections will reject {subject} ({problem}). Replace it", left // DAY_SECONDS)
            elif left < EXPIRY_NOTICE_SECONDS and is_overdue:
                warn_once(f"{subject} expires at {format_time(period.end)}. Renew it before then", left // DAY_SECONDS)


def load_identity(context: ssl.SSLContext, certificate: str | Path, key: str | Path) -> None:
    """Make ``context`` present a certificate chain. Raise OSError."""
    context.load_cert_chain(certificate, key, _reject_encrypted_key)
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # sessions are never resumed


def load_authorities(context: ssl.SSLContext, ca_file: str | None) -> None:
    """Make ``context`` trust the authorities in ``ca_file``, or the system's if it is None. Raise OSError."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # like gRPC, trust an intermediate CA without its root
    if ca_file is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(ca_file)


def _reject_encrypted_key() -> NoReturn:
    raise OSError("the key is encrypted")  # OpenSSL would prompt for the password


@functools.lru_cache(maxsize=256)
def warn_once(message: str, occasion: Hashable = None) -> None:
    """Log ``message`` once for each ``occasion``."""
    log.warning("%s", message)
