"""Find out whether helper functions and objects can affect a call in any other way than by their return values.

The answers err on the side of an effect, because a refused reshard loses nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from rayraft.machine.code.functions import closure_values, functions_for_attribute, nested_code_objects, used_globals
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.values import is_package_class
from rayraft.machine.sharding.attributes.flow import Callees, DataFlow

_IMPLICIT_METHODS: Final = tuple(
    f"__{name}__" for name in ("call", "enter", "exit", "getitem", "setitem", "delitem", "contains", "iadd", "isub")
)


def callees_of(functions: Iterable[FunctionType]) -> Callees:
    """Return the effects of the functions that these ones call by name."""
    callees = Callees(set(), set())
    for name, function in {pair for each in functions for pair in _named_functions(each)}:
        flow = DataFlow(object, _reachable_code([function], []))
        if flow.has_side_exit:
            callees.with_side_exit.add(name)
        if flow.mutates_arguments:
            callees.mutating.add(name)
    return callees


def have_effects(helpers: Collection[Any], codes: Iterable[CodeType]) -> bool:
    """Return whether the methods of ``helpers`` that ``codes`` may call can raise, emit or change an argument."""
    classes = [*{id(type(each)): type(each) for each in helpers}.values()]
    names = {name for code in codes for name in code.co_names}
    functions = [
        function
        for cls in classes
        for name in (names if is_package_class(cls) else names.union(_IMPLICIT_METHODS))  # a tensor has them all
        for function in functions_for_attribute(cls, name)
    ]
    flow = DataFlow(object, _reachable_code(functions, classes))
    has_entries = any(
        type(value) is dict and value and name in flow.unguarded_lookups
        for each in helpers
        for name, value in attributes_of(each).items()
    )
    return flow.has_side_exit or flow.mutates_arguments or has_entries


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


def _named_functions(function: FunctionType) -> Iterator[tuple[str, FunctionType]]:
    """Yield the functions in a function's globals and closure, and in the modules and classes there."""
    names = {name for code in nested_code_objects(function.__code__) for name in code.co_names}
    for name, value in (used_globals(function) | closure_values(function)).items():
        if isinstance(value, ModuleType):
            yield from ((each, vars(value)[each]) for each in names if isinstance(vars(value).get(each), FunctionType))
        elif isinstance(value, type):
            yield from ((each, found) for each in names for found in functions_for_attribute(value, each))
        elif isinstance(value, FunctionType):
            yield name, value


def _is_analyzed(function: FunctionType) -> bool:
    """The standard library raises for invalid arguments, not for a state."""
    package = (function.__module__ or "").partition(".")[0]
    return package != "rayraft" and package not in sys.stdlib_module_names
