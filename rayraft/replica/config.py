"""The settings of one node."""

from dataclasses import dataclass
from typing import Literal

from rayraft.errors import BadConfiguration
from rayraft.raft.ready import RaftConfig
from rayraft.versions import between_versions

ReplayCheckLevel = Literal["strict", "outcomes", "off"]
DEFAULT_SNAPSHOT_BYTES = 256 << 20
DEFAULT_SNAPSHOT_TRAILING = 1_000


@between_versions
@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """The settings of one node. Sizes are in bytes, times in seconds."""

    raft: RaftConfig
    # A snapshot is taken after this many entries or bytes have been applied since the last one, whichever comes first.
    # Infrequent snapshots mean a longer replay on restart and more disk usage, while each snapshot costs a pass over
    # the whole state. A large state may get more bytes (`rayraft.replica.snapshots.compaction_policy.log_limit`).
    snapshot_entries: int = 100_000
    snapshot_bytes: int = DEFAULT_SNAPSHOT_BYTES
    # This many entries or bytes before a snapshot, whichever is less, are kept in the log so that a slightly lagging
    # follower needs no snapshot.
    snapshot_trailing: int = DEFAULT_SNAPSHOT_TRAILING
    snapshot_trailing_bytes: int = 64 << 20
    # The combined bandwidth limit for snapshot transfers to all followers. 0 means no limit.
    snapshot_bytes_per_second: int = 128 << 20
    # Replicas compare state digests after this many entries, sooner in a new group (`DivergenceCheck`), and before a
    # snapshot replaces part of the log. 0 disables comparisons. A digest is a pass over the whole state in a forked
    # child and takes longer than pickling. Frequent comparisons detect a nondeterministic command sooner, but cost
    # more.
    digest_entries: int = 0
    # A leader transfers leadership when three of its event-loop iterations within ten election timeouts each take
    # longer than this fraction of an election timeout. A smaller value reacts to a failing disk sooner, but may mistake
    # a large command for one.
    slow_turn: float = 0.3
    # The liveness timeout: a process whose status cannot be checked is declared dead after this long without a
    # keepalive. A lock holder that has lost contact with the group learns that it may lose the lock a tenth of this
    # time earlier.
    silence: float = 90.0
    # Requests that are waiting when a turn starts are batched into entries of at most this size.
    max_entry_bytes: int = 1 << 20
    # A snapshot is also due once the entries since the last one took this long to apply, or longer if the state is in
    # memory or costly to save (`rayraft.replica.snapshots.compaction_policy.replay_limit`). None disables this.
    max_replay_time: float | None = None
    # Whether leadership moves to a voter that is closer to most callers (`rayraft.replica.leader_locality`).
    follow_workload: bool = True
    # Which differences from the first execution stop a replay (`rayraft.replica.faults.replay_check`).
    replay_check: ReplayCheckLevel = "strict"
    # A small object of a user's class gets a snapshot once it has had no command for this long, and a digest
    # about every second while it has commands. None disables both.
    idle_snapshot_delay: float | None = None

    def __post_init__(self) -> None:
        for name in ("snapshot_entries", "snapshot_bytes", "max_entry_bytes"):
            if getattr(self, name) < 1:
                raise BadConfiguration(f"{name} must be at least 1, not {getattr(self, name)}")
        for name in ("snapshot_trailing", "snapshot_trailing_bytes", "snapshot_bytes_per_second", "digest_entries"):
            if getattr(self, name) < 0:
                raise BadConfiguration(f"{name} must be 0 or more, not {getattr(self, name)}")
