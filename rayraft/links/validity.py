"""Read the validity periods of certificates. `ssl` reveals only that of a verified peer."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from datetime import datetime, timezone
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

_PEM_CERTIFICATE: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----([^-]*)-----END")
_SEQUENCE, _UTC_TIME, _LONG_LENGTH = 0x30, 0x17, 0x80


class Validity(NamedTuple):
    """A period in seconds since the epoch."""

    start: float = -inf
    end: float = inf

    def problem(self, now: float) -> str:
        """Return why the certificate is not valid, or an empty string if it is."""
        if now < self.start:
            return f"certificate is not yet valid: it starts at {format_time(self.start)}"
        return f"certificate has expired: it ended at {format_time(self.end)}" if now >= self.end else ""


def format_time(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, timezone.utc):%Y-%m-%d %H:%M:%S} UTC"


def read_chain(file: str | Path) -> list[bytes]:
    """Return the certificates of a PEM file in DER form, of which there is at least one. Raise OSError."""
    try:
        leaf, *issuers = map(base64.b64decode, _PEM_CERTIFICATE.findall(Path(file).read_bytes()))
    except ValueError:
        raise OSError("invalid PEM data") from None
    return [leaf, *issuers]


def validity_of(certificate: bytes) -> Validity:
    """Return an unbounded period if the encoding departs from RFC 5280. Enforcing the dates is OpenSSL's job."""
    try:
        signed = _sequences(_sequences(certificate)[0])[0]
        _algorithm, _issuer, validity, *_ = _sequences(signed)
        start, end = (_parse_time(tag, text) for tag, text in _elements(validity))
    except (IndexError, ValueError):
        return Validity()
    return Validity(start, end)


def _sequences(data: bytes) -> list[bytes]:
    return [content for tag, content in _elements(data) if tag == _SEQUENCE]


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of consecutive DER elements."""
    while data:
        start, length = 2, data[1]
        if length >= _LONG_LENGTH:
            start += length - _LONG_LENGTH
            length = int.from_bytes(data[2:start], "big")
        yield data[0], data[start : start + length]
        data = data[start + length :]


def _parse_time(tag: int, text: bytes) -> float:
    if tag == _UTC_TIME:  # its year has two digits
        text = (b"20" if text < b"50" else b"19") + text
    return datetime.strptime(text.decode(), "%Y%m%d%H%M%S%z").timestamp()
