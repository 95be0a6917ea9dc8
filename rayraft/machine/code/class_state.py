"""Track state that commands keep in class attributes, such as `balance = {}` in the class body.

Pickle omits these attributes because they belong to no instance. A node has only one instance of the class, so its
snapshots include them.
"""

from __future__ import annotations

import ast
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any, NamedTuple, TypeAlias

import cloudpickle

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.checks.outline import CONTAINER_TYPES
from rayraft.machine.code.functions import function_syntax_tree
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.by_value import pickle_with_visitor

ClassAttributeKey: TypeAlias = tuple[str, str]  # (defining class, attribute name)
_MAX_COPY_BYTES = 1 << 20  # a copy of the original value is kept in memory up to this pickled size
_MAX_REPR_CHARS = 60
_MUTABLE_TYPES = (dict, list, set, deque, OrderedDict)
# The mutating methods of containers: those that immutable containers lack.
_MUTATING_METHODS = {name for kind in _MUTABLE_TYPES for name in dir(kind) if not name.startswith("__")} - {
    *dir(tuple), *dir(frozenset), *dir(MappingProxyType), "fromkeys", "maxlen"
}  # fmt: skip


class WithClassState(NamedTuple):
    """Wraps the state in a snapshot if class attributes or globals have changed since the class was created."""

    attributes: dict[ClassAttributeKey, Any]
    state: Any


class OriginalAttributeValue(NamedTuple):
    digest: bytes
    pickled: bytes  # empty for a large value


class ClassState:
    """The data attributes of a class, with their values from before its first instance was created."""

    def __init__(self, cls: type, *, empty: bool = False) -> None:
        """``empty`` means that the class is known to have no data attributes."""
        self._cls = cls
        self._original_values: dict[ClassAttributeKey, OriginalAttributeValue] = {}
        for key, value in () if empty else _data_attributes(cls):
            try:
                pickled = cloudpickle.dumps(value)
                self._original_values[key] = OriginalAttributeValue(
                    content_digest(value), pickled if len(pickled) <= _MAX_COPY_BYTES else b""
                )
            except Exception:  # a lock or a connection cannot be saved
                continue

    def changed_attributes(self) -> dict[ClassAttributeKey, Any]:
        """Return the attributes that differ from their original values and can be saved."""
        if not self._original_values:
            return {}
        return {
            key: value
            for key, value in _data_attributes(self._cls)
            if key in self._original_values
            and self._can_be_saved(value)
            and content_digest(value) != self._original_values[key].digest
        }

    @property
    def original_values(self) -> dict[str, Any]:
        """The initial value of each class attribute, by name. Large values are omitted."""
        return {
            name: cloudpickle.loads(item.pickled) for (_, name), item in self._original_values.items() if item.pickled
        }

    def inherit_values(self, attributes: Mapping[ClassAttributeKey, Any]) -> None:
        """Adopt the values from another version of the class, for the attributes that both versions have."""
        values = {name: value for (_, name), value in attributes.items()}
        self.restore_attributes({key: values[key[1]] for key in self._original_values if key[1] in values})

    def _can_be_saved(self, value: Any) -> bool:
        def refuse_own_objects(obj: Any) -> None:
            if type(obj) is self._cls:  # a registry of instances would save the whole state twice
                raise TypeError

        try:
            pickle_with_visitor(value, refuse_own_objects)
        except Exception:
            return False
        return True

    def restore_attributes(self, attributes: Mapping[ClassAttributeKey, Any]) -> None:
        """Set the given class attributes, and reset all others to their initial values."""
        if not self._original_values and not attributes:
            return
        changed = self.changed_attributes()
        for base in self._cls.__mro__:
            for name in list(vars(base)):
                key = (base.__qualname__, name)
                if key in attributes:
                    setattr(base, name, attributes[key])
                elif key in changed and self._original_values[key].pickled:
                    setattr(base, name, cloudpickle.loads(self._original_values[key].pickled))


def _data_attributes(cls: type) -> Iterator[tuple[ClassAttributeKey, Any]]:
    for base in cls.__mro__:
        for name, value in vars(base).items():
            code = isinstance(value, (type, ModuleType)) or hasattr(type(value), "__get__")
            if not code and not (name.startswith("__") and name.endswith("__")):
                yield (base.__qualname__, name), value


# --- static analysis --------------------------------------------------------------------------------------------------


def class_state_warning(cls: type) -> str:
    """Return a warning about class-level containers that commands mutate. Empty if none, or without source."""
    changed = _containers_mutated_by_methods(cls)
    return class_state_message(cls, changed) if changed else ""


def class_state_message(cls: type, changed: Mapping[str, Any]) -> str:
    """Return a message that explains the problem with these attributes and shows the code to fix it."""
    lines = "".join(f"\n        self.{name} = {_format_value(value)}" for name, value in changed.items())
    return (
        f"{cls.__name__} keeps state in a class attribute ({', '.join(changed)}), not an instance attribute. Nodes "
        f"do not check such state for divergence. Create it in __init__ instead:\n    def __init__(self):{lines}"
    )


def _format_value(value: Any) -> str:
    if isinstance(value, defaultdict):
        return f"defaultdict({getattr(value.default_factory, '__name__', '...')})"
    text = repr(value)
    return text if len(text) <= _MAX_REPR_CHARS else f"{type(value).__name__}(...)"


def _containers_mutated_by_methods(cls: type) -> dict[str, Any]:
    """Return the class-level containers that methods mutate, with their values.

    Only definite mutations count, because most class attributes are constants.
    """
    containers = {
        name: value for (_, name), value in reversed([*_data_attributes(cls)]) if type(value) in CONTAINER_TYPES
    }
    queries = {name for name, mark in marked_methods(cls).items() if not mark.is_command}
    members = [item for base in cls.__mro__ for item in vars(base).items()] if containers else []
    functions = [member for name, member in members if isinstance(member, FunctionType) and name not in queries]
    changed: set[str] = set()  # by `x.name[key] = …`, `del x.name[key]` or `x.name.append(…)`
    own: set[str] = set()  # attributes that are assigned on instances
    for node in (node for function in functions for node in ast.walk(function_syntax_tree(function))):
        container: ast.AST | None = None
        if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load):
            container = node.value
        elif (
            isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _MUTATING_METHODS
        ):
            container = node.func.value
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and isinstance(node.value, ast.Name):
            own.add(node.attr)
        if isinstance(container, ast.Attribute):
            changed.add(container.attr)
    return {name: value for name, value in containers.items() if name in changed - own}
