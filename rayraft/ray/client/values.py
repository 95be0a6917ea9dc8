"""Rules for storing Ray objects, such as references and actor handles, in a group."""

from __future__ import annotations

import ray
from ray.actor import ActorHandle
from ray.util.placement_group import PlacementGroup, placement_group_table

from rayraft.machine.pickling.arguments import register_foreign_type, reject_argument_type
from rayraft.machine.pickling.by_value import FUNCTOOLS_REDUCERS
from rayraft.machine.pickling.external_objects import ForeignClass
from rayraft.ray import private

_OBJECT_REF_ERROR = (
    "a Ray object reference (ray.ObjectRef) is valid only while the process that created it is alive, so the group "
    "would store a dangling reference. Store the value itself, ray.get(reference), or write a large value to a file "
    "and store its path"
)


def _actor_key(handle: ActorHandle) -> bytes:
    """Return the actor's ID, which also appears in the string form of its handle."""
    return str(private.actor_id(handle) or handle).encode()


_ACTOR_HANDLE = ForeignClass("an actor handle", "the actor's name, and look it up with ray.get_actor(name)", _actor_key)


def _placement_group_exists(group: PlacementGroup) -> bool:
    return bool(placement_group_table(group))


def register_ray_types() -> None:
    """Register Ray's object types with the call encoder."""
    # The user's class is passed to its nodes as an argument.
    private.register_reducers(FUNCTOOLS_REDUCERS)
    reject_argument_type(ray.ObjectRef, _OBJECT_REF_ERROR)
    reject_argument_type(ray.ObjectRefGenerator, _OBJECT_REF_ERROR)
    register_foreign_type(ActorHandle, _ACTOR_HANDLE)
    name = "its name, and look it up with ray.util.get_placement_group(name)"
    register_foreign_type(
        PlacementGroup,
        ForeignClass("a placement group", name, lambda group: group.id.binary(), _placement_group_exists),
    )


def register_ray_client_types() -> None:
    """Register the equivalent Ray Client types with the call encoder."""
    if (types := private.client_types()) is not None:
        reject_argument_type(types[0], _OBJECT_REF_ERROR)
        register_foreign_type(types[1], _ACTOR_HANDLE)


register_ray_types()
