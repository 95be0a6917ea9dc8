"""The names of a group's Ray actors, and actor lookup by name."""

import contextlib
import re
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import wait
from typing import TYPE_CHECKING, Any

import ray
from ray.actor import ActorHandle
from ray.exceptions import RayError

from rayraft.errors import NoSuchGroup
from rayraft.raft.types import NodeId
from rayraft.ray.client.connection import honors_deadline
from rayraft.ray.process.hosting.departures import departed_nodes
from rayraft.ray.process.hosting.handle import HostedNode
from rayraft.sharding.layout import SHARD_DIRECTORY_PREFIX as SHARD_DIRECTORY_PREFIX
from rayraft.sharding.layout import ShardLayout
from rayraft.sharding.layout import is_shard as is_shard
from rayraft.sharding.layout import object_name_of as object_name_of
from rayraft.sharding.layout import shard_name as shard_name
from rayraft.sharding.layout import shard_number_of as shard_number_of

if TYPE_CHECKING:
    from rayraft.ray.spec import Vitals

type NodeKey = tuple[str, NodeId]  # a group name and a node ID
type HostAndVitals = "tuple[ActorHandle, Vitals | None]"  # a node's host, and the vitals it reports
NAMESPACE = "rayraft"
_SHARD_NAME_PATTERN = re.compile(r"(.+)#(\d+)")
_HOST_PREFIX = "nodes-"  # starts the second part of a host actor's name
HOST_TIMEOUT_SECONDS = 1.0  # if a host does not list its nodes in time, the Ray head's record decides


def shard_numbers_in(groups: Mapping[str, Any], name: str) -> list[int]:
    """Return the numbers of the shards of the object ``name`` that are among ``groups``.

    The group ``name`` itself counts as shard 0 if other shards are running.
    """
    matches = (_SHARD_NAME_PATTERN.fullmatch(group) for group in groups)
    numbers = {int(match[2]) for match in matches if match is not None and match[1] == name}
    return sorted(numbers | {0} if numbers and name in groups else numbers)


def layout_in(groups: Mapping[str, Any], name: str) -> ShardLayout:
    """Return the layout of the object ``name``, according to the name under which its first shard is in ``groups``."""
    return ShardLayout(name, is_root=name in groups)


def resolve_group(groups: Mapping[str, Any], name: str) -> str:
    """Return the group that a user means by ``name``: ``kv#0`` is the first shard in either layout."""
    whole = object_name_of(name)
    return layout_in(groups, whole).group(0) if name == shard_name(whole, 0) else name


def display_name(groups: Mapping[str, Any], group: str) -> str:
    """Return the name under which users see a group. The inverse of `resolve_group`."""
    return shard_name(group, 0) if not is_shard(group) and shard_numbers_in(groups, group) else group


def several_shards_error(name: str) -> NoSuchGroup:
    return NoSuchGroup(f"{name!r} is sharded, but this operation applies to a single shard. Name one, such as {name}#0")


def actor_name(group: str, node: NodeId) -> str:
    return f"{group}:{node}"


def host_name(nodes: Iterable[NodeKey]) -> str:
    """Return the name of the host actor for ``nodes``, which are (group, node) pairs from one object."""
    nodes = list(nodes)
    return f"{object_name_of(nodes[0][0])}:{_HOST_PREFIX}" + "+".join(
        f"{shard_number_of(group)}.{node}" for group, node in nodes
    )


def nodes_in_host_name(name: str) -> list[NodeKey]:
    """Return the nodes listed in a host actor's name, or an empty list for any other kind of actor."""
    whole, _, nodes = name.rpartition(f":{_HOST_PREFIX}")
    pairs = [pair.partition(".") for pair in nodes.split("+")] if whole else []
    return [(shard_name(whole, int(number)), int(node)) for number, _, node in pairs]


def supervisor_name(group: str) -> str:
    """Return the name of a group's supervisor actor. All shards of an object share one."""
    return f"{object_name_of(group)}:supervisor"


def worker_names(group: str) -> list[str]:
    """Return the names of the workers in a coordinator's shared pool. If one dies, the other takes over."""
    return [f"{group}:worker-{number}" for number in (1, 2)]


def is_worker_of(group: str, actor: str) -> bool:
    """Return whether ``actor`` names an actor that serves the workflows of ``group``."""
    return actor.startswith(f"{group}:worker-")


@honors_deadline
def node_handle(group: str, node: NodeId) -> ActorHandle | HostedNode:
    """Look up a node's actor on the Ray head. Raises ValueError if it does not exist."""
    try:
        return ray.get_actor(actor_name(group, node), namespace=NAMESPACE)
    except ValueError:
        names = actor_names() if is_shard(group) else []
        hosted = _find_hosted_nodes(name for name in names if (group, node) in nodes_in_host_name(name)).get(
            (group, node)
        )
        if hosted is None:
            raise
        return HostedNode(hosted[0], group, node)


def prefetch_address(handle: Any) -> Any:
    """Make Ray resolve the actor's address now, because the Ray head may be down at the first call."""
    handle.__ray_ready__.remote()
    return handle


@honors_deadline
def find_supervisor(group: str) -> ActorHandle | None:
    """Return the supervisor of a group, or None if it has none."""
    with contextlib.suppress(ValueError):
        return ray.get_actor(supervisor_name(group), namespace=NAMESPACE)
    return None


