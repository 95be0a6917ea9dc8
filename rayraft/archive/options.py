"""The archive options that users pass to `start` and `restore`."""

from dataclasses import dataclass
from datetime import timedelta
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING

from rayraft.archive.urls import normalize_url
from rayraft.errors import BadConfiguration
from rayraft.machine.archive_state import ArchiveSettings
from rayraft.util.parameters import Duration, fields_to_seconds

SECONDS_PER_DAY = 86_400
MAX_RETENTION_DAYS = 36_500
MIN_BACKLOG_BYTES = 1 << 10
MIN_INTERVAL_SECONDS, MAX_INTERVAL_SECONDS = 0.05, 5.0


class _DefaultFloat(float):
    """The value of an option that was not named."""


class _DefaultInt(int):
    """The value of an option that was not named."""


@dataclass(frozen=True, slots=True)
class Archive:
    """Where and how a group archives its log. Pass it, or just the URL, as ``archive`` to `rayraft.start`.

    The defaults apply to a new archive. For an existing one, an option that is not named keeps its value.

    Args:
        url: An ``s3://``, ``gs://`` or ``az://`` URL, or a directory that is mounted on every machine.
        retention_days: How far back a point-in-time restore can go. The latest state is kept regardless of its age.
        max_backlog_bytes: How much log each node keeps for the archive during an outage. Beyond that, the archive
            catches up with a snapshot, and the interval in between cannot be restored. Uploaded entries count until the
            group commits its progress, at least every 16 MiB or quarter of this limit.
        interval_s: The time between uploads under load, from 0.05 to 5 seconds.
    """

    url: str | Path
    retention_days: float = _DefaultFloat(7.0)
    max_backlog_bytes: int = _DefaultInt(1 << 30)
    interval_s: float = _DefaultFloat(1.0)

    if TYPE_CHECKING:  # the constructor also takes a timedelta, but the fields are always numbers

        def __init__(
            self,
            url: str | Path,
            retention_days: float | timedelta = ...,
            max_backlog_bytes: int = ...,
            interval_s: Duration = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        fields_to_seconds(self, "interval_s")
        if isinstance(self.retention_days, timedelta):
            object.__setattr__(self, "retention_days", self.retention_days / timedelta(days=1))
        object.__setattr__(self, "url", normalize_url(self.url))
        if not (isinstance(self.retention_days, Real) and 0 < self.retention_days <= MAX_RETENTION_DAYS):
            raise BadConfiguration(
                f"retention_days must be above 0 and at most {MAX_RETENTION_DAYS}, not {self.retention_days!r}"
            )
        if not (isinstance(self.max_backlog_bytes, Real) and MIN_BACKLOG_BYTES <= self.max_backlog_bytes < 1 << 62):
            raise BadConfiguration(
                f"max_backlog_bytes must be a number of at least {MIN_BACKLOG_BYTES}, not {self.max_backlog_bytes!r}"
            )
        if not (isinstance(self.interval_s, Real) and MIN_INTERVAL_SECONDS <= self.interval_s <= MAX_INTERVAL_SECONDS):
            raise BadConfiguration(
                f"interval_s must be from {MIN_INTERVAL_SECONDS:g} to {MAX_INTERVAL_SECONDS:g} seconds, not "
                f"{self.interval_s!r}"
            )


def archive_settings(archive: str | Path | Archive) -> ArchiveSettings:
    """Raises BadConfiguration."""
    archive = archive if isinstance(archive, Archive) else Archive(archive)
    retention = float(archive.retention_days) * SECONDS_PER_DAY
    return ArchiveSettings(str(archive.url), retention, int(archive.max_backlog_bytes), float(archive.interval_s))


def unnamed_settings(archive: str | Path | Archive) -> frozenset[str]:
    """Return the fields of `ArchiveSettings` that ``archive`` leaves as they are."""
    archive = archive if isinstance(archive, Archive) else Archive(archive)
    values = {
        "retention": archive.retention_days,
        "max_backlog_bytes": archive.max_backlog_bytes,
        "interval": archive.interval_s,
    }
    return frozenset(name for name, value in values.items() if isinstance(value, (_DefaultFloat, _DefaultInt)))
