"""Take a part of an object out, by its keys, and put it into another object of the same class."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeVar

from rayraft.errors import BadCall, BadConfiguration

Class = TypeVar("Class", bound=type)
_ATTRIBUTES = "__rayraft_by_key__"


def by_key(*attributes: str) -> Callable[[Class], Class]:
    """Say which attributes of a class are dictionaries by key, or sets of keys.

    ```python
    @rayraft.by_key("money")
    class Bank:
        def __init__(self):
            self.money = {}
    ```

    `rayraft.start(..., shards=4)` spreads an object over groups by its keys. With this mark the keys can go to other
    groups later: see ``handle.cluster.reshard``.
    """
    if not attributes or not all(isinstance(name, str) for name in attributes):
        raise BadConfiguration(f'by_key takes names of attributes, as in @rayraft.by_key("money"), not {attributes!r}')

    def mark(cls: Class) -> Class:
        setattr(cls, _ATTRIBUTES, attributes)
        return cls

    return mark


def check_parts(cls: type) -> None:
    """Raise BadConfiguration if parts of such an object cannot go to other groups."""
    if not hasattr(cls, _ATTRIBUTES) and not hasattr(cls, "__rayraft_leave__"):
        raise BadConfiguration(
            f"no part of a {cls.__name__} can go to another group: say which of its attributes are dictionaries by "
            'key, as in @rayraft.by_key("items") above the class, and upgrade the object to that'
        )


def keys_of(obj: Any) -> Collection[Any]:
    """Return all keys of which the object has something."""
    if hasattr(obj, "__rayraft_keys__"):
        found: Collection[Any] = obj.__rayraft_keys__()
        return found
    return dict.fromkeys(key for name in _names(obj) for key in getattr(obj, name))


def present(obj: Any, keys: Iterable[Any]) -> dict[Any, None]:
    """Return those keys of which the object has something."""
    if hasattr(obj, "__rayraft_keys__"):
        held = obj.__rayraft_keys__()
        return {key: None for key in keys if key in held}
    parts = [getattr(obj, name) for name in _names(obj)]
    return {key: None for key in keys if any(key in part for part in parts)}


def extract_keys(obj: Any, keys: Iterable[Any]) -> Any:
    """Remove what the object has of these keys, and return it for `insert_keys`."""
    if hasattr(obj, "__rayraft_leave__"):
        return obj.__rayraft_leave__(keys)
    part: dict[str, Any] = {}
    for name in _names(obj):
        held = getattr(obj, name)
        if isinstance(held, dict):
            part[name] = {key: held.pop(key) for key in keys if key in held}
        else:
            part[name] = [key for key in keys if key in held]
            held.difference_update(part[name])
    return part


def insert_keys(obj: Any, part: Any) -> None:
    """Add what `extract_keys` has returned."""
    if hasattr(obj, "__rayraft_join__"):
        obj.__rayraft_join__(part)
        return
    for name, items in part.items():
        getattr(obj, name).update(items)


def _names(obj: Any) -> tuple[str, ...]:
    names: tuple[str, ...] = getattr(type(obj), _ATTRIBUTES, ())
    for name in names:
        if not isinstance(getattr(obj, name, None), (dict, set)):
            raise BadCall(f"{type(obj).__name__}.{name} is neither a dictionary nor a set, as by_key says")
    return names
