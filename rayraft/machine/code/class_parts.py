"""Hash the parts of a script class as a call has pickled it: its fields, its code and the values that its code uses.

Nodes do this, so the result does not depend on the client's version. Snapshots store the hashes, so they must not
change. Other classes count by name here, and are listed in ``references``.

What only builds an instance has already run in the client, and often differs between calls, as a counter of IDs does.
So the defaults of fields do not count, nor does a class attribute that only a constructor assigns and reads. Of a
constructor only the code counts. Iterators, random generators and handles count by their type.
"""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rayraft.machine.code.fingerprint import bytecode_fingerprint
from rayraft.machine.code.functions import (
    CONSTRUCTORS,
    closure_values,
    is_generated_by_attrs,
    underlying_functions,
    used_globals,
)
from rayraft.machine.code.layout import fields_with_own_value
from rayraft.machine.code.modules import MAIN_MODULE
from rayraft.machine.code.varying_values import instance_counters, varies_without_edits
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.arguments import PLAIN_TYPES, is_flat_container
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.fidelity.constants import is_compared_by_identity, is_sentinel
from rayraft.machine.pickling.type_hints import reduce_class_by_value

# Holds the definition of a class that a group has stored. `isinstance` with a Protocol ignores names with this prefix.
DEFINITION_ATTRIBUTE = "_abc_rayraft_definition_"
_IMPLICIT_ATTRIBUTES = frozenset({"_abc_impl", "_field_defaults", "__annotate_func__", "_generate_next_value_"})
_OMITTED_PYDANTIC_OPTIONS = frozenset({"annotation", "default", "default_factory"})
_LOCAL_SCOPE = "<locals>."


class PickledClass(NamedTuple):
    """The class that was used for one in a pickle, and the attributes that the pickle has for it."""

    cls: type
    attributes: dict[str, Any]


def as_pickled(cls: type) -> PickledClass:
    _, _, (attributes, _), *_ = reduce_class_by_value(cls)
    return PickledClass(cls, attributes)


class Definition(NamedTuple):
    module: str
    qualified_name: str
    digest: bytes  # of its parts, and those of the script classes that it uses


class ClassParts:
    """The parts of a class whose pickle has these ``attributes``. Only the names and bases are read from ``cls``.

    ``sentinels`` has the objects that its code can compare by identity, such as ``MISSING = object()``, by part.
    """

    def __init__(self, cls: type, attributes: Mapping[str, Any]) -> None:
        self.qualified_name = scoped_name(cls, attributes)
        self.sentinels: dict[str, Any] = {}
        self.references: list[type] = [type(cls), *cls.__bases__]
        self._own_modules = MAIN_MODULE, cls.__module__
        self._parts: dict[str, list[Any]] = {}
        self._functions: dict[int, FunctionType] = {}  # those that were added, by ID
        self._add_layout(cls, attributes)
        omitted = fields_with_own_value(attributes) | instance_counters(attributes) | _IMPLICIT_ATTRIBUTES
        for name, member in sorted(attributes.items()):
            if name not in omitted:
                self._add_member(f"{cls.__name__}.{name}", name, member)

    def digest(self) -> bytes:
        return digest_of(self._sorted_parts())

    def differences(self, other: ClassParts) -> list[str]:
        """Return the names of the parts that are not the same in both."""
        ours, theirs = self._sorted_parts(), other._sorted_parts()
        return [name for name in sorted({*ours, *theirs}) if ours.get(name) != theirs.get(name)]

    def _sorted_parts(self) -> dict[str, str]:
        """Parts can share a name, as lambdas do, and the order in which they are found may be that of a set."""
        return {name: "".join(sorted(set(map(repr, values)))) for name, values in sorted(self._parts.items())}

    def _record(self, part: str, description: Any) -> None:
        self._parts.setdefault(part, []).append(description)

    def _add_layout(self, cls: type, attributes: Mapping[str, Any]) -> None:
        self._record("its name", (cls.__module__, self.qualified_name.rpartition(_LOCAL_SCOPE)[2]))
        self._record("its bases", [each.__name__ for each in (type(cls), *cls.__bases__)])
        self._add_value("its slots", attributes.get("__slots__"))
        self._add_value("its fields", _fields(attributes))
        if issubclass(cls, Enum):
            self._add_value("its members", [(member._name_, member._value_) for member in cls])

    def _add_member(self, part: str, name: str, member: Any) -> None:
        functions = [*underlying_functions(member)] if not isinstance(member, type) else []
        is_special = name.startswith("_") and name.endswith("_")
        if is_special:  # Python copies its own methods into an enum, and these vary between patch releases
            functions = [each for each in functions if is_by_value(each)]
        if not functions and not is_special:
            self._add_value(part, member)
        for position, function in enumerate(functions):
            if is_generated_by_attrs(function):  # its `__hash__` has a seed of the process
                self._record(part, "generated")
            elif name in CONSTRUCTORS:
                self._record(part, self._code_digest(function))
            else:
                self._record(part, (position, type(member).__name__, self._describe_function(function)))

    def _is_own(self, function: FunctionType) -> bool:
        """Return False for a wrapper that a library has made, whose code varies with the library's version."""
        return function.__globals__.get("__name__") in self._own_modules

    def _code_digest(self, function: FunctionType) -> bytes:
        return _digest_of_code(function.__code__, function.__doc__) if self._is_own(function) else b""

    def _describe_function(self, function: FunctionType) -> Any:
        """Add the values that a function uses as parts, and return a description of the function itself."""
        if not is_by_value(function):
            return function.__module__, function.__qualname__
        if id(function) not in self._functions:
            self._functions[id(function)] = function
            values = closure_values(function)
            if self._is_own(function):
                values |= used_globals(function)
            for name, value in values.items():
                self._add_value(name, value)
            if function.__defaults__ or function.__kwdefaults__:
                defaults = function.__defaults__, function.__kwdefaults__
                self._add_value(f"the defaults of {function.__name__}", defaults)
        return self._code_digest(function)

    def _add_value(self, part: str, value: Any) -> None:
        kind = type(value)
        if kind in PLAIN_TYPES and kind is not int:  # the text of an int has a size limit
            self._record(part, value)
        elif isinstance(value, type):
            self.references.append(value)
            self._record(part, ("named", value.__name__))
        elif isinstance(value, ModuleType):
            self._record(part, ("named", value.__name__))
        elif kind is FunctionType:
            self._record(part, self._describe_function(value))
        elif is_flat_container(value):  # a large table is hashed much faster as text
            self._record(part, _flat_digest(value))
        elif varies_without_edits(value):
            self._record(part, (kind.__name__, getattr(value, "__name__", "") if inspect.isroutine(value) else ""))
        else:
            self._add_object(part, value)

    def _add_object(self, part: str, value: Any) -> None:
        if is_compared_by_identity(type(value)) and is_sentinel(value):
            self.sentinels[part] = value
        try:
            self._record(part, content_digest(value))
        except Exception:  # an object's own pickling methods may raise anything
            self._record(part, type(value).__name__)
        for code in _code_in(value):  # a digest has only their names
            self._add_value(part, code)


