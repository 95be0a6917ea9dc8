"""Find out whether methods can hand their object to code that `AttributeUse` does not scan.

Such code may read or write any attribute. So this module lists the safe uses of the object, and distrusts all others.
"""

from __future__ import annotations

import dis
import gc
import weakref
from collections.abc import Collection, Iterator
from functools import cache, cached_property
from itertools import islice
from logging import Logger
from types import (
    CodeType,
    FrameType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodDescriptorType,
    ModuleType,
)
from typing import Any, Final

from rayraft.machine.code.functions import closure_values, functions_for_attribute, nested_code_objects, used_globals
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.values import is_installed
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.sharding.attributes.access import AttributeUse, is_ours
from rayraft.machine.sharding.attributes.flow import instructions, is_attribute, is_variable
from rayraft.machine.sharding.moves.partitions import containers_of

_KNOWN_DESCRIPTORS: Final = (
    *(FunctionType, staticmethod, classmethod, property, cached_property, type(cache(len))),
    *(GetSetDescriptorType, MemberDescriptorType, MethodDescriptorType),
)
_ATTRIBUTE_HOOKS: Final = frozenset({"__getattr__", "__getattribute__", "__setattr__", "__delattr__"})
_ATTRIBUTE_ACCESS: Final = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER", "STORE_ATTR", "DELETE_ATTR")
_SAFE_BUILTINS: Final = frozenset({"type", "isinstance", "hasattr", "setattr", "delattr", "vars"})
_LEAVES: Final = (type, ModuleType, FrameType, Logger, DiskDict)  # the whole process is reachable from these
_SAMPLED_ROWS: Final = 16  # a keyed command that gives the object to a row is found from its code


def back_references(obj: Any) -> set[str]:
    """Return the attributes that refer back to their object, for example through a bound method."""
    containers = containers_of(obj)
    values = attributes_of(obj) | {name: _sample(rows) for name, rows in containers.items()}
    return {name for name, value in values.items() if _refers_to(obj, value, set(map(id, containers.values())))}


def _refers_to(obj: Any, value: Any, seen: set[int]) -> bool:
    pending = [value]
    while pending:
        kind = type(part := pending.pop())
        if part is obj or kind in weakref.ProxyTypes:
            return True
        if kind in PLAIN_TYPES or id(part) in seen or issubclass(kind, _LEAVES):
            continue
        seen.add(id(part))
        if kind is FunctionType:
            pending += [part.__closure__, part.__defaults__, part.__kwdefaults__]
        else:
            pending += [weakref.ref.__call__(part)] if issubclass(kind, weakref.ref) else gc.get_referents(part)
    return False


def _sample(rows: Any) -> list[Any]:
    if isinstance(rows, DiskDict):  # its values are copies
        return []
    return [
        getattr(rows, "default_factory", None),
        *islice(rows.items() if isinstance(rows, dict) else rows, _SAMPLED_ROWS),
    ]


def object_escapes(obj: Any, use: AttributeUse, references: Collection[str]) -> bool:
    """``references`` are the `back_references` of the object."""
    cls, attributes = type(obj), attributes_of(obj).keys()
    names = {name for code in use.codes for name in code.co_names} | use.methods
    if not names.isdisjoint(references) or any(_is_opaque(base, names) for base in cls.__mro__[:-1]):
        return True
    pending = [function for name in names for function in _instance_methods(cls, name)]
    if any(_first_parameter(each) != "self" and attributes & {*each.__code__.co_names} for each in pending):
        return True  # the scan knows the object only by that name
    for function in pending:  # grows during iteration
        for receiver in _receivers(cls, function):
            if receiver is None:
                return True
            if receiver not in pending:
                pending.append(receiver)
    return False


def _is_opaque(base: type, names: set[str]) -> bool:
    """Return whether accessing one of these attributes runs other code than a method or a property."""
    members = vars(base)
    if not all(_is_library_code(members[name]) for name in _ATTRIBUTE_HOOKS & members.keys()):
        return True
    kinds = [type(members[name]) for name in names & members.keys()]
    return any(hasattr(kind, "__get__") and kind not in _KNOWN_DESCRIPTORS for kind in kinds)


def _instance_methods(cls: type, name: str) -> list[FunctionType]:
    if any(isinstance(vars(base).get(name), (staticmethod, classmethod)) for base in cls.__mro__):
        return []
    functions = [each for each in functions_for_attribute(cls, name) if not is_ours(each)]
    return [each for each in functions if not (hasattr(each, "__wrapped__") and _is_library_code(each))]


def _is_library_code(function: Any) -> bool:
    """The decorators and attribute hooks of packages such as pydantic do not know the object's attributes."""
    return isinstance(function, FunctionType) and is_installed(function.__code__.co_filename)


def _first_parameter(function: FunctionType) -> str:
    return function.__code__.co_varnames[0] if function.__code__.co_argcount else ""


def _receivers(cls: type, function: FunctionType) -> Iterator[FunctionType | None]:
    """Yield the functions that get the first argument of ``function`` as theirs, and None for any unknown receiver."""
    scope, parameter = used_globals(function) | closure_values(function), _first_parameter(function)
    if not parameter:  # a decorator's wrapper forwards ``*args``
        wrapped = [each for each in closure_values(function).values() if isinstance(each, FunctionType)]
        yield from wrapped or (None,)
        return
    for code in nested_code_objects(function.__code__):
        steps = [step for step in instructions(code) if step.opname not in ("PUSH_NULL", "COPY", "DUP_TOP")]
        for position, step in enumerate(steps):
            if _loads_value(code, step, parameter) and not steps[position + 1].opname.startswith(_ATTRIBUTE_ACCESS):
                yield from _callee(cls, scope, steps, position)


def _loads_value(code: CodeType, step: dis.Instruction, name: str) -> bool:
    is_cell = step.opname != "LOAD_DEREF" and name in (*code.co_cellvars, *code.co_freevars)  # for a nested function
    return is_variable(step) and step.argval == name and not is_cell


def _callee(
    cls: type, scope: dict[str, Any], steps: list[dis.Instruction], position: int
) -> Iterator[FunctionType | None]:
    """Yield the function whose first argument is loaded at ``position``, unless it is a safe built-in."""
    owner, callee, following = steps[position - 2], steps[position - 1], steps[position + 1]
    if is_attribute(callee):
        if not (owner.opname == "LOAD_GLOBAL" and any(scope.get(owner.argval) is base for base in cls.__mro__)):
            yield None
    elif callee.opname not in ("LOAD_GLOBAL", "LOAD_DEREF"):
        yield None
    elif callee.argval in scope:
        if owner.argval != "super":
            yield scope[callee.argval] if isinstance(scope[callee.argval], FunctionType) else None
    elif callee.argval == "getattr":
        after = steps[position + 2 : position + 4]
        is_literal = following.opname == "LOAD_CONST" and (
            "CALL" in after[0].opname or ("CALL" in after[1].opname and after[1].arg == 3)
        )
        if not is_literal or hasattr(type(getattr(cls, str(following.argval), None)), "__get__"):
            yield None
    elif callee.argval not in _SAFE_BUILTINS:
        yield None
