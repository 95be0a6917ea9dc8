"""Keep a script's classes the same in results that pass through Ray's tasks and actors.

A task has only the classes that its code mentions. For any other class in a result it builds a copy, which Ray would
deliver to the script as a new class. So the receiver of a copy's instances chooses their class as for a result.
"""

from functools import cache
from operator import call
from typing import Any

from rayraft.machine.pickling.by_value import dumps_without_source, reduce_with_slots
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.reducers import reduce_value
from rayraft.machine.pickling.unpickling import class_copy_listeners, delivered_classes, loads_result
from rayraft.ray import private


def load_class(pickled: bytes) -> Any:
    """Return this process's class for another's copy. Loading it through this module also finds a task's classes."""
    return loads_result(pickled)


@cache  # a pickle then has the class once, however many instances it has
def _stand_in(copy: type) -> Deferred:
    return Deferred(load_class, dumps_without_source(copy))


def _reduce_instance(instance: Any) -> Any:
    """Reduce an instance as usual, but with a stand-in for its class, because Ray lets no reducer see a class."""
    copy = type(instance)
    reduced = reduce_value(instance)
    if reduced is NotImplemented:
        reduced = reduce_with_slots(instance)
    if isinstance(reduced, str):
        return reduced
    make, arguments, *contents = reduced
    parts = tuple(_stand_in(copy) if part is copy else part for part in (make, *arguments))
    return call, parts, *contents


def _forward_as_result(copy: type) -> None:
    private.register_default_reducer(copy, _reduce_instance)


# On import, because a task that only receives such instances loads nothing else of rayraft's Ray code.
delivered_classes.append(private.classes_pickled_by_value)
class_copy_listeners.append(_forward_as_result)
