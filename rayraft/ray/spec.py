"""What a node is started with, and what it reports."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ray.exceptions import RayError

from rayraft.errors import RayraftError
from rayraft.machine.arguments import SealedArguments
from rayraft.raft.types import NO_NODE, NodeId
from rayraft.ray.placement import ANYWHERE, NOWHERE, Place, Placement
from rayraft.ray.process.priority import NICENESS
from rayraft.ray.wire import OLDEST_PROTOCOL, PROTOCOL_VERSION
from rayraft.replica import ReplicaConfig, ReplicaStatus
from rayraft.storage.identity import Identity
from rayraft.versions import between_versions


class NodeState(enum.Enum):
    BLANK = "blank"  # its disk has no identity yet
    FORMATTED = "formatted"  # its identity is not sealed yet: the group is being founded
    RUNNING = "running"
    DIVERGED = "diverged"  # its state is wrong and being rebuilt: it votes and stores the log, but answers no client
    REMOVED = "removed"  # it has left the group; its directory stays as it is
    FAILED = "failed"
    STOPPED = "stopped"


class Vitals(NamedTuple):
    """How a node is, in short. Its host knows that without asking it."""

    term: int
    leader: NodeId
    members: tuple[NodeId, ...]
    well: bool  # it has no trouble, and hears all others if it leads


def why_silent(error: Exception) -> str:
    """Return why a node did not report, in words for its operator."""
    if isinstance(error, TimeoutError):
        return f"{error}: check that its machine is up and can be reached"
    if isinstance(error, RayError):
        return "its process has ended; Ray starts it again as soon as its machine is up, or it moves with its disk"
    return str(error)


@between_versions
@dataclass(frozen=True, slots=True)
class NodeSpec:
    """All that a node needs to start, also after its process was killed."""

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
    home: Place = NOWHERE  # the only machine where it runs
    placement: Placement = ANYWHERE  # where nodes that join later may live
    data_dir: str = ""  # the directory that contains those of all nodes, as `rayraft.start` was given it
    replaces: NodeId = NO_NODE  # the node whose place it was started to take
    ordered: bool = False  # by an operator, perhaps for a healthy node; False: by the supervisor
    keep_class: bool = False  # the group was upgraded, so its class may not be the founding one
    oldest_protocol: int = OLDEST_PROTOCOL


@between_versions
@dataclass(frozen=True, slots=True)
class NodeReport:
    """What a node reports about itself."""

    node_id: NodeId
    state: NodeState
    error: RayraftError | None
    identity: Identity | None
    pid: int
    directory: str
    methods: dict[str, bool]  # name -> whether it is a command
    host: str
    rss_bytes: int
    disk_bytes: int
    replica: ReplicaStatus | None  # None unless it is running
    protocol: int = PROTOCOL_VERSION
    home: Place = NOWHERE
    places: Mapping[NodeId, Place] = field(default_factory=dict)  # where the nodes live, as far as this one knows
    replaces: NodeId = NO_NODE
    machine: str = ""  # the name of the object's class
    version: int = 0  # how many upgrades of the class it has applied
    niceness: int = 0  # of its process, see `Settings.niceness`
    callers: int = 0  # how many other processes have a link to it, see `Settings.links`
    # Seconds from opening its disk until all entries known there to be committed were applied again; None: not yet.
    recovery: float | None = None
    initial: bytes = b""  # digest of the object that the log will begin with, while the group is being founded
    oldest_protocol: int = OLDEST_PROTOCOL
    sealed: SealedArguments = field(default_factory=dict)  # of the methods of its class
