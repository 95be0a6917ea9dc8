"""Find out whether helper functions and objects can affect a call in any other way than by their return values.

The answers err on the side of an effect, because a refused reshard loses nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache, partial
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

from rayraft.machine.code.functions import (
    closure_values,
    functions_for_attribute,
    nested_code_objects,
    underlying_functions,
    used_globals,
)
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.values import is_package_class
from rayraft.machine.sharding.attributes.flow import Callees, DataFlow

_IMPLICIT_METHODS: Final = tuple(
    f"__{name}__"
    for name in ("call", "enter", "exit", "getitem", "setitem", "delitem", "setattr", "contains", "iadd", "isub")
)
CACHED_FUNCTION: Final[Any] = type(cache(len))
# These raise for an invalid argument, not because of a state.
_TRUSTED_PACKAGES: Final = sys.stdlib_module_names | {"rayraft", "sortedcontainers"}


def callees_of(functions: Collection[FunctionType], attributes: Mapping[str, Any]) -> Callees:
    """Return the effects of what ``functions`` call by name, in their globals or in an object's ``attributes``."""
    names = {name for function in functions for name in _names_in(function)}
    named = {pair for function in functions for pair in _named_functions(function)}
    named.update(pair for name, value in attributes.items() for pair in _functions_in(name, value, names))
    classes = _classes_of(attributes.values())
    callees = Callees(set(), set())
    for name, function in named:
        flow = DataFlow(object, _reachable_code([function], classes))
        if flow.has_side_exit:
            callees.with_side_exit.add(name)
        if flow.mutates_arguments:
            callees.mutating.add(name)
    return callees


def have_effects(helpers: Collection[Any], codes: Iterable[CodeType], initial_keys: Collection[Any]) -> bool:
    """Return whether the methods of ``helpers`` that ``codes`` may call can raise, emit or change an argument."""
    classes, names = _classes_of(helpers), {name for code in codes for name in code.co_names}
    functions = [
        function
        for cls in classes
        for name in (names if is_package_class(cls) else names.union(_IMPLICIT_METHODS))  # a tensor has them all
        for function in functions_for_attribute(cls, name)
    ]
    flow = DataFlow(object, _reachable_code(functions, classes))
    needs_entries = any(
        name in flow.unguarded_lookups and has_added_entries(value, initial_keys)
        for each in helpers
        for name, value in attributes_of(each).items()
    )
    return flow.has_side_exit or flow.mutates_arguments or needs_entries


def has_added_entries(value: Any, initial_keys: Collection[Any]) -> bool:
    """Return whether a dict has keys for which its initial value would raise KeyError."""
    return isinstance(value, dict) and not hasattr(type(value), "__missing__") and bool(value.keys() - initial_keys)


def _classes_of(values: Iterable[Any]) -> list[type]:
    return [*{id(type(each)): type(each) for each in values}.values()]


def _reachable_code(functions: list[FunctionType], classes: list[type]) -> Iterator[CodeType]:
    seen: set[FunctionType] = set()
    for function in functions:  # grows during iteration
        if function not in seen and _is_analyzed(function):
            seen.add(function)
            functions += [each for _, each in _named_functions(function)]
            for code in nested_code_objects(function.__code__):
                functions += [
                    each for cls in classes for name in code.co_names for each in functions_for_attribute(cls, name)
                ]
                yield code


def _names_in(function: FunctionType) -> set[str]:
    return {name for code in nested_code_objects(function.__code__) for name in code.co_names}


def _named_functions(function: FunctionType) -> Iterator[tuple[str, FunctionType]]:
    names = _names_in(function)
    for name, value in (used_globals(function) | closure_values(function)).items():
        yield from _functions_in(name, value, names)


def _functions_in(name: str, value: Any, members: set[str]) -> Iterator[tuple[str, FunctionType]]:
    """Yield the functions that run if the variable ``name``, or one of its ``members``, is called."""
    if isinstance(value, ModuleType):
        for member in members & vars(value).keys():
            yield from _functions_in(member, vars(value)[member], set())
    elif isinstance(value, (partial, MethodType)):
        yield from _functions_in(name, value.func if isinstance(value, partial) else value.__func__, members)
    elif isinstance(value, (FunctionType, CACHED_FUNCTION)):
        yield from ((name, each) for each in underlying_functions(value))
        if type(registry := getattr(value, "registry", None)) is MappingProxyType:  # `functools.singledispatch`
            yield from ((name, each) for function in registry.values() for each in underlying_functions(function))
    elif type(value) in (dict, MappingProxyType, list, tuple):  # a dispatch table
        for each in filter(callable, value.values() if isinstance(value, Mapping) else value):
            yield from _functions_in(name, each, members)
    else:
        cls, calls = (value, ("__init__", "__post_init__")) if isinstance(value, type) else (type(value), ("__call__",))
        yield from ((name, each) for call in calls for each in functions_for_attribute(cls, call))
        yield from ((member, each) for member in members for each in functions_for_attribute(cls, member))


def _is_analyzed(function: FunctionType) -> bool:
    return (function.__module__ or "").partition(".")[0] not in _TRUSTED_PACKAGES
