"""The spec that a node starts from, and the status that it reports."""

import enum
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from rayraft.errors import RayraftError
from rayraft.machine.pickling.arguments import SealedArguments
from rayraft.raft.types import NO_NODE, Entry, NodeId
from rayraft.ray.machines.placement import UNCONSTRAINED_PLACEMENT, UNKNOWN_LOCATION, Place, Placement
from rayraft.ray.process.priority import NICENESS
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION
from rayraft.replica import ReplicaConfig
from rayraft.storage.guards.identity import Identity
from rayraft.versions import between_versions

if TYPE_CHECKING:  # every client loads this module
    from rayraft.archive.restoring import RestorePoint
    from rayraft.replica import ReplicaStatus

NODE_EXITED = "its process has exited; Ray restarts it once its machine is up, or it moves with its disk"
SUPERVISOR_EXITED = "its process has exited; Ray restarts it, on another machine if its own is lost"


class NodeState(enum.Enum):
    """The lifecycle state of a node. Each value is the name in lowercase."""

    BLANK = "blank"  # its disk has no identity yet
    FORMATTED = "formatted"  # its identity is not sealed yet, because the group is bootstrapping
    RUNNING = "running"
    DIVERGED = "diverged"  # its state is being rebuilt; it votes and stores the log but serves no clients
    REMOVED = "removed"  # it has left the group; its directory is kept
    FAILED = "failed"
    STOPPED = "stopped"


class Vitals(NamedTuple):
    """A summary of a node's health, which its host caches."""

    term: int
    leader: NodeId
    members: tuple[NodeId, ...]
    well: bool  # healthy and, if it is the leader, in contact with all followers


class ArchiveSeed(NamedTuple):
    """What a new node downloads from an archive."""

    url: str
    point: RestorePoint
    closing: Entry


def explain_no_reply(error: Exception, if_exited: str = NODE_EXITED) -> str:
    """Explain to an operator why an actor did not report."""
    if isinstance(error, TimeoutError):
        return f"{error}: check that its machine is up and reachable"
    if isinstance(error, getattr(sys.modules.get("ray.exceptions"), "RayError", ())):  # clients may not have Ray
        return if_exited
    return str(error)


@between_versions
@dataclass(frozen=True, slots=True)
class NodeSpec:
    """Everything that a node needs to start, or to restart after its process is killed."""

    group: str
    node_id: NodeId
    directory: str
    machine: bytes  # cloudpickle of (class, args, kwargs)
    config: ReplicaConfig
    fsync: bool = True
    niceness: int | None = NICENESS
    links: bool = True
    link_ports: tuple[int, int] | None = None
    protocol: int = PROTOCOL_VERSION
    home: Place = UNKNOWN_LOCATION  # the machine that it is pinned to
    placement: Placement = UNCONSTRAINED_PLACEMENT  # constrains the machines of nodes that join later
    data_dir: str = ""  # the parent of the node directories, as passed to `rayraft.start`
    replaces: NodeId = NO_NODE  # the node that it was started to replace
    ordered: bool = False  # True if an operator requested the replacement, possibly of a healthy node
    keep_class: bool = False  # the group was upgraded, so its class may differ from the initial class
    oldest_protocol: int = OLDEST_PROTOCOL
    cluster_id: str = ""  # the only group whose disk the node opens
    object_id: str = ""  # see `Identity.object_id`
    seed_key: str = field(default="", compare=False)  # see `Identity.seed_key`
    highest_node_id: NodeId = NO_NODE  # of the nodes known outside this node's disk, which may be older than they are
    ancestors: tuple[str, ...] = ()  # the cluster IDs of the groups that it was restored or recovered from
    launch: str = ""  # identifies the `start` that resumed the group, and must confirm its archive before any upload
    found_nodes: tuple[NodeId, ...] = ()  # the nodes that this `start` launched on live machines; see `ColdStart`
    start_timeout_s: float = 0.0  # how long to wait for them
    replaces_learner: bool = field(default=False, compare=False)  # ``replaces`` is a learner, so this node stays one
    time_zone: str = field(default="", compare=False)  # of the node whose spec this copies, which a new shard keeps
    log_levels: Mapping[str, int] = field(default_factory=dict, compare=False)  # of the program that called `start`
    # Identifies the copy of a group's disks that the nodes run on. Its log pauses the inherited workflow runs once.
    copy_id: str = field(default="", compare=False)
    # See `rayraft.ray.actor_options`. The version counts their changes, because a node that is down misses them.
    actor_options: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)
    actor_options_version: int = field(default=0, compare=False)


@between_versions
@dataclass(frozen=True, slots=True)
class NodeReport:
    """The status of one node: its process, its disk and its replica."""

    node_id: NodeId  # unique in its group, and never reused
    state: NodeState  # `RUNNING` on a healthy node
    error: RayraftError | None  # why it has failed or diverged, or a warning about it
    identity: Identity | None
    pid: int  # the ID of its process
    directory: str  # its data directory
    methods: dict[str, bool]  # maps each method name to whether it is a command
    host: str  # the hostname of its machine
    rss_bytes: int  # the resident memory of its process
    disk_bytes: int  # the size of its data directory
    replica: ReplicaStatus | None  # its Raft role and log indexes; None unless the node is running
    protocol: int = PROTOCOL_VERSION
    home: Place = UNKNOWN_LOCATION  # the machine that it is pinned to
    places: Mapping[NodeId, Place] = field(default_factory=dict)  # the node locations known to this node
    replaces: NodeId = NO_NODE
    machine: str = ""  # the name of the object's class
    version: int = 0  # the number of class upgrades applied
    niceness: int = 0  # the CPU priority of its process; see `Settings.niceness`
    callers: int = 0  # the number of processes with a link to this node; see `Settings.links`
    # seconds from opening the disk until its committed entries were reapplied, or None if still replaying
    recovery: float | None = None
    initial: bytes = b""  # the digest of the initial object, during bootstrap
    oldest_protocol: int = OLDEST_PROTOCOL
    sealed: SealedArguments = field(default_factory=dict)  # the sealed arguments of each method
    memory_warning: str = ""  # set while the object is too large for its machine; the node is healthy nonetheless
    launch: str = ""  # see `NodeSpec.launch`
    is_held: bool = False  # it has an archive, but uploads nothing until `start` confirms that
    branch_points: tuple[tuple[int, int], ...] = ()  # see `ArchiveState`; only while it is held
    own_archives: tuple[str, ...] | None = None  # see `Provenance`
    copied_from: str = ""
    may_have_twin: bool = False
    shard_count: int = 1  # on the first shard, the number of shards, including those being added or removed
    class_module: str = ""  # the module of the class that `machine` names
    release: str = ""  # the version of rayraft that the node runs
    # the Ray options of its actor; of a ``runtime_env``, only the keys
    actor_options: Mapping[str, Any] = field(default_factory=dict)
