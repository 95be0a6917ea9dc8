"""Declare how an object is split by key, and split it as older versions did (`rayraft.machine.sharding.commands`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, TypeVar

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.disk.disk_dict import DiskDict, keys_across_commands

Class = TypeVar("Class", bound=type)
_BY_KEY_ATTRIBUTE = "__rayraft_by_key__"


def by_key(*attributes: str) -> Callable[[Class], Class]:
    """Declare which attributes of a class are dicts, sets or DiskDicts partitioned by key.

    ```python
    @rayraft.by_key("money")
    class Bank:
        def __init__(self):
            self.money = {}
    ```

    `rayraft.start(..., shards=4)` shards an object by key. This decorator lets the keys move between shards later. See
    ``handle.cluster.reshard``. A row moves with its own key, or with the first item of a tuple.
    """
    if not attributes or not all(isinstance(name, str) for name in attributes):
        raise BadConfiguration(f'by_key takes attribute names, as in @rayraft.by_key("money"), not {attributes!r}')

    def mark(cls: Class) -> Class:
        setattr(cls, _BY_KEY_ATTRIBUTE, attributes)
        return cls

    return mark


def check_reshardable(cls: type) -> None:
    """Raise BadConfiguration if the keys of ``cls`` cannot move between shards."""
    if not hasattr(cls, _BY_KEY_ATTRIBUTE) and not hasattr(cls, "__rayraft_leave__"):
        raise BadConfiguration(
            f"{cls.__name__} cannot be resharded. Declare which attributes are partitioned by key, for example with "
            '@rayraft.by_key("items") on the class, and upgrade the object'
        )


def all_object_keys(obj: Any) -> Iterator[Any]:
    """Iterate over the keys for which the object holds data, possibly with duplicates. Commands may run meanwhile."""
    if hasattr(obj, "__rayraft_keys__"):
        parts = [obj.__rayraft_keys__()]
    else:
        parts = [getattr(obj, name) for name in partitioned_attributes(obj)]
    return chain(*(keys_across_commands(part) if isinstance(part, DiskDict) else list(part) for part in parts))


def existing_keys(obj: Any, keys: Iterable[Any]) -> dict[Any, None]:
    """Return those of ``keys`` for which the object holds data."""
    if hasattr(obj, "__rayraft_keys__"):
        held = obj.__rayraft_keys__()
        return {key: None for key in keys if key in held}
    parts = [getattr(obj, name) for name in partitioned_attributes(obj)]
    return {key: None for key in keys if any(key in part for part in parts)}


def extract_keys(obj: Any, keys: Iterable[Any]) -> Any:
    """Remove the object's data for ``keys`` and return it for `insert_keys`."""
    if hasattr(obj, "__rayraft_leave__"):
        return obj.__rayraft_leave__(keys)
    part: dict[str, Any] = {}
    for name in partitioned_attributes(obj):
        held = getattr(obj, name)
        if isinstance(held, (dict, DiskDict)):
            part[name] = {key: held.pop(key) for key in keys if key in held}
        else:
            part[name] = [key for key in keys if key in held]
            held.difference_update(part[name])
    return part


def insert_keys(obj: Any, part: Any) -> None:
    """Add the data from `extract_keys` to the object."""
    if hasattr(obj, "__rayraft_join__"):
        obj.__rayraft_join__(part)
        return
    for name, items in part.items():
        getattr(obj, name).update(items)


def declared_attributes(cls: type) -> tuple[str, ...]:
    """Return the attributes that `by_key` lists."""
    return tuple(dict.fromkeys(getattr(cls, _BY_KEY_ATTRIBUTE, ())))


def partitioned_attributes(obj: Any) -> tuple[str, ...]:
    """Return the attributes that `by_key` lists. Raise BadCall if one has the wrong type."""
    names = declared_attributes(type(obj))
    for name in names:
        if not isinstance(getattr(obj, name, None), (dict, set, DiskDict)):
            raise BadCall(f"{type(obj).__name__}.{name} is listed in by_key but is not a dict, a set or a DiskDict")
    return names
