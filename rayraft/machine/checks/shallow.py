"""A cheap view of an object: its attributes, and the sizes of those that are containers.

A command undoes its guard's changes with this, so logs replay only as long as it behaves the same.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any, NamedTuple

_CONTAINER_TYPES = frozenset({dict, list, set, bytearray, defaultdict, OrderedDict, Counter, deque})


class ShallowSnapshot(NamedTuple):
    attributes: dict[str, Any]
    containers: list[Any]
    sizes: list[int]

    def changed_attributes(self, attributes: dict[str, Any]) -> list[str]:
        """Return the names of the attributes that were added, removed, replaced or resized."""
        held = self.attributes
        grown = {id(item) for item, size in zip(self.containers, self.sizes, strict=True) if len(item) != size}
        names = [name for name, value in held.items() if attributes.get(name, self) is not value or id(value) in grown]
        return names + [name for name in attributes if name not in held]

    def restore(self, attributes: dict[str, Any]) -> None:
        """Restore the attributes and drop the newest items of grown containers. Other changes inside them remain."""
        attributes.clear()
        attributes.update(self.attributes)
        for container, size in zip(self.containers, self.sizes, strict=True):
            if isinstance(container, dict):
                while len(container) > size:
                    container.popitem()
            elif isinstance(container, (list, bytearray)):
                del container[size:]


def take_shallow_snapshot(attributes: dict[str, Any]) -> ShallowSnapshot:
    containers = [value for value in attributes.values() if type(value) in _CONTAINER_TYPES]
    return ShallowSnapshot(attributes.copy(), containers, [*map(len, containers)])
