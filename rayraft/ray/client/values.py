"""What a group does with Ray's own objects among the values that it keeps."""

from __future__ import annotations

import ray
from ray.actor import ActorHandle
from ray.util.placement_group import PlacementGroup, placement_group_table

from rayraft.machine.arguments import close_argument, refuse_argument
from rayraft.machine.code.travelling import REDUCERS
from rayraft.machine.foreign import ForeignClass

_REFERENCE = (
    "a reference of Ray (ray.ObjectRef) ends with the process that made it, and the group would keep an empty name. "
    "Store the value itself, ray.get(reference), or write a large one to a file and store its path"
)


def _actor_key(handle: ActorHandle) -> bytes:
    """Return the actor's id, which is also in the text of its handle."""
    return str(getattr(handle, "_actor_id", handle)).encode()


def _exists(group: PlacementGroup) -> bool:
    return bool(placement_group_table(group))


def teach() -> None:
    """Tell the encoding of calls what to do with Ray's objects."""
    ray.cloudpickle.CloudPickler.dispatch_table.update(REDUCERS)  # a user's class is an argument of its nodes
    refuse_argument(ray.ObjectRef, _REFERENCE)
    refuse_argument(ray.ObjectRefGenerator, _REFERENCE)
    name = "the actor's name, and find it with ray.get_actor(name)"
    close_argument(ActorHandle, ForeignClass("the handle of an actor", name, _actor_key))
    name = "its name, and find it with ray.util.get_placement_group(name)"
    close_argument(PlacementGroup, ForeignClass("a placement group", name, lambda group: group.id.binary(), _exists))


def teach_ray_client() -> None:
    """Do the same for the objects that a program has which is connected by Ray Client."""
    from ray.util.client.common import ClientActorHandle, ClientObjectRef  # needs grpc, as Ray Client does

    refuse_argument(ClientObjectRef, _REFERENCE)
    name = "the actor's name, and find it with ray.get_actor(name)"
    close_argument(ClientActorHandle, ForeignClass("the handle of an actor", name, _actor_key))


teach()
