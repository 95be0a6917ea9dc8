"""Declare how an object is split by key."""

from collections.abc import Callable
from typing import Any

from rayraft.errors import BadCall, BadConfiguration
from rayraft.machine.disk.disk_dict import DiskDict

_BY_KEY_ATTRIBUTE = "__rayraft_by_key__"


def by_key[Class: type](*attributes: str) -> Callable[[Class], Class]:
    """Declare which attributes of a class are dicts, sets or DiskDicts partitioned by key.

    ```python
    @rayraft.by_key("money")
    class Bank:
        def __init__(self):
            self.money = {}
    ```

    `rayraft.start(..., shards=4)` shards an object by key. Its keyed commands may change only these attributes, and
    those that ``__rayraft_split__`` returns. In ``handle.cluster.reshard``, a row moves with its own key, or with the
    first item of a tuple.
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
