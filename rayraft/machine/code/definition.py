"""The definition of a script class, which decides whether two copies of it are the same class.

A client computes a class's stamp when it first sends the class, and then sends it as an attribute. So every node gets
the same definition, however the class changes later. Nodes compute the stamp of a class from an earlier release.
Stamps are stored in logs and snapshots: changing how they are computed makes stored instances unequal to new ones.

Closures and globals, including enums, do not count. They can differ between two runs of an unchanged script, and
earlier releases ignore them, so counting them loses stored keys and makes replicas diverge in a rolling upgrade.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

from rayraft.machine.arguments import PLAIN_TYPES
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code import cloudpickle_private
from rayraft.machine.code.fingerprint import bytecode_fingerprint
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.functions import underlying_functions
from rayraft.machine.digest import digest_of

ClassDefinition: TypeAlias = tuple[Any, ...]
STAMP_ATTRIBUTE = "__rayraft_definition__"  # holds the stamp, and an empty tuple that the stored format requires
# A class's stamp and ID. If threads race to add them, the first entry wins.
_first_sent: Callable[[type], list[tuple[bytes, str]]] = cache_per_class(lambda cls: [])


def with_stamp(cls: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Add a class's stamp to cloudpickle's reduction of it.

    A new stamp gets a new class ID: nodes recognize a class by its ID, which other processes may have inherited.
    """
    make, (*arguments, class_id, extra), state, *rest = reduced
    if not (sent := _first_sent(cls)):
        sent.append((_stamp_of(cls), class_id if STAMP_ATTRIBUTE in vars(cls) else os.urandom(16).hex()))
    stamp, class_id = sent[0]
    cloudpickle_private.add_class_id(cls, class_id)
    if not state[0].get("_is_protocol"):  # `isinstance` would require the attribute
        state[0][STAMP_ATTRIBUTE] = stamp, ()
    return make, (*arguments, class_id, extra), state, *rest


def resolve_namesakes(classes: list[tuple[type, bool]]) -> bool:
    """Give the classes of one call distinct definitions or else one ID, and return whether the call has changed.

    Each class comes with whether an earlier call has sent it. Nodes have merged such classes already, but new ones
    come from a factory. Otherwise a call's effect would depend on the IDs that each node remembers.
    """
    if len({cls.__name__ for cls, _ in classes}) == len(classes):
        return False
    groups: dict[Any, list[tuple[type, bool]]] = {}
    for cls, is_known in classes:
        if (definition := definition_of(cls, {})) is not None:
            # The methods of a dataclass with slots refer to a namesake without them.
            groups.setdefault((definition, "__slots__" in vars(cls)), []).append((cls, is_known))
    changes: list[tuple[type, tuple[bytes, str]]] = []
    for group in groups.values():
        new = [cls for cls, is_known in group if not is_known and STAMP_ATTRIBUTE not in vars(cls)][:-1]
        first, *merged = (cls for cls, _ in group if not any(cls is each for each in new))
        changes += [(cls, (os.urandom(8), os.urandom(16).hex())) for cls in new]
        changes += [(cls, _first_sent(first)[0]) for cls in merged if _first_sent(cls)[0] != _first_sent(first)[0]]
    for cls, sent in changes:
        _first_sent(cls)[0] = sent
    return bool(changes)


def was_sent(cls: type) -> bool:
    return bool(_first_sent(cls))


def definition_of(cls: type, shipped: Mapping[ModuleAndName, type]) -> ClassDefinition | None:
    """Return None if the class cannot be compared. ``shipped`` classes count only by name, as upgrades change them."""
    stamps = [_stamp_of(each) for each in _ancestry(cls) if each is cls or shipped.get(_name(each)) is None]
    names = cls.__qualname__, *map(_name, (cls, *cls.__bases__)), *getattr(cls, "_member_names_", ())
    return (*names, *stamps) if all(stamps) else None


def _name(cls: type) -> ModuleAndName:
    return cls.__module__, cls.__name__


def _is_by_value(value: type | FunctionType) -> bool:
    return value.__module__ != "builtins" and not cloudpickle_private.should_pickle_by_reference(value)


def _ancestry(cls: type) -> list[type]:
    """Return a class, and those of its bases and metaclasses that are pickled with it."""
    metaclass: type = type(cls)
    return [cls, *filter(_is_by_value, (*cls.__mro__[1:], *metaclass.__mro__))]


def _stamp_of(cls: type) -> bytes:
    if STAMP_ATTRIBUTE in vars(cls):
        return bytes(vars(cls)[STAMP_ATTRIBUTE][0])
    if sent := _first_sent(cls):
        return sent[0][0]
    try:
        return _body_digest(cls)
    except Exception:  # an argument's default may be anything
        return b""


def _attributes(cls: type) -> dict[str, Any]:
    """Return the attributes that a class and its unpickled copies have in common."""
    attributes = cloudpickle_private.extract_class_dict(cls)
    return {
        name: value
        for name, value in sorted(attributes.items())
        if not (name.startswith("_") and name.endswith("_"))
        or (name not in ("__annotate_func__", "_generate_next_value_") and any(underlying_functions(value)))
    }


def _body_digest(cls: type) -> bytes:
    attributes = _attributes(cls)
    # Since Python 3.14, a copy has the annotations only if something has read them.
    fields = [*vars(cls).get("__annotations__", ())] if sys.version_info < (3, 14) else []
    members = {member._name_: member._value_ for member in cls} if issubclass(cls, Enum) else {}
    scalars = {name: value for name, value in attributes.items() if type(value) in PLAIN_TYPES}
    methods = [(name, each) for name, value in attributes.items() for each in underlying_functions(value)]
    return digest_of(_portable([fields, members, scalars, methods]))[:8]


def _portable(value: Any, enclosing: tuple[int, ...] = ()) -> Any:
    """Return a value to hash that is the same for a copy, whose classes have lost their enclosing scopes."""
    cls, path = type(value), (*enclosing, id(value))
    if cls in PLAIN_TYPES:
        return value
    if id(value) in enclosing:
        return None
    if isinstance(value, (type, ModuleType)):
        return value.__name__
    if isinstance(value, Enum):
        return cls.__name__, value._name_
    if isinstance(value, FunctionType):
        if not _is_by_value(value):
            return value.__module__, value.__qualname__
        defaults = _portable([value.__defaults__, value.__kwdefaults__], path)
        return bytecode_fingerprint(value.__code__, value.__doc__), defaults
    if isinstance(value, (set, frozenset)):
        return sorted(digest_of(_portable(item, path)) for item in [*value])
    if isinstance(value, dict):  # its order may come from a set
        return sorted(digest_of(_portable(item, path)) for item in [*value.items()])
    if isinstance(value, (list, tuple)):
        return [_portable(item, path) for item in value]
    if _is_by_value(cls):
        slots = [getattr(value, name, None) for name in getattr(cls, "__slots__", ()) if not name.startswith("__")]
        return cls.__name__, _portable(slots or getattr(value, "__dict__", None), path)
    return value
