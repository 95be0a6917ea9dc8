"""Notice data that a snapshot would omit: the items of a global or class attribute that cannot be saved as a whole.

An item that cannot be pickled itself, such as a connection, belongs to the process, and so does None in its place.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from queue import Queue
from typing import Any

from rayraft.machine.code.modules import Overlay
from rayraft.machine.code.variables import Variable, names_used_by, one_per_attribute
from rayraft.machine.hashing.content import content_digest

# By the ID of a variable's holder, and its name. Versions of a class share the modules whose source is the same.
_first_digests_in_process: dict[tuple[int, str], tuple[Variable, bytes | None]] = {}


class UnsavedItems:
    """The containers among some variables, with digests of their first items."""

    def __init__(
        self, cls: type, overlay: Overlay | None, variables: Collection[Variable], is_data: Callable[[Any], bool]
    ) -> None:
        """Without an ``overlay``, the variables are those of a test, and outlast the object."""
        self._is_data = is_data
        self._first: list[tuple[Variable, bytes | None]] = []
        if overlay is None or not variables:
            return
        rebuilt = names_used_by(cls, overlay, "__setstate__")
        for variable in one_per_attribute(variables):
            identity = id(variable.holder), variable.name
            if identity not in _first_digests_in_process:
                _first_digests_in_process[identity] = variable, self._digest(variable.read())
            if variable.name not in rebuilt:
                self._first.append(_first_digests_in_process[identity])

    def _digest(self, container: Any) -> bytes | None:
        """Hash the items that could be saved. Return None for anything but a container."""
        kind = type(container)
        if not issubclass(kind, (dict, list, set, deque, Queue)):
            return None
        with suppress(Exception):  # this runs the container's own methods
            values = container.queue if issubclass(kind, Queue) else container
            items = values.items() if issubclass(kind, dict) else ((None, value) for value in values)
            present = [item for item in items if item[1] is not None]
            data = present if self._is_data(present) else [*filter(self._is_data, present)]
            if issubclass(kind, dict):
                return content_digest(dict(data))
            return content_digest(set(data) if issubclass(kind, set) else data)
        return None

    def changed_names(self, saved: Collection[Any]) -> list[str]:
        """Return the variables whose items have changed, although they are not among the ``saved`` values."""
        saved_ids = set(map(id, saved))
        for value in saved:
            if type(value) is dict:  # it may be the attributes of an instance
                saved_ids.update(map(id, value.values()))
        return sorted(
            variable.name
            for variable, first in self._first
            if first and id(variable.read()) not in saved_ids and self._digest(variable.read()) not in (first, None)
        )


def describe_unsaved(cls: type, names: Iterable[str]) -> str:
    return (
        f"{cls.__name__} has changed the items of {', '.join(names)}, but that global or class attribute cannot be "
        "saved, because it is a blocking queue or also holds something like a connection or a handle. Keep the data "
        "in an attribute of self, and the rest in a variable with another name"
    )
