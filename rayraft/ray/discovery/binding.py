"""Ties a handle to the group that it was made for. A name does not: it can be reused in any Ray cluster."""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from concurrent import futures
from typing import Any, NamedTuple

from rayraft.errors import ClientClosed, NoQuorum, NoSuchGroup, WrongGroup
from rayraft.raft.types import NodeId
from rayraft.ray.client.connection import RayClientConnection, current_connection, honors_deadline
from rayraft.ray.discovery.names import (
    Groups,
    find_nodes,
    is_shard,
    list_groups,
    object_name_of,
    resolve_group,
    shard_name,
)
from rayraft.ray.discovery.registry import GroupRecord, find_record, was_destroyed
from rayraft.ray.spec import NodeSpec

IDENTIFY_TIMEOUT_SECONDS = 2.0  # if no node responds for this long, the Ray cluster's record decides


class Ancestry(NamedTuple):
    """A group's cluster ID, and those of the groups that it was restored or recovered from."""

    cluster_id: str
    ancestors: tuple[str, ...] = ()


class Binding:
    """Decides whether the actors found under a name belong to one particular object. Thread-safe.

    An object is identified by the cluster ID of its only group, or of its first shard.

    1. `check` accepts only actors of that object. The result cannot go stale, because calls go to the actor and not to
       its name, and an actor's spec pins its cluster ID.
    2. The ID never changes once it is set. Until then, the binding stands for whichever object has the name.
    3. With ``follows_successors``, a group that was restored or recovered from the object counts as the object.
    4. While the Ray Client connection that it was created with is open, it accepts lookups only through that one.

    A group starts only while its name has no actors, so one node vouches for all nodes that were looked up before it
    responded. This is how nodes that are down are identified.
    """

    ray_client: RayClientConnection | None = None  # not pickled

    def __init__(self, group: str, cluster_id: str = "", *, follows_successors: bool = False) -> None:
        self.anchor = anchor_of(group)
        self.cluster_id, self._follows_successors = cluster_id, follows_successors
        self._accepted: set[Any] = set()
        self.ray_client = current_connection()

    def __getstate__(self) -> dict[str, Any]:
        state = {name: value for name, value in vars(self).items() if name != "ray_client"}
        return state | {"_accepted": set()}  # actor handles cannot be unpickled in another Ray cluster

    def for_client(self) -> Binding:
        """Return the binding for calls to the object. Unlike admin operations, they follow a restore or recovery."""
        return Binding(self.anchor, self.cluster_id, follows_successors=True)

    def bind(self, cluster_id: str) -> None:
        self.cluster_id = self.cluster_id or cluster_id

    def bind_to_running(self) -> None:
        """Bind to the object that has the name now, unless already bound. Raises NoQuorum."""
        if not self.cluster_id:
            self.bind((_ask_nodes(self._anchor_actors()) or self._recorded_ancestry()).cluster_id)

    def accept(self, actors: Iterable[Any]) -> None:
        """Record actors that are known to belong to the object."""
        if self.cluster_id:
            self._accepted.update(actors)

    def check(self, group: str, found: Mapping[NodeId, Any]) -> dict[NodeId, Any]:
        """Return ``found``, the actors just looked up for one of the object's groups.

        Raises WrongGroup if they belong to another object, and NoQuorum if that cannot be determined.
        """
        self.check_groups({group: found})
        return dict(found)

    def check_groups(self, found: Mapping[str, Mapping[NodeId, Any]]) -> None:
        """Do the same as `check` for several shards at once."""
        self._check_connection()
        actors = [actor for nodes in found.values() for actor in nodes.values()]
        if self.cluster_id and not self._accepted.issuperset(actors):
            self._check_anchor(actors if found.keys() == {self.anchor} else self._anchor_actors())
            self.accept(actors)

    def check_name(self, *, has_helpers: bool) -> None:
        """Raise WrongGroup if another object has taken the name.

        Call this after looking up the supervisor or workers. ``has_helpers`` tells whether any were found.
        """
        self._check_connection()
        if not self.cluster_id:
            return
        running, name = list_groups(), object_name_of(self.anchor)
        if not is_shard(self.anchor) and shard_name(name, 0) in running:
            raise self._wrong_group_error("a sharded object")
        actors = self._anchor_actors(running)
        if actors or (has_helpers and self._record() is not None):
            self._check_anchor(actors)

    def destroyed_error(self) -> WrongGroup | None:
        """Return the error for calls if the object was destroyed, and has not been restored under its name since."""
        name = object_name_of(self.anchor)
        if not was_destroyed(name, self.cluster_id):
            return None
        record = self._record()
        if record is not None and self.cluster_id in (record.cluster_id, *record.template.ancestors):
            return None
        return WrongGroup(f"{name!r} was destroyed, and its data deleted. To begin a new one, call rayraft.start")

    def _check_connection(self) -> None:
        if self.ray_client is not None and self.ray_client.is_open and current_connection() is not self.ray_client:
            raise ClientClosed(
                f"this handle to {object_name_of(self.anchor)!r} belongs to another Ray Client connection. With "
                "allow_multiple=True, call the methods of handle.cluster inside the `with` block of its own connection"
            )

    def _anchor_actors(self, running: Groups | None = None) -> list[Any]:
        running = list_groups() if running is None else running
        with contextlib.suppress(NoSuchGroup):
            return list(find_nodes(resolve_group(running, self.anchor), running).values())
        return []

    def _check_anchor(self, actors: list[Any]) -> None:
        unknown = [actor for actor in actors if actor not in self._accepted]
        if actors and not unknown:
            return
        ancestry = _ask_nodes(unknown)
        if ancestry is None and len(unknown) == len(actors):
            ancestry = self._recorded_ancestry()
        if ancestry is not None and ancestry.cluster_id != self.cluster_id:
            if self.cluster_id not in ancestry.ancestors:
                raise self._wrong_group_error(f"another group, with cluster ID {ancestry.cluster_id}")
            if not self._follows_successors:
                raise self._wrong_group_error("a group that was restored or recovered from it")
        self.accept(actors)

    def _record(self) -> GroupRecord | None:
        running = list_groups()
        if (first := resolve_group(running, self.anchor)) in running:
            return find_record(first)  # a record in the other layout is that of an earlier object
        return find_record(self.anchor) or find_record(object_name_of(self.anchor))

    def _recorded_ancestry(self) -> Ancestry:
        record = self._record()
        if record is None:
            raise NoQuorum(
                f"no node of {self.anchor!r} is responding, so it is unknown whether it is the group that this handle "
                f"was made for. Try again, or stop it by name with `rayraft shutdown {object_name_of(self.anchor)}`"
            )
        return Ancestry(record.cluster_id, record.template.ancestors)

    def _wrong_group_error(self, owner: str) -> WrongGroup:
        name = object_name_of(self.anchor)
        return WrongGroup(
            f"this handle was made for {name!r} with cluster ID {self.cluster_id}, but in this Ray cluster the name "
            f"now belongs to {owner}. To use that one, call rayraft.connect({name!r})"
        )


def anchor_of(group: str) -> str:
    """Return the group whose cluster ID identifies the object that ``group`` belongs to. See `resolve_group`."""
    return shard_name(object_name_of(group), 0) if is_shard(group) else group


def running_name(group: str) -> str:
    """Return the name of a group's actors. Only the name of a first shard needs a lookup."""
    return resolve_group(list_groups(), group) if is_shard(group) and group == anchor_of(group) else group


@honors_deadline
def _ask_nodes(actors: list[Any]) -> Ancestry | None:
    """Return the ancestry according to the first of ``actors`` to respond, or None if none does."""
    spec = next(_specs(actors), None)
    return None if spec is None else Ancestry(spec.cluster_id, spec.ancestors)


def _specs(actors: list[Any]) -> Iterator[NodeSpec]:
    """Yield the actors' specs as they arrive. Uses futures, since Ray crashes if it shuts down during `ray.wait`."""
    calls = [actor.spec.remote().future() for actor in actors]
    with contextlib.suppress(TimeoutError):
        for call in futures.as_completed(calls, IDENTIFY_TIMEOUT_SECONDS):
            if call.exception() is None and not isinstance(call.result(), Exception):
                yield call.result()
