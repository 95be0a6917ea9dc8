"""Find out from bytecode how methods use attributes. Nodes may lack the source, and stored objects have no history.

Attributes are matched by name, whatever object they belong to, so the result errs on the side of a write.
"""

from __future__ import annotations

import dataclasses
import dis
from collections import deque
from collections.abc import Iterable, Sequence
from datetime import date, time, timedelta
from enum import Enum, IntEnum
from inspect import ismethoddescriptor
from itertools import pairwise
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import CodeType, FunctionType
from typing import Any, Final
from uuid import UUID

from rayraft.machine.code.functions import closure_values, functions_for_attribute, nested_code_objects, used_globals
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict

_CONTAINERS: Final = (dict, list, set, deque, DiskDict)
ATOMS: Final = (type(None), Number, str, bytes, range, Enum, date, time, timedelta, PurePath, Pattern, UUID, type)
_ACCESSORS: Final = frozenset({"get", "keys", "values", "items", "copy", "index", "count", "irange"})
_MUTATORS: Final = {name for kind in _CONTAINERS for name in dir(kind)} - {*dir(frozenset), *_ACCESSORS}
_PURE_BUILTINS: Final = frozenset({"len", "sum", "min", "max", "any", "all", "sorted", "list", "dict", "set", "tuple"})
DYNAMIC_NAMES: Final = frozenset({"getattr", "setattr", "delattr", "vars", "__dict__", "__setattr__"})
_LOADS: Final = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER")
_STORES: Final = ("STORE_ATTR", "DELETE_ATTR")
_ITEM_STORES: Final = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_TESTS: Final = ("CONTAINS_OP", "COMPARE_OP", "IS_OP", "TO_BOOL", "POP_JUMP", "FORMAT_")
_WRITTEN, _NEVER = -1, 8  # the bounds of an escape depth


class Access(IntEnum):
    NONE = 0
    READ = 1
    MAY_WRITE = 2
    WRITE = 3


class AttributeUse:
    """What some methods of a class, and the functions that they call, do with attributes."""

    def __init__(self, cls: type, methods: Iterable[str]) -> None:
        self.methods = set(methods)
        self.escape_depths: dict[str, int] = {}  # by attribute: the outermost level that reaches unknown code
        self.computed: set[str] = set()  # attributes that are assigned anything but an argument or a constant
        self._stored_elsewhere: set[str] = set()  # on an object that may or may not be ``self``
        self.is_dynamic = False  # whether attributes are looked up by name, or the object is passed on
        self.is_incomplete = False  # whether other code may use the object too; see `object_escapes`
        self._calls: dict[str, set[str]] = {}  # by attribute: the methods that are called on it
        self._depths_without_calls: dict[str, int] = {}
        self.codes: list[CodeType] = []
        self.functions: set[FunctionType] = set()
        functions = [function for name in self.methods for function in functions_for_attribute(cls, name)]
        for function in functions:  # grows during iteration
            if function in self.functions:
                continue
            self.functions.add(function)
            called = [*used_globals(function).values(), *closure_values(function).values()]
            functions += [each for each in called if isinstance(each, FunctionType) and not is_ours(each)]
            for code in nested_code_objects(function.__code__):
                functions += [each for name in code.co_names for each in functions_for_attribute(cls, name)]
                self.codes.append(code)
                self._scan(code, is_method=not is_ours(function) and "." in function.__qualname__)

    def _scan(self, code: CodeType, *, is_method: bool) -> None:
        steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        self.is_dynamic |= is_method and not DYNAMIC_NAMES.isdisjoint(code.co_names)
        for position, step in enumerate(steps):
            if step.opname in _STORES:
                if stores_on_self(steps, position):
                    self.escape_depths[step.argval] = _WRITTEN
                else:
                    self._stored_elsewhere.add(step.argval)
                if not _assigns_input(code, steps[position - 2], steps[position - 1]):
                    self.computed.add(step.argval)
            elif step.opname.startswith(_LOADS):
                depth = _escape_depth(steps[position + 1 :])
                if not depth and steps[position - 2].opname == "LOAD_GLOBAL":
                    depth = int(steps[position - 2].argval in _PURE_BUILTINS)
                self.escape_depths[step.argval] = min(depth, self.escape_depths.get(step.argval, _NEVER))
                following, others = steps[position + 1], self._depths_without_calls
                if following.opname.startswith(_LOADS) and dis.stack_effect(following.opcode, following.arg):
                    self._calls.setdefault(step.argval, set()).add(following.argval)
                else:
                    others[step.argval] = min(depth, others.get(step.argval, _NEVER))
                if depth == _WRITTEN:
                    self.computed.add(step.argval)
            elif is_method and step.opname.startswith("LOAD_FAST") and step.argval[:1] == ("self",):
                self.is_dynamic = True  # since Python 3.13, one instruction loads it with the next argument
            elif is_method and loads_self(step) and step.argval not in code.co_cellvars:
                # The object itself is passed on, to code that may not be among the scanned functions.
                self.is_dynamic |= not steps[position + 1].opname.startswith((*_LOADS, *_STORES, "COPY", "DUP_TOP"))

    def access(self, name: str, value: Any) -> Access:
        """Return what the methods may do to the attribute ``name`` while it holds ``value``."""
        depth = self.escape_depths.get(name)
        if depth == _WRITTEN:
            return Access.WRITE
        if name in self._calls and _are_read_only(self._calls[name], value):
            depth = self._depths_without_calls.get(name, _NEVER)
        if depth is not None and _is_mutable(value, depth):
            own_methods = AttributeUse(type(value), self.escape_depths)
            return Access.WRITE if _WRITTEN in own_methods.escape_depths.values() else Access.MAY_WRITE
        if self.is_dynamic or self.is_incomplete or name in self._stored_elsewhere:
            return Access.MAY_WRITE
        return Access.NONE if depth is None else Access.READ


