"""Compare the attributes of two versions of a class. An edit that both adds and removes some may be a rename."""

import dataclasses
import dis
import inspect
from collections.abc import Callable, Collection, Iterator
from functools import cached_property, partial
from itertools import pairwise, product
from types import CodeType
from typing import Any, NamedTuple

from rayraft.machine.code.functions import CONSTRUCTORS, mentioned_names, underlying_functions
from rayraft.machine.code.layout import slots_of

MIGRATE_HOOK = "__rayraft_migrate__"  # a class method that builds the new object from the old one


class Edit(NamedTuple):
    """The attributes that a class has gained and lost, each with its position in its version of the class."""

    added: dict[str, int]
    removed: dict[str, int]
    needed: list[str]  # those that a new instance starts with, but an old one may lack
    old_slots: list[str]  # loading may drop their values

    def renames(self, held: Collection[str], settled: Collection[str]) -> dict[str, str]:
        """Return the likeliest new name, outside ``settled``, of each removed attribute that an object has ``held``."""
        stranded = [old for old in self.removed if old in held or old in self.old_slots]
        pairs = product(stranded, [new for new in self.added if new not in settled])
        renames: dict[str, str] = {}
        for old, new in sorted(pairs, key=lambda pair: abs(self.removed[pair[0]] - self.added[pair[1]])):
            if old not in renames and new not in renames.values():
                renames[old] = new
        return renames


def compare_classes(old: type, new: type, made: Collection[str] = (), held: Collection[str] = ()) -> Edit:
    """``made`` are attributes that the new constructor was seen to set, and ``held`` those of the stored object."""
    initial, before = _initial_attributes(new), _initial_attributes(old)
    old_names, new_names = _mentioned(old), _mentioned(new)
    old_defaults, new_defaults = _class_defaults(old), _class_defaults(new)
    declared_before = [*before, *old_defaults]
    declared = [*initial, *made, *new_defaults, *_assigned(new, _mentioned(new, CONSTRUCTORS))]
    known = {*declared_before, *_assigned(old)}
    added = [name for name in [*initial, *new_defaults, *_assigned(new)] if name not in known]
    added += [name for name in made if name not in held and name not in known]
    removed = [
        name
        for name in [*declared_before, *sorted(old_names - new_names)]
        if name not in declared and not isinstance(inspect.getattr_static(new, name, None), cached_property)
    ]
    needed = [name for name in initial if name not in new_defaults and (name not in before or name in old_defaults)]
    positions = _positions(added, [*declared, *added]), _positions(removed, [*declared_before, *removed])
    return Edit(*positions, needed, slots_of(old))


def _positions(names: list[str], among: list[str]) -> dict[str, int]:
    return {name: among.index(name) for name in names if not name.endswith("__")}  # such a name is a library's


def _initial_attributes(cls: type) -> list[str]:
    fields = [field.name for field in getattr(cls, "__attrs_attrs__", ())]
    fields += [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    fields += [*getattr(cls, "__pydantic_fields__", ()), *getattr(cls, "__private_attributes__", ())]
    return [*dict.fromkeys([*fields, *_assigned(cls, CONSTRUCTORS)])]


def _class_defaults(cls: type) -> list[str]:
    """Return the attributes that have a value in the class body, such as ``total = 0``."""
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return [name for name, value in members.items() if not name.startswith("__") and not hasattr(value, "__get__")]


def _methods(cls: type, only: Collection[str] | None) -> Iterator[CodeType]:
    """Yield the code of the methods, except for those that convert the state of an earlier version."""
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items():
            if (only is None or name in only) and name != MIGRATE_HOOK and "_setstate_" not in name:
                yield from (function.__code__ for function in underlying_functions(member))


def _mentioned(cls: type, only: Collection[str] | None = None) -> set[str]:
    return {name for code in _methods(cls, only) for name in mentioned_names(code)}


def _assigned(cls: type, only: Collection[str] | None = None) -> Iterator[str]:
    """Yield the attributes that methods assign to their first parameter."""
    for code in _methods(cls, only):
        instructions = (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
        for load, store in pairwise(instructions):
            target = load.argval[-1:] if type(load.argval) is tuple else (load.argval,)  # it may load two variables
            if store.opname == "STORE_ATTR" and target == code.co_varnames[:1]:
                yield store.argval


def default_factory(obj: Any, name: str) -> Callable[[], Any] | None:
    """Return what makes the initial value of a field of a dataclass, a Pydantic model or an attrs class, if any."""
    cls = type(obj)
    field: Any
    if (field := getattr(cls, "__pydantic_fields__", {}).get(name)) is not None:
        factory = partial(field.get_default, call_default_factory=True, validated_data=vars(obj))
        return None if field.is_required() else factory
    if (field := getattr(cls, "__private_attributes__", {}).get(name)) is not None:
        return partial(field.default_factory or field.get_default)
    if (field := getattr(cls, "__dataclass_fields__", {}).get(name)) is not None:
        has_default = type(field.default) is not type(dataclasses.MISSING)  # a pickled class has a copy of that value
        get_default = (lambda: field.default) if has_default else None
        return partial(field.default_factory) if callable(field.default_factory) else get_default
    if (field := getattr(getattr(cls, "__attrs_attrs__", None), name, None)) is not None:
        if hasattr(field.default, "takes_self"):
            return partial(field.default.factory, obj) if field.default.takes_self else partial(field.default.factory)
        return None if type(field.default).__module__.startswith("attr.") else lambda: field.default
    return None