def has_other_actor(nodes: Collection[NodeKey], ours: Collection[str]) -> bool:
    """Return whether any of ``nodes`` has an actor whose name is not in ``ours``."""
    names = [name for name in actor_names() if name not in ours]
    hosted = _find_hosted_nodes(name for name in names if not {*nodes_in_host_name(name)}.isdisjoint(nodes))
    return any(key in hosted or actor_name(*key) in names for key in nodes)


@honors_deadline
def actor_names() -> list[str]:
    """Return the names of rayraft's actors."""
    actors = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in actors if actor["namespace"] == NAMESPACE]


class Groups(dict[str, list[NodeId]]):
    """The groups in a Ray cluster, each with its node IDs."""

    def __init__(
        self, nodes: Iterable[NodeKey], hosted: Mapping[NodeKey, HostAndVitals], actors: Iterable[str] = ()
    ) -> None:
        """``nodes`` lists the nodes that have their own actors, and ``hosted`` those that share a host actor."""
        self.actors = frozenset(actors)  # all actor names
        self._hosted_nodes = {key: entry for key, entry in hosted.items() if key not in nodes}
        for group, node in sorted([*nodes, *self._hosted_nodes]):
            self.setdefault(group, []).append(node)

    def host(self, group: str, node: NodeId) -> ActorHandle | None:
        """Return the host actor that runs this node alongside others, or None if the node has its own actor."""
        return self._hosted_nodes.get((group, node), (None,))[0]

    def nodes_on_same_host(self, group: str, node: NodeId) -> list[NodeKey]:
        """Return the other nodes that share this node's host."""
        host = self.host(group, node)
        return [key for key, (other, _) in self._hosted_nodes.items() if other == host and key != (group, node)]

    def is_healthy(self, group: str) -> bool:
        """Return whether the hosts report all nodes as healthy and in agreement. Always False without hosts."""
        nodes = self.get(group, ())
        vitals = {self._hosted_nodes.get((group, node), (None, None))[1] for node in nodes}
        agreed = vitals.pop() if len(vitals) == 1 else None
        return agreed is not None and agreed.well and agreed.leader in nodes and {*agreed.members} == {*nodes}


def list_groups() -> Groups:
    """Return the groups in this Ray cluster, with their node IDs."""
    return _groups_among(actor_names())


def _groups_of_object(group: str) -> Groups:
    """Like `list_groups` for one object, which neither waits for the hosts of others nor loads their code."""
    name = object_name_of(group)
    return _groups_among([each for each in actor_names() if each.startswith((f"{name}:", f"{name}#"))])


def _groups_among(names: list[str]) -> Groups:
    parts = [name.rpartition(":") for name in names]
    return Groups(
        {(group, int(node)) for group, _, node in parts if node.isdecimal()}, _find_hosted_nodes(names), names
    )


@honors_deadline
def _find_hosted_nodes(names: Iterable[str]) -> dict[NodeKey, HostAndVitals]:
    """Return the hosted nodes with their hosts. Each host is queried, because its name also lists stopped nodes."""
    hosts: dict[Any, tuple[ActorHandle, list[NodeKey]]] = {}
    for name in names:
        if nodes := nodes_in_host_name(name):
            with contextlib.suppress(ValueError):  # it exited after the names were listed
                host = ray.get_actor(name, namespace=NAMESPACE)
                hosts[host.nodes.remote().future()] = host, nodes  # `ray.get` would warn in an async actor
    answered = wait(hosts, HOST_TIMEOUT_SECONDS).done
    hosted: dict[NodeKey, HostAndVitals] = {}
    for answer, (host, nodes) in sorted(hosts.items(), key=lambda item: item[0] in answered):  # responding hosts win
        known: dict[NodeKey, Vitals | None] | None = None
        with contextlib.suppress(RayError):  # its process has exited, and Ray is restarting it
            if answer in answered:
                known = answer.result()
        if known is None:
            known = dict.fromkeys({*nodes} - departed_nodes(host))
        hosted |= {key: (host, vitals) for key, vitals in known.items()}
    return hosted


@honors_deadline
def find_nodes(group: str, groups: Groups | None = None) -> dict[NodeId, Any]:
    """Return a group's node actors. ``groups`` is a recent result of `list_groups`. Raises NoSuchGroup."""
    own = _groups_of_object(group) if groups is None else groups
    nodes: dict[NodeId, Any] = {}
    for node in own.get(group, ()):
        if (host := own.host(group, node)) is not None:
            nodes[node] = HostedNode(host, group, node)
            continue
        with contextlib.suppress(ValueError):  # it exited after the names were listed
            nodes[node] = node_handle(group, node)
    if not nodes and shard_name(group, 0) in own:
        raise several_shards_error(group)
    if not nodes:
        running = list_groups() if groups is None else groups
        known = ", ".join(name for name in running if name != group) or "none"
        raise NoSuchGroup(
            f"no group {group!r} is running in this Ray cluster (running: {known}). Start it with "
            "rayraft.start(...), using its existing data directory if it has one. If it is running in another Ray "
            "cluster, connect to that cluster first with ray.init(address=...)"
        )
    return nodes
