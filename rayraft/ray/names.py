"""The names of a group's actors in the Ray cluster, and how to find the actors by them."""

from __future__ import annotations

import contextlib
import random
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import wait
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import ray
from ray.actor import ActorHandle
from ray.exceptions import RayError

from rayraft.errors import BadConfiguration, NoSuchGroup
from rayraft.raft.types import NodeId
from rayraft.ray.process.hosting.handle import HostedNode

if TYPE_CHECKING:
    from rayraft.ray.spec import Vitals

Key: TypeAlias = tuple[str, NodeId]  # a group and its node
Hosted: TypeAlias = "tuple[ActorHandle, Vitals | None]"  # the host of a node, and how that says the node is
NAMESPACE = "rayraft"
SHARD_DIRECTORY = "shard-"  # and the number of the group, in the data_dir of a spread object
_SHARD = re.compile(r"(.+)#(\d+)")
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,100}")
_HOST = "nodes-"  # begins the second part of the name of an actor that has several nodes
HOST_SECONDS = 1.0  # for such an actor to say which of its nodes have ended
_DICE: Final = random.Random()  # of this process alone: a user's program may seed the shared one


def check_group_name(name: str, *, of_shard: bool = False) -> None:
    """Raise BadConfiguration unless this is a name that users may give.

    With ``of_shard`` it may also be that of a spread object's group: the name of the object, ``#`` and a number.
    """
    whole = whole_of(name) if isinstance(name, str) and of_shard else name
    if not isinstance(whole, str) or not _NAME.fullmatch(whole):
        raise BadConfiguration(f"a group's name is 1 to 100 letters, digits, '_', '.' or '-', not {name!r}")


def shard_name(name: str, number: int) -> str:
    """Return the name of the group with this part of the object ``name``. Users' own names have no ``#``."""
    return f"{name}#{number}"


def shards_in(groups: Mapping[str, Any], name: str) -> list[int]:
    """Return which parts of the object ``name`` are among ``groups``."""
    found = (_SHARD.fullmatch(group) for group in groups)
    return sorted(int(match[2]) for match in found if match is not None and match[1] == name)


def is_shard(group: str) -> bool:
    """Return whether the group has a part of a spread object."""
    return "#" in group


def whole_of(group: str) -> str:
    """Return the name of the object of which a group has a part, or all."""
    return group.partition("#")[0]


def number_of(group: str) -> int:
    """Return which part of a spread object a group has, by its name. One that has the whole is number 0."""
    return int(group.partition("#")[2] or 0)


def actor_name(group: str, node: NodeId) -> str:
    return f"{group}:{node}"


def host_name(nodes: Iterable[Key]) -> str:
    """Return the name of an actor that has these ``nodes`` of one object, each given with its group."""
    nodes = list(nodes)
    return f"{whole_of(nodes[0][0])}:{_HOST}" + "+".join(f"{number_of(group)}.{node}" for group, node in nodes)


def hosted_by(name: str) -> list[Key]:
    """Return the nodes that the actor of this name was started with; none if it is no host."""
    whole, _, nodes = name.rpartition(f":{_HOST}")
    pairs = [pair.partition(".") for pair in nodes.split("+")] if whole else []
    return [(shard_name(whole, int(number)), int(node)) for number, _, node in pairs]


def supervisor_name(group: str) -> str:
    """Return the name of the actor that looks after a group, and after all others of the same spread object."""
    return f"{whole_of(group)}:supervisor"


def worker_names(group: str) -> list[str]:
    """Return the names of the actors that work on the runs of a coordinator: if one dies, another one goes on."""
    return [f"{group}:worker-{number}" for number in (1, 2)]


def is_worker_of(group: str, actor: str) -> bool:
    """Return whether ``actor`` names an actor that serves the workflows of ``group``."""
    return actor.startswith(f"{group}:worker-")


def pauses(first_s: float, longest_s: float) -> Iterator[float]:
    """Yield how long to wait after each question that Ray's head did not answer: each time up to twice as long.

    The pauses are random: all processes lose the head at the same moment, and must not all ask at once when it is back.
    """
    pause = first_s
    while True:
        yield _DICE.uniform(pause / 2, pause)
        pause = min(2 * pause, longest_s)


def node_handle(group: str, node: NodeId) -> ActorHandle | HostedNode:
    """Ask Ray's head for the actor of a node. Raises ValueError if there is none."""
    try:
        return ray.get_actor(actor_name(group, node), namespace=NAMESPACE)
    except ValueError:
        names = actor_names() if is_shard(group) else []
        found = _find_hosted(name for name in names if (group, node) in hosted_by(name)).get((group, node))
        if found is None:
            raise
        return HostedNode(found[0], group, node)