def definitions_of(classes: list[PickledClass], parts: list[ClassParts]) -> list[Definition]:
    """Return the definition of each class of a pickle. A copy of a stored class has brought its own."""
    own_digests = [each.digest() for each in parts]
    positions = {id(pickled.cls): position for position, pickled in enumerate(classes)}
    enclosing = {
        id(member): outer.__name__
        for outer, attributes in classes
        for name, member in attributes.items()
        if isinstance(member, type) and member.__name__ == name
    }

    def define(position: int) -> Definition:
        cls, attributes = classes[position]
        if DEFINITION_ATTRIBUTE in attributes:  # commands may have changed its attributes since
            return Definition(*attributes[DEFINITION_ATTRIBUTE])
        used = [position]
        for user in used:  # grows during iteration
            used += {positions.get(id(each), position) for each in parts[user].references}.difference(used)
        name = parts[position].qualified_name
        if name == cls.__name__ and id(cls) in enclosing:
            name = f"{enclosing[id(cls)]}.{name}"
        digest = digest_of((own_digests[position], sorted({own_digests[each] for each in used})))
        return Definition(cls.__module__, name, digest)

    return [*map(define, range(len(classes)))]


def is_by_value(value: type | FunctionType) -> bool:
    """Return whether a class or function is pickled with its code."""
    return value.__module__ != "builtins" and not cloudpickle_private.should_pickle_by_reference(value)


@lru_cache(maxsize=1024)
def _digest_of_code(code: CodeType, doc: str | None) -> bytes:
    return digest_of(bytecode_fingerprint(code, doc))


def _flat_digest(container: Any) -> bytes:
    try:
        return digest_of(ascii(container))
    except ValueError:  # the text of an int has a size limit
        return digest_of(container)


def _code_in(value: Any) -> list[type | FunctionType]:
    """Return the by-value classes and functions in a value, without looking inside them."""
    items = value if type(value) in (list, tuple, set, frozenset) else (value,)
    if PLAIN_TYPES.issuperset(map(type, items)):
        return []
    found: list[type | FunctionType] = []

    def visit(obj: Any) -> tuple[Any, ...] | None:
        if not isinstance(obj, (type, FunctionType)) or not is_by_value(obj):
            return None
        found.append(obj)
        return object, ()

    with suppress(Exception):  # an object's own pickling methods may raise anything
        pickle_with_visitor(value, visit)
    return found


def _fields(attributes: Mapping[str, Any]) -> list[Any]:
    """Return the fields of a dataclass, an attrs class or a Pydantic model, with the options that no method shows."""
    fields: list[Any] = [*attributes.get("__dataclass_fields__", ())]
    for field in attributes.get("__attrs_attrs__", ()):
        fields.append((field.name, field.eq, field.eq_key, field.order, field.order_key, field.hash, field.repr))
    for name, field in attributes.get("__pydantic_fields__", {}).items():
        fields.append((name, [pair for pair in field.__repr_args__() if pair[0] not in _OMITTED_PYDANTIC_OPTIONS]))
    return fields


def scoped_name(cls: type, attributes: Mapping[str, Any]) -> str:
    """Return a class's name with its enclosing scopes. A pickle keeps these only in an enum, a method or a schema."""
    if issubclass(cls, Enum):
        return cls.__qualname__
    names = [
        function.__qualname__.rpartition(".")[0]
        for _, member in sorted(attributes.items())
        if not isinstance(member, type)
        for function in underlying_functions(member)
    ]
    if isinstance(schema := attributes.get("__pydantic_core_schema__"), dict):
        reference = schema.get("ref") or schema.get("schema_ref") or ""  # "module.name:address"
        names.append(reference.partition(":")[0].removeprefix(f"{cls.__module__}."))
    return next((name for name in names if name.endswith(f".{cls.__name__}")), cls.__name__)
