"""Group settings."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, get_args

from rayraft.client.config import ClientConfig
from rayraft.errors import BadConfiguration
from rayraft.raft.ready import RaftConfig
from rayraft.raft.types import NodeId
from rayraft.ray.control.policy import Rules
from rayraft.ray.process.priority import NICENESS
from rayraft.replica import ReplicaConfig
from rayraft.replica.config import ReplayCheckLevel
from rayraft.util.parameters import POSITIVE_OR_NEVER, Duration, fields_to_seconds
from rayraft.versions import stored_with

MAX_NODES = 9
ELECTION_TIMEOUTS_UNTIL_IDLE = 5  # a group counts as idle after this many election timeouts without work
IDLE_SNAPSHOT_DELAY_SECONDS = 3.0
GROUP_SIZES = range(1, MAX_NODES + 1, 2)  # the valid numbers of voters
_DURATION_FIELDS = (
    "election_timeout",
    "heartbeat_interval",
    "standby_delay",
    "replace_after",
    "rebuild_after",
    "restart_after",
    "idle_heartbeat_interval",
    "max_replay_time",
)


def invalid_group_size_error(nodes: object) -> BadConfiguration:
    even = ": an even number adds no fault tolerance" if isinstance(nodes, int) and nodes % 2 == 0 else ""
    return BadConfiguration(f"nodes must be 1, 3, 5, 7 or 9, not {nodes!r}{even}")


def check_ports(ports: object) -> None:
    """Raise BadConfiguration unless ``ports`` is a valid port range."""
    is_pair = isinstance(ports, tuple) and len(ports) == 2 and all(isinstance(port, int) for port in ports)
    if not is_pair or not 1 <= ports[0] <= ports[1] <= 65535:  # type: ignore[index]
        raise BadConfiguration(f"link_ports must be a (first, last) port range, such as (20000, 20100), not {ports!r}")


@stored_with(17)
@dataclass(frozen=True, slots=True)
class Settings:
    """Tuning options for a group's nodes. Durations are seconds or a `timedelta`, and sizes are bytes."""

    # Followers start an election after one to two times this long without a message from the leader.
    election_timeout: float = 1.0
    # The interval between the leader's heartbeats.
    heartbeat_interval: float = 0.1
    # Followers that are not needed for the quorum receive entries in batches, delayed by this much. 0 disables the
    # delay.
    standby_delay: float = 0.02
    # A node takes a snapshot and compacts its log after this many entries or bytes, whichever comes first. Unless
    # the bytes are decreased, the log of a large object may grow to twice its snapshot on a disk with plenty of room.
    snapshot_entries: int = 100_000
    snapshot_bytes: int = 256 << 20
    # The number of entries retained after compaction, for followers that lag slightly.
    snapshot_trailing: int = 1_000
    # The replicas compare state digests after this many entries. 0 disables the comparison.
    digest_entries: int = 50_000
    # The maximum size of the entries retained after compaction.
    snapshot_trailing_bytes: int = 64 << 20
    # The rate limit for sending a snapshot to another node.
    snapshot_bytes_per_second: int = 128 << 20
    # The maximum difference in clock rate between machines, where 0.01 is 1%. None disables lease reads.
    max_clock_drift: float | None = None
    # Set to False to skip every disk sync and measure the cost of durability. A power failure then loses data.
    fsync: bool = True
    # No longer a setting. Stored pickles have a value at this position, and stored source may pass it for ``links``.
    channels: bool = True
    # The niceness of node processes, from -20 (highest priority) to 19. Raising the priority requires root or
    # CAP_SYS_NICE. None keeps the niceness of Ray workers, which is 15.
    niceness: int | None = NICENESS
    # The supervisor replaces a node that has been down this long. The default exceeds a machine reboot, because copying
    # all the data takes longer still. None disables replacement.
    replace_after: float | None = 300.0
    # The same delay for a node whose disk is lost or damaged, which cannot recover on its own. None disables
    # rebuilding.
    rebuild_after: float | None = 30.0
    # The supervisor kills a process that has been unresponsive this long, and Ray restarts it. The delay doubles after
    # each attempt, in case the node is just slow to start. The default exceeds the time that Ray takes to detect a lost
    # machine. None disables restarts.
    restart_after: float | None = 60.0
    client: ClientConfig = field(default_factory=ClientConfig)
    # Whether nodes and clients use direct TCP connections. If False, they use only Ray remote calls, which are several
    # times slower but work through any firewall that allows Ray.
    links: bool = True
    # The first and last port on which a node may listen for links. None allows any port. Each node needs one port, and
    # falls back to Ray remote calls if none is free.
    link_ports: tuple[int, int] | None = None
    # The heartbeat interval of a leader that has had no work for five election timeouts. If its machine becomes
    # unreachable while idle, detection takes up to this much longer. None keeps the normal interval.
    idle_heartbeat_interval: float | None = 2.0
    # A node also takes a snapshot once the entries since the last one took this long to apply, or five times as long
    # for an object without a `DiskDict`. That limits the replay after a crash. None disables these snapshots.
    max_replay_time: float | None = 1.0
    # Whether leadership moves to a voter that would serve most calls clearly faster, such as one in the callers' zone.
    follow_workload: bool = True
    # What stops a replay of the log. "strict": a changed package, or any difference from the first execution.
    # "outcomes": only a change in which commands raise. "off": nothing. Both can lose acknowledged writes.
    replay_check: ReplayCheckLevel = "strict"

    if TYPE_CHECKING:  # the constructor also takes a timedelta, but the fields are always numbers

        def __init__(
            self,
            election_timeout: Duration = ...,
            heartbeat_interval: Duration = ...,
            standby_delay: Duration = ...,
            snapshot_entries: int = ...,
            snapshot_bytes: int = ...,
            snapshot_trailing: int = ...,
            digest_entries: int = ...,
            snapshot_trailing_bytes: int = ...,
            snapshot_bytes_per_second: int = ...,
            max_clock_drift: float | None = ...,
            fsync: bool = ...,
            *,
            niceness: int | None = ...,
            replace_after: Duration | None = ...,
            rebuild_after: Duration | None = ...,
            restart_after: Duration | None = ...,
            client: ClientConfig = ...,
            links: bool = ...,
            link_ports: tuple[int, int] | None = ...,
            idle_heartbeat_interval: Duration | None = ...,
            max_replay_time: Duration | None = ...,
            follow_workload: bool = ...,
            replay_check: ReplayCheckLevel = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        fields_to_seconds(self, *_DURATION_FIELDS)
        for name in ("replace_after", "rebuild_after", "restart_after", "max_replay_time"):
            if (seconds := getattr(self, name)) is not None:
                POSITIVE_OR_NEVER.check(name, seconds)
        if not isinstance(self.follow_workload, bool):  # "False" would count as true
            raise BadConfiguration(f"follow_workload must be True or False, not {self.follow_workload!r}")
        if self.replay_check not in get_args(ReplayCheckLevel):
            raise BadConfiguration(f"replay_check must be 'strict', 'outcomes' or 'off', not {self.replay_check!r}")
        if self.link_ports is not None:
            check_ports(self.link_ports)
        if self.niceness is not None and not (isinstance(self.niceness, int) and -20 <= self.niceness < 20):
            raise BadConfiguration(f"niceness must be from -20 to 19, or None for Ray's default, not {self.niceness!r}")

    @property
    def rules(self) -> Rules:
        return Rules(
            replace_after=self.replace_after, rebuild_after=self.rebuild_after, restart_after=self.restart_after
        )

    def replica_config(self, node: NodeId) -> ReplicaConfig:
        """Return the replica configuration for ``node``. Raises BadConfiguration for values out of range."""
        raft = RaftConfig(
            node_id=node,
            election_timeout=self.election_timeout,
            heartbeat_interval=self.heartbeat_interval,
            idle_after=None
            if self.idle_heartbeat_interval is None
            else ELECTION_TIMEOUTS_UNTIL_IDLE * self.election_timeout,
            idle_heartbeat_interval=self.idle_heartbeat_interval or self.heartbeat_interval,
            max_clock_drift=self.max_clock_drift,
            standby_delay=min(self.standby_delay, self.heartbeat_interval / 2),
        )
        return ReplicaConfig(
            raft=raft,
            snapshot_entries=self.snapshot_entries,
            snapshot_bytes=self.snapshot_bytes,
            snapshot_trailing=self.snapshot_trailing,
            digest_entries=self.digest_entries,
            snapshot_trailing_bytes=self.snapshot_trailing_bytes,
            snapshot_bytes_per_second=self.snapshot_bytes_per_second,
            max_replay_time=self.max_replay_time,
            follow_workload=self.follow_workload,
            idle_snapshot_delay=IDLE_SNAPSHOT_DELAY_SECONDS,
            replay_check=self.replay_check,
        )