def ask_for_address(handle: Any) -> Any:
    """Have Ray find out now where the actor runs, not at the first call: Ray's head may be away by then."""
    handle.__ray_ready__.remote()
    return handle


def find_supervisor(group: str) -> ActorHandle | None:
    """Return the supervisor of a group, or None if it has none."""
    with contextlib.suppress(ValueError):
        return ray.get_actor(supervisor_name(group), namespace=NAMESPACE)
    return None


def held_by_others(nodes: Collection[Key], ours: Collection[str]) -> bool:
    """Return whether one of these nodes has an actor besides those with the names ``ours``."""
    names = [name for name in actor_names() if name not in ours]
    hosted = _find_hosted(name for name in names if not {*hosted_by(name)}.isdisjoint(nodes))
    return any(key in hosted or actor_name(*key) in names for key in nodes)


def actor_names() -> list[str]:
    """Return the names of rayraft's actors."""
    actors = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in actors if actor["namespace"] == NAMESPACE]


class Groups(dict[str, list[NodeId]]):
    """The groups of a Ray cluster, each with the ids of its nodes."""

    def __init__(self, nodes: Iterable[Key], hosted: Mapping[Key, Hosted], actors: Iterable[str] = ()) -> None:
        """``nodes`` have actors of their own. ``hosted`` has the others."""
        self.actors = frozenset(actors)  # the names of all
        self._hosted = {key: found for key, found in hosted.items() if key not in nodes}
        for group, node in sorted([*nodes, *self._hosted]):
            self.setdefault(group, []).append(node)

    def host(self, group: str, node: NodeId) -> ActorHandle | None:
        """Return the host of a node; None if it has an actor of its own."""
        return self._hosted.get((group, node), (None,))[0]

    def beside(self, group: str, node: NodeId) -> list[Key]:
        """Return the nodes of other groups that have the same host."""
        host = self.host(group, node)
        return [key for key, (other, _) in self._hosted.items() if other == host and key != (group, node)]

    def is_well(self, group: str) -> bool:
        """Return whether the hosts know that all nodes are well and agree. Without hosts nobody knows that."""
        nodes = self.get(group, ())
        vitals = {self._hosted.get((group, node), (None, None))[1] for node in nodes}
        found = vitals.pop() if len(vitals) == 1 else None
        return found is not None and found.well and found.leader in nodes and {*found.members} == {*nodes}


def list_groups() -> Groups:
    """Return the groups of this Ray cluster, with the ids of their nodes."""
    names = actor_names()
    parts = [name.rpartition(":") for name in names]
    return Groups({(group, int(node)) for group, _, node in parts if node.isdecimal()}, _find_hosted(names), names)


def _find_hosted(names: Iterable[str]) -> dict[Key, Hosted]:
    """Return the nodes that have hosts, and these. A host knows which of its nodes have ended, its name does not."""
    hosts: dict[Any, tuple[ActorHandle, list[Key]]] = {}
    for name in names:
        if nodes := hosted_by(name):
            with contextlib.suppress(ValueError):  # it has ended since the names were listed
                host = ray.get_actor(name, namespace=NAMESPACE)
                hosts[host.nodes.remote().future()] = host, nodes  # `ray.get` would warn in an actor with coroutines
    answered = wait(hosts, HOST_SECONDS).done
    found: dict[Key, Hosted] = {}
    for answer, (host, nodes) in sorted(hosts.items(), key=lambda item: item[0] in answered):  # who answers knows best
        known: dict[Key, Vitals | None] = dict.fromkeys(nodes)
        with contextlib.suppress(RayError):  # its process has ended, and Ray starts it again
            if answer in answered:
                known = answer.result()
        found |= {key: (host, vitals) for key, vitals in known.items()}
    return found


def find_nodes(group: str, groups: Groups | None = None) -> dict[NodeId, Any]:
    """Return the node actors of a group. ``groups`` is what `list_groups` has returned just now. Raises NoSuchGroup."""
    groups = list_groups() if groups is None else groups
    nodes: dict[NodeId, Any] = {}
    for node in groups.get(group, ()):
        if (host := groups.host(group, node)) is not None:
            nodes[node] = HostedNode(host, group, node)
            continue
        with contextlib.suppress(ValueError):  # it has ended since the names were listed
            nodes[node] = node_handle(group, node)
    if not nodes and shard_name(group, 0) in groups:
        raise NoSuchGroup(f"{group!r} is spread over several groups, and this works with one: name one, as {group}#0")
    if not nodes:
        known = ", ".join(name for name in groups if name != group) or "none"
        raise NoSuchGroup(
            f"no group {group!r} runs in this Ray cluster (running: {known}): start it with rayraft.start(...), on its "
            "old data directory if it has one. If it runs in another Ray cluster, first name that with "
            "ray.init(address=...)"
        )
    return nodes
