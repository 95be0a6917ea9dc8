"""The sizes and intervals of the archive's writer that are not user options."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class WriterTuning:
    """Sizes are in bytes and times in seconds. The simulator scales them down."""

    segment_bytes: int = 64 << 20
    part_bytes: int = 32 << 20
    read_bytes: int = 2 << 20  # read from the log at once, which blocks the node's event loop
    # A heartbeat follows soon after the last segment, so a busy writer that dies is detected quickly.
    busy_heartbeat: float = 5.0
    busy_lease: float = 15.0
    idle_heartbeat: float = 35.0
    idle_lease: float = 50.0
    # The replay budget, after which a snapshot is uploaded. Records and log bytes each use up a share of it. The limit
    # for each grows with the snapshot, and has a minimum below which replay takes less time than starting the nodes.
    snapshot_records: int = 1_800
    snapshot_bytes_per_record: int = 12 << 10
    min_replay_bytes: int = 16 << 20
    replay_fraction: float = 0.25  # replaying a byte of log takes several times as long as loading a byte of snapshot
    replay_bytes_per_entry: int = 256  # the fixed cost of an entry, in bytes of log
    changed_file_bytes: int = 512 << 20  # the assumed upload for a snapshot of a state on disk
    snapshot_request_delay: float = 600.0  # the time that a node gets to take a snapshot by itself
    # Bundles (`rayraft.archive.bundles`).
    bundle_records: int = 256
    bundle_bytes: int = 4 << 20
    max_bundled_record_bytes: int = 64 << 10  # a larger record is worth a request of its own
    # Between audits, unless they need many requests. The time applies only while there is something to upload.
    base_check_records: int = 100
    base_check_seconds: float = 30.0
    check_seconds: float = 1.0  # for which one check of the newest records vouches for later ones
    cleanups_per_retention: int = 24
    idle_cleanup_records: int = 300  # an idle group's heartbeats between two passes, which keeps its request rate low
    max_cleanup_backoff: float = 900.0
    min_backoff: float = 0.5
    max_backoff: float = 5.0

    def max_replay_records(self, snapshot_bytes: int) -> float:
        """Return the budget for records. It grows faster up to ten times the minimum, which replays in a second."""
        proportional = snapshot_bytes / self.snapshot_bytes_per_record
        return max(self.snapshot_records, min(10 * proportional, 10 * self.snapshot_records), proportional)

    @property
    def min_snapshot_interval(self) -> float:
        """Return the pause between snapshots, however quickly records are written: a minute, unless scaled down."""
        return self.snapshot_records / 30
