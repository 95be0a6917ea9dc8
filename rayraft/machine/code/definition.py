"""The stamp of a script class, by which entries before `DEFINITION_RULES` recognize two copies as the same class.

A client computes a class's stamp when it first sends the class, and then sends it as an attribute. So every node gets
the same definition, however the class changes later. Nodes compute the stamp of a class in an old log.
Stamps are stored in logs and snapshots: changing how they are computed makes stored instances unequal to new ones.

Closures and globals, including enums, do not count. They can differ between two runs of an unchanged script, and
stored stamps ignore them, so counting them loses stored keys and makes replicas diverge in a rolling upgrade.
"""

import os
from collections.abc import Callable, Mapping
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any

from rayraft.formats.stored_names import stored_name
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.class_parts import is_by_value
from rayraft.machine.code.fingerprint import bytecode_fingerprint
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.functions import closure_values, underlying_functions
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PLAIN_TYPES

type ClassDefinition = tuple[Any, ...]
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
    if state[0].get(
        "__pydantic_complete__"
    ):  # only an incomplete model needs the local variables around its definition
        state[0]["__pydantic_parent_namespace__"] = None
    return make, (*arguments, class_id, extra), state, *rest


def resolve_namesakes(classes: list[tuple[type, bool]]) -> bool:
    """Give the classes of one call distinct stamps or else one ID, and return whether the call has changed.

    Otherwise its effect would depend on the IDs that each node remembers. Each class comes with whether an earlier
    call has sent it.
    """
    if len({cls.__name__ for cls, _ in classes}) == len(classes):
        return False
    groups: dict[Any, list[tuple[type, bool]]] = {}
    for cls, is_known in classes:
        if (definition := definition_of(cls, {})) is not None and (sent := _first_sent(cls)):
            # The methods of a dataclass with slots refer to a namesake without them.
            groups.setdefault((definition, sent[0][0], "__slots__" in vars(cls)), []).append((cls, is_known))
    return any([_resolve_group(group) for group in groups.values()])  # noqa: C419  # every group must be resolved


def _resolve_group(group: list[tuple[type, bool]]) -> bool:
    """A factory's classes stay apart. A notebook cell that runs again creates the class that nodes already have."""
    keeper, is_known = next((each for each in group if each[1]), group[-1])
    others = [cls for cls, _ in group if _first_sent(cls)[0] != _first_sent(keeper)[0]]
    variants: list[bytes] = []
    for cls in others:
        variants.append(variant := _variant_digest(cls))
        if is_known and variant == _variant_digest(keeper):
            _first_sent(cls)[0] = _first_sent(keeper)[0]
        else:
            stamp = digest_of((_first_sent(cls)[0][0], variant, variants.count(variant)))[:8]
            _first_sent(cls)[0] = stamp, os.urandom(16).hex()
    return bool(others)


def _variant_digest(cls: type) -> bytes:
    """Hash what a factory may have given a class: its attributes, and the closures of its methods."""
    attributes = _attributes(cls)
    functions, closures = [each for value in attributes.values() for each in underlying_functions(value)], []
    for function in functions:  # grows during iteration
        closures.append(values := closure_values(function))
        functions += [each for each in values.values() if isinstance(each, FunctionType) and each not in functions]
    try:
        return digest_of(_portable([attributes, closures]))
    except Exception:  # a closure may hold anything
        return os.urandom(8)


def was_sent(cls: type) -> bool:
    return bool(_first_sent(cls))


def definition_of(cls: type, shipped: Mapping[ModuleAndName, type]) -> ClassDefinition | None:
    """Return None if the class cannot be compared. ``shipped`` classes count only by name, as upgrades change them."""
    stamps = [_stamp_of(each) for each in _ancestry(cls) if each is cls or shipped.get(_name(each)) is None]
    names = cls.__qualname__, *map(_name, (cls, *cls.__bases__)), *getattr(cls, "_member_names_", ())
    return (*names, *stamps) if all(stamps) else None


def _name(cls: type) -> ModuleAndName:
    return cls.__module__, cls.__name__


def _ancestry(cls: type) -> list[type]:
    """Return a class, and those of its bases and metaclasses that are pickled with it."""
    metaclass: type = type(cls)
    return [cls, *filter(is_by_value, (*cls.__mro__[1:], *metaclass.__mro__))]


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
    members = {member._name_: member._value_ for member in cls} if issubclass(cls, Enum) else {}
    scalars = {name: value for name, value in attributes.items() if type(value) in PLAIN_TYPES}
    methods = [(name, each) for name, value in attributes.items() for each in underlying_functions(value)]
    return digest_of(_portable([[], members, scalars, methods]))[:8]  # stored stamps include the empty list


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
        if not is_by_value(value):
            return stored_name(value.__module__, value.__qualname__)
        defaults = _portable([value.__defaults__, value.__kwdefaults__], path)
        return bytecode_fingerprint(value.__code__, value.__doc__), defaults
    if isinstance(value, (set, frozenset)):
        return sorted(digest_of(_portable(item, path)) for item in [*value])
    if isinstance(value, dict):  # its order may come from a set
        return sorted(digest_of(_portable(item, path)) for item in [*value.items()])
    if isinstance(value, (list, tuple)):
        return [_portable(item, path) for item in value]
    if is_by_value(cls):
        slots = [getattr(value, name, None) for name in getattr(cls, "__slots__", ()) if not name.startswith("__")]
        return cls.__name__, _portable(slots or getattr(value, "__dict__", None), path)
    return value
