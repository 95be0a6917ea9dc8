"""Repeats a `start` whose nodes reveal something that its decision did not know."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from rayraft.errors import ArchiveInUse, DamagedLog, DamagedSnapshot, LostDisk, RayraftError, StorageError
from rayraft.ray.spec import NodeReport

MAX_LOST_CLAIMS = 3


class ArchiveClaimLost(ArchiveInUse):
    """Another writer extended the archive while this group was being launched, so the launch must be planned again."""


@dataclass(slots=True)
class StartAttempt:
    """What one attempt and its predecessors have learned about the disks. The shards of an object share it."""

    superseded: set[str] = field(default_factory=set)  # the cluster IDs of disks that do not continue the archive
    damage: dict[str, StorageError] = field(default_factory=dict)  # by disk ID
    is_resuming: bool = field(default=False, compare=False)  # it has set the `rayraft.ray.startup.resume_marker`

    def record_damage(self, reports: Iterable[NodeReport]) -> None:
        for report in reports:
            if report.identity is not None and isinstance(report.error, (DamagedLog, DamagedSnapshot, LostDisk)):
                self.damage.setdefault(report.identity.disk_id, report.error)


def retry_start[T](start: Callable[[StartAttempt], T]) -> T:
    """Call ``start`` until it succeeds, or fails without learning anything. It must stop its nodes when it fails."""
    previous, lost_claims = StartAttempt(), 0
    while True:
        attempt = StartAttempt(set(previous.superseded), dict(previous.damage))
        try:
            return start(attempt)
        except ArchiveClaimLost:
            if (lost_claims := lost_claims + 1) > MAX_LOST_CLAIMS:
                raise
        except RayraftError:
            if attempt == previous:
                raise
        previous = attempt