def constant_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes to which ``__init__`` only assigns one literal, whatever its arguments are."""
    assigned: dict[str, list[dis.Instruction | None]] = {}
    for function in functions_for_attribute(cls, "__init__"):
        steps = list(dis.get_instructions(function))
        for value, owner, store in zip(steps, steps[1:], steps[2:], strict=False):
            if store.opname == "STORE_ATTR":
                is_literal = _is_literal(value) and owner.argval == "self" and not owner.is_jump_target
                assigned.setdefault(store.argval, []).append(value if is_literal else None)
    return {name: first.argval for name, (first, *others) in assigned.items() if first and not others}


def _are_read_only(methods: set[str], helper: Any) -> bool:
    """Return whether these methods of a helper object neither change it nor expose a mutable part of it."""
    if isinstance(helper, _CONTAINERS) or not all(any(functions_for_attribute(type(helper), each)) for each in methods):
        return False
    use = AttributeUse(type(helper), methods)
    if use.is_dynamic or use._stored_elsewhere or _WRITTEN in use.escape_depths.values():
        return False
    if any(ismethoddescriptor(getattr(type(helper), name, None)) for name in use.escape_depths):  # a base class in C
        return False
    return not any(
        _is_mutable(part, use.escape_depths.get(name, _NEVER)) for name, part in attributes_of(helper).items()
    )


def is_ours(function: FunctionType) -> bool:
    return (function.__module__ or "").startswith("rayraft.")


def _is_literal(step: dis.Instruction) -> bool:
    return step.opname in ("LOAD_CONST", "LOAD_SMALL_INT")


def stores_on_self(steps: Sequence[dis.Instruction], position: int) -> bool:
    owner, name = steps[position - 1], steps[position].argval
    if owner.opname.startswith(("SWAP", "ROT")):  # an augmented assignment has loaded and duplicated its owner before
        for loaded, copied, read in zip(steps[:position], steps[1:], steps[2:], strict=False):
            if copied.opname in ("COPY", "DUP_TOP") and read.argval == name:
                owner = loaded
    return loads_self(owner)


def loads_self(step: dis.Instruction) -> bool:
    name = step.argval[-1] if "FAST" in step.opname and type(step.argval) is tuple else step.argval
    return ("LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF") and name == "self"


def _assigns_input(code: CodeType, value: dis.Instruction, owner: dis.Instruction) -> bool:
    parameters = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]
    if type(owner.argval) is tuple:  # since Python 3.13, one instruction loads both
        return owner.argval[0] in parameters
    return _is_literal(value) or (value.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and value.argval in parameters)


def is_mutated(steps: Sequence[dis.Instruction]) -> bool:
    """Return whether the instructions certainly change the value on top of the stack."""
    return _escape_depth(steps) == _WRITTEN


def _escape_depth(steps: Sequence[dis.Instruction]) -> int:
    """Follow the value on top of the stack. Return the number of lookups in it after which its trail is lost."""
    depth = above = 0
    for step, following in pairwise(steps):
        name = step.opname
        # An augmented assignment begins by duplicating its target.
        sets_field = name in _STORES or (name in ("COPY", "DUP_TOP") and following.opname == "LOAD_ATTR")
        sets_item = name in (*_ITEM_STORES, "DUP_TOP_TWO") or (name, step.arg) == ("COPY", 2)
        if (sets_field and above == 0) or (sets_item and above == 1):
            return _WRITTEN
        effect = dis.stack_effect(step.opcode, step.arg, jump=False)
        if not above and name.startswith(_LOADS):
            if step.argval in _MUTATORS:
                return _WRITTEN
            if effect:  # a method call
                return depth + (step.argval in _ACCESSORS)
            depth += 1
        elif above + effect > 0 and "JUMP" not in name and not name.startswith(("COPY", "DUP", "SWAP", "ROT")):
            above += effect
        elif name == "BINARY_SUBSCR" or (name, step.argrepr) == ("BINARY_OP", "[]"):
            depth, above = depth + 1, 0
        elif name.startswith(_TESTS) and above <= ("JUMP" not in name):
            return _NEVER
        else:
            is_operand = name.startswith("BINARY_") and name != "BINARY_SLICE" and not step.argrepr.endswith("=")
            return depth + (is_operand or name == "GET_ITER")
    return depth


def _is_mutable(value: Any, depth: int) -> bool:
    """Return whether anything that ``depth`` or more lookups in ``value`` lead to can change."""
    if isinstance(value, ATOMS) or depth >= _NEVER:
        return False
    is_frozen = dataclasses.is_dataclass(value) and value.__dataclass_params__.frozen  # type: ignore[union-attr]
    if depth <= 0 and not is_frozen and not isinstance(value, (tuple, frozenset)):
        return True
    if isinstance(value, (dict, DiskDict)):
        parts: Iterable[Any] = value.values()
    else:
        parts = value if isinstance(value, (*_CONTAINERS, tuple, frozenset)) else attributes_of(value).values()
    return any(_is_mutable(part, depth - 1) for part in parts)
