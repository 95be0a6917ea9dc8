"""The period in which a certificate is valid."""

from datetime import UTC, datetime
from math import inf
from typing import NamedTuple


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
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
