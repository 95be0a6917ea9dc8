"""Rules for Ray objects, such as references and actor handles, in arguments, in results and in `rayraft.get`."""

from typing import Any

import ray
from ray.actor import ActorHandle
from ray.exceptions import GetTimeoutError, RayTaskError
from ray.util.placement_group import PlacementGroup, placement_group_table

from rayraft.client.references import ray_references
from rayraft.errors import BadCall, CommandTimeout
from rayraft.machine.calls import ResultPickler, warn_once
from rayraft.machine.pickling.arguments import register_foreign_type, reject_argument_type
from rayraft.machine.pickling.by_value import FUNCTOOLS_REDUCERS
from rayraft.machine.pickling.external_objects import ForeignClass
from rayraft.ray import private
from rayraft.ray.client import class_copies  # noqa: F401  # importing it registers its hooks

_OBJECT_REF_ERROR = (
    "a Ray object reference (ray.ObjectRef) is valid only while the process that created it is alive, so the group "
    "would store a dangling reference. Store the value itself, ray.get(reference), or write a large value to a file "
    "and store its path"
)
_RETURNED_REF_ERROR = (
    "a command or query returned a Ray object reference (ray.ObjectRef), which cannot be used outside the node that "
    "ran it. Return the value itself, and call ray.put in the caller"
)


def refused_reference() -> ray.ObjectRef:
    """Return what the caller gets for an ObjectRef in a result: a reference whose ``ray.get`` raises BadCall.

    The call itself succeeds, because its caller may not need the reference. Stored results contain this name.
    """
    warn_once(_RETURNED_REF_ERROR)
    if not ray.is_initialized():  # `ray.put` would start a cluster
        return ray.ObjectRef.nil()
    return ray.put(RayTaskError("rayraft", _RETURNED_REF_ERROR, BadCall(_RETURNED_REF_ERROR)))


class GetTimeout(CommandTimeout, GetTimeoutError):  # type: ignore[misc]
    """The timeout of `rayraft.get` has passed. Code that was written for ``ray.get`` catches it too."""

    def __reduce__(self) -> tuple[Any, ...]:
        return CommandTimeout, self.args, vars(self)  # the receiver may not have Ray


def _get(references: Any, timeout_s: float | None) -> Any:
    try:
        return ray.get(references, timeout=timeout_s)
    except GetTimeoutError as error:
        if isinstance(error, RayTaskError):  # the task raised it
            raise
        raise GetTimeout("an ObjectRef was not ready within the timeout. Its task continues: wait again") from None


def _actor_key(handle: ActorHandle) -> bytes:
    """Return the actor's ID, which also appears in the string form of its handle."""
    return str(private.actor_id(handle)).encode()


_ACTOR_HANDLE = ForeignClass("an actor handle", "the actor's name, and look it up with ray.get_actor(name)", _actor_key)


def _placement_group_exists(group: PlacementGroup) -> bool:
    return bool(placement_group_table(group))


def register_ray_types() -> None:
    """Register Ray's object types with the call encoder."""
    # Ray itself pickles a script's classes for its workers, such as that of a durable actor.
    private.register_reducers(FUNCTOOLS_REDUCERS)
    reject_argument_type(ray.ObjectRef, _OBJECT_REF_ERROR)
    reject_argument_type(ray.ObjectRefGenerator, _OBJECT_REF_ERROR)
    ResultPickler.dispatch_table[ray.ObjectRef] = lambda _: (refused_reference, ())
    ray_references.types = ray.ObjectRef, ray.ObjectRefGenerator, *private.compiled_graph_types()
    ray_references.get = _get
    ray_references.timeout_error = GetTimeout
    register_foreign_type(ActorHandle, _ACTOR_HANDLE)
    name = "its name, and look it up with ray.util.get_placement_group(name)"
    register_foreign_type(
        PlacementGroup,
        ForeignClass("a placement group", name, lambda group: group.id.binary(), _placement_group_exists),
    )


def register_ray_client_types() -> None:
    """Register the equivalent Ray Client types with the call encoder."""
    reference_type, handle_type = private.client_types()
    reject_argument_type(reference_type, _OBJECT_REF_ERROR)
    register_foreign_type(handle_type, _ACTOR_HANDLE)


register_ray_types()
