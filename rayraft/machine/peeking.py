"""A node's side of `rayraft.peek`."""

from collections.abc import Callable
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.checks.query_check import QueryCheck
from rayraft.machine.code.variable_rollback import VariableCheckpoint
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.recursion import dump_object
from rayraft.machine.pickling.unpickling import load_object
from rayraft.machine.round_trips import loading_copy


def peek_at(instance: Instance, check: QueryCheck, function: Callable[[Any], Any] | None) -> tuple[Any, ...]:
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
    if check.is_disposable and function is not None:  # the fork has made the copy
        with loading_copy(instance.services):
            return (function(instance.obj),)
    variables = VariableCheckpoint(instance.rolled_back_variables)  # the copy shares its class and globals
    check.is_reading_state = True
    try:
        state = dump_object(instance.obj)
        with loading_copy(instance.services):
            copy = load_object(instance.cls, state)
            del state
            check.is_reading_state = False
            return (copy if function is None else function(copy),)
    finally:
        check.is_reading_state = False
        variables.roll_back()
