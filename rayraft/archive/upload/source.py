"""The interface between the archive's writer and the leader whose log it uploads."""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from rayraft.machine.archive_state import Attachment, BranchPoint
from rayraft.raft.types import Entry, SnapshotMeta
from rayraft.versions import between_versions


class LogPosition(NamedTuple):
    """A leader's state at one moment."""

    attachment: Attachment
    term: int
    time: float  # Unix time
    confirmed_time: float  # the latest Unix time at which no other node can have been leader
    clock_offset: float  # the Unix time minus the log time
    first_index: int
    last_index: int  # the last entry that may be archived: committed and applied, and followed by its repairs
    commit: int
    log_bytes: int  # see `ArchiveState`
    archived_bytes: int
    branch_points: tuple[BranchPoint, ...]
    snapshot: SnapshotMeta
    snapshot_bytes: int
    machine_name: str
    machine_version: int
    last_token: int
    is_awaited: bool  # a reply is waiting for the next upload
    is_final: bool  # the group is shutting down, and no more entries will follow
    snapshot_has_files: bool = False
    shard_count: int = 0  # see `RecordHeader`
    is_halted: bool = False  # then it does not know the log time, and ``clock_offset`` is an estimate
    wanted_snapshot_index: int = 0  # the least index of the archive's snapshot, if a replay may not be possible
    seed_number: int = 1  # see `ArchivedSnapshot`


class UploadProgress(NamedTuple):
    url: str
    last_index: int  # the archive restores to this entry
    log_bytes: int
    time: float
    gaps: tuple[tuple[float, float], ...]
    is_released: bool
    verified_index: int = 0  # the store is known to hold everything that a restore to this entry needs
    error: str = ""  # a problem that does not stop the records
    snapshot_index: int = 0  # of the snapshot that a restore starts from
    snapshot_term: int = 0


@between_versions
@dataclass(frozen=True, slots=True)
class ArchiveStatus:
    """The state of a group's archive, as one node sees it. Only the leader reports the progress of uploads."""

    url: str
    epoch: int
    retention: float  # seconds
    max_backlog_bytes: int
    interval: float  # seconds
    archived_index: int = 0
    archived_until: float = 0.0  # Unix time; every command that was acknowledged before it is archived
    lag: float = 0.0  # seconds for which committed entries have been waiting for their upload
    backlog_bytes: int = 0
    requests: int = 0  # the requests that this process has sent to the store
    error: str = ""  # why this node cannot use the archive
    fenced: str = ""  # why the group rejects all calls
    gaps: tuple[tuple[float, float], ...] = ()  # intervals of Unix time that cannot be restored


class LogSource(Protocol):
    """A leader, as its archive's writer sees it. No method waits for the store."""

    def position(self) -> LogPosition | None:
        """Return None unless this node is a serving leader that may extend an archive."""

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return committed entries from ``low`` to at most ``high``, or none if ``low`` was compacted."""

    def last_repair(self, index: int) -> int:
        """Return the index of the last repair of any entry up to ``index``, or 0."""

    def request_snapshot(self) -> None: ...

    def pin_snapshot(self, snapshot: SnapshotMeta | None) -> None:
        """Keep this snapshot and the log after it until the next call."""

    def record_progress(self, progress: UploadProgress) -> None: ...

    def record_error(self, error: str) -> None:
        """Record why the archive cannot be used, or with "" that it can."""

    def record_cleanup_error(self, error: str) -> None:
        """Record why retention failed, or with "" that it succeeded. Uploads are not affected."""

    def fence(self, term: int, reason: str) -> None:
        """Stop the group for good, unless this node has lost the leadership of ``term``."""
