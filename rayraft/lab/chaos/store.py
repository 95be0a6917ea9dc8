"""The replicated object of a chaos run: a key-value store whose lists reveal lost and duplicated commands.

The class has two versions with different state layouts. Each upgrade switches the group to the other version.
"""

from typing import Any, Final

from rayraft.machine.api.decorators import command
from rayraft.machine.keyvalue import KeyValue
from rayraft.machine.sharding.by_key import by_key


class Store(KeyValue):
    @classmethod
    def __rayraft_migrate__(cls, old: CountingStore) -> Store:
        new = cls()
        new.__setstate__(old.__getstate__()["data"])
        return new

    @command(key="key")
    def append(self, key: str, item: Any) -> int:
        """Append ``item`` to the list at ``key``, and return the new length."""
        items = (*self._data.get(key, ()), item)
        self._set(key, items)
        return len(items)


@by_key("_changes")
class CountingStore(Store):
    """The second version of `Store`, used to test upgrades. It also counts the changes to each key."""

    def __init__(self) -> None:
        super().__init__()
        self._changes: dict[str, int] = {}

    @classmethod
    def __rayraft_migrate__(cls, old: Store) -> CountingStore:
        new = cls()
        new.__setstate__({"data": old.__getstate__(), "changes": {}})
        return new

    def __getstate__(self) -> dict[str, Any]:
        return {"data": super().__getstate__(), "changes": self._changes}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state["data"])
        self._changes = state["changes"]

    def _set(self, key: str, value: Any) -> None:
        super()._set(key, value)
        self._changes[key] = self._changes.get(key, 0) + 1


STORE_CLASS_VERSIONS: Final = (
    Store,
    CountingStore,
)  # a group starts with the first version; each upgrade switches to the other
