"""A node's side of `rayraft.peek`."""

from collections.abc import Callable
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.variable_rollback import VariableCheckpoint
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.recursion import dump_object
from rayraft.machine.pickling.unpickling import load_object
from rayraft.machine.round_trips import loading_copy


def peek_at(instance: Instance, function: Callable[[Any], Any] | None) -> tuple[Any, ...]:
    """Return a tuple with the function's result on a copy of the object, or with the copy.

    A client may move this query into the log, together with one that writes. The function must not run there, since
    nothing requires it to be deterministic. The tuple is then empty, and the client asks again.
    """
    if APPLY_CONTEXT.services is not None:
        return ()
    if instance.is_built_in:
        raise BadCall(
            f"peek works on your own classes, not on a {instance.cls.__name__}. Read a KeyValue with "
            "dict(rayraft.iterate(handle)), and a Coordinator with `rayraft locks`, `rayraft jobs` or `rayraft flows`"
        )
    state = dump_object(instance.obj)
    variables = VariableCheckpoint(instance.rolled_back_variables)  # the copy shares its class and globals
    try:
        with loading_copy(instance.services):
            copy = load_object(instance.cls, state)
            del state
            return (copy if function is None else function(copy),)
    finally:
        variables.roll_back()
