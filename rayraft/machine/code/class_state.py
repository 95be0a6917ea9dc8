"""Track the state that commands keep in attributes of the class (`balance = {}` in its body), not of the object.

Such an attribute belongs to no object, so pickle leaves it out. A node has only one object of the class, so its
snapshots include these attributes.
"""

from __future__ import annotations

import ast
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple, TypeAlias

import cloudpickle

from rayraft.machine.code.functions import source_of
from rayraft.machine.code.travelling import dumps_visiting
from rayraft.machine.digest import digest_of
from rayraft.machine.guard import SIZED
from rayraft.machine.marks import marked_methods
from rayraft.versions import pickled_as

Key: TypeAlias = tuple[str, str]  # the class that has the attribute, and its name
_LARGE = 1 << 20  # bytes of a pickled value; of a larger one no copy is kept in memory
_SHORT = 60
_KINDS = (dict, list, set, deque, OrderedDict)
# The methods that change a container: all but those that immutable containers have too.
_CHANGES = {name for kind in _KINDS for name in dir(kind) if not name.startswith("__")} - {
    *dir(tuple), *dir(frozenset), *dir(MappingProxyType), "fromkeys", "maxlen"
}  # fmt: skip


@pickled_as("rayraft.machine.class_state")
class WithClassState(NamedTuple):
    """Replaces the state in a snapshot when attributes of the class have changed since the class was made."""

    attributes: dict[Key, Any]
    state: Any


class Original(NamedTuple):
    digest: bytes
    pickled: bytes  # empty for a large value


class ClassState:
    """The attributes of a class that hold data, with their values from before its first object was made."""

    def __init__(self, cls: type, *, empty: bool = False) -> None:
        """``empty`` says that the class is known to have no such attributes."""
        self._cls = cls
        self._originals: dict[Key, Original] = {}
        for key, value in () if empty else _data_of(cls):
            try:
                pickled = cloudpickle.dumps(value)
                self._originals[key] = Original(digest_of(value), pickled if len(pickled) <= _LARGE else b"")
            except Exception:  # a lock or a connection cannot be saved
                continue

    def changed(self) -> dict[Key, Any]:
        """Return the attributes whose values have changed since then, as far as they can be saved."""
        if not self._originals:
            return {}
        return {
            key: value
            for key, value in _data_of(self._cls)
            if key in self._originals and self._can_be_saved(value) and digest_of(value) != self._originals[key].digest
        }

    @property
    def originals(self) -> dict[str, Any]:
        """The original values by name, without the large ones."""
        return {name: cloudpickle.loads(item.pickled) for (_, name), item in self._originals.items() if item.pickled}

    def inherit(self, attributes: Mapping[Key, Any]) -> None:
        """Take the values from another version of the class, for the attributes that this version has too."""
        values = {name: value for (_, name), value in attributes.items()}
        self.replace({key: values[key[1]] for key in self._originals if key[1] in values})

    def _can_be_saved(self, value: Any) -> bool:
        def refuse_own_objects(obj: Any) -> None:
            if type(obj) is self._cls:  # a list of all of them, say, would save the whole state a second time
                raise TypeError

        try:
            dumps_visiting(value, refuse_own_objects)
        except Exception:
            return False
        return True

    def replace(self, attributes: Mapping[Key, Any]) -> None:
        """Set these attributes, and give all others their original values."""
        if not self._originals and not attributes:
            return
        changed = self.changed()
        for base in self._cls.__mro__:
            for name in list(vars(base)):
                key = (base.__qualname__, name)
                if key in attributes:
                    setattr(base, name, attributes[key])
                elif key in changed and self._originals[key].pickled:
                    setattr(base, name, cloudpickle.loads(self._originals[key].pickled))


def _data_of(cls: type) -> Iterator[tuple[Key, Any]]:
    for base in cls.__mro__:
        for name, value in vars(base).items():
            code = isinstance(value, (type, ModuleType)) or hasattr(type(value), "__get__")
            if not code and not (name.startswith("__") and name.endswith("__")):
                yield (base.__qualname__, name), value


# --- what the code shows ----------------------------------------------------------------------------------------------


def class_state_warning(cls: type) -> str:
    """Return a warning about containers of the class that its commands change; empty if none, or without source."""
    changed = _changed_by_methods(cls)
    return explain(cls, changed) if changed else ""


def explain(cls: type, changed: Mapping[str, Any]) -> str:
    """Say what is wrong with these attributes, and give the lines that repair it."""
    lines = "".join(f"\n        self.{name} = {_written(value)}" for name, value in changed.items())
    return (
        f"{cls.__name__} keeps state in an attribute of the class ({', '.join(changed)}), not of the object. The nodes "
        f"do not compare such state. Create it in __init__ instead:\n    def __init__(self):{lines}"
    )


def _written(value: Any) -> str:
    if isinstance(value, defaultdict):
        return f"defaultdict({getattr(value.default_factory, '__name__', '...')})"
    text = repr(value)
    return text if len(text) <= _SHORT else f"{type(value).__name__}(...)"


def _changed_by_methods(cls: type) -> dict[str, Any]:
    """Return the containers of the class that its methods change, with their values.

    Only what is certain counts, because most attributes of a class are constants.
    """
    containers = {name: value for (_, name), value in reversed([*_data_of(cls)]) if type(value) in SIZED}
    queries = {name for name, mark in marked_methods(cls).items() if not mark.is_command}
    members = [item for base in cls.__mro__ for item in vars(base).items()] if containers else []
    functions = [member for name, member in members if isinstance(member, FunctionType) and name not in queries]
    changed: set[str] = set()  # as by `x.name[key] = …`, `del x.name[key]` and `x.name.append(…)`
    own: set[str] = set()  # attributes that objects set for themselves
    for node in (node for function in functions for node in ast.walk(source_of(function))):
        container: ast.AST | None = None
        if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
            container = node.value
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _CHANGES:
            container = node.func.value
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and isinstance(node.value, ast.Name):
            own.add(node.attr)
        if isinstance(container, ast.Attribute):
            changed.add(container.attr)
    return {name: value for name, value in containers.items() if name in changed - own}
