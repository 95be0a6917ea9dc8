"""Inspect the functions of a class: their source, and the globals and closure variables that they use."""

import ast
import dis
import inspect
import sys
import textwrap
import types
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any

from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.user_class import MARK_ATTRIBUTE

CONSTRUCTORS = frozenset({"__new__", "__init__", "__post_init__", "__attrs_post_init__", "model_post_init"})


def function_syntax_tree(function: Any) -> ast.Module:
    """Return a function's parsed source, or an empty module if it is unavailable or only part of a line."""
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(getattr(function, "__code__", None))))  # type: ignore[arg-type]
    except OSError, TypeError, SyntaxError:
        return ast.Module([], [])


def underlying_functions(member: Any) -> Iterator[FunctionType]:
    """Yield the functions behind a class attribute, including their guards and those that they wrap."""
    if isinstance(member, (property, cached_property)):
        for name in ("fget", "fset", "fdel", "func"):
            yield from underlying_functions(getattr(member, name, None))
    if isinstance(member, FunctionType):
        yield member
        if (guard := getattr(getattr(member, MARK_ATTRIBUTE, None), "when", None)) is not None:
            yield from underlying_functions(guard)
    if (wrapped := getattr(member, "__wrapped__", None)) is not None:  # by a decorator, staticmethod or classmethod
        yield from underlying_functions(wrapped)


def functions_for_attribute(cls: type, name: str) -> Iterator[FunctionType]:
    """Yield the functions that may run for the attribute ``name`` of ``cls``."""
    for base in cls.__mro__:  # `super()` can reach each of them
        yield from underlying_functions(vars(base).get(name))


def nested_code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield ``code`` and the code objects of its nested functions, classes and comprehensions."""
    yield code
    for item in code.co_consts:
        if isinstance(item, CodeType):
            yield from nested_code_objects(item)


def mentioned_names(code: CodeType) -> set[str]:
    """Return the globals and attributes that code names."""
    return {name for each in nested_code_objects(code) for name in each.co_names}


@lru_cache(maxsize=1024)
def assigned_attributes(code: CodeType) -> frozenset[str]:
    """Return the attributes that code assigns, on any object."""
    return frozenset(each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")


def used_globals(function: FunctionType) -> dict[str, Any]:
    """Return the module globals that a function refers to, sorted by name."""
    known, names = function.__globals__, cloudpickle_private.extract_code_globals(function.__code__)
    return {name: read_global(known, name) for name in sorted(names) if name in known}


def read_global(namespace: dict[str, Any], name: str, default: Any = None) -> Any:
    """Return a global as a function sees it. Until its first use, a ``lazy import`` binds only a placeholder."""
    value = namespace.get(name, default)
    if sys.version_info >= (3, 15) and type(value) is types.LazyImportType:
        with suppress(Exception):  # the function gets this error too
            value = namespace[name] = value.resolve()
    return value


def closure_values(function: FunctionType) -> dict[str, Any]:
    """Return a function's closure variables, excluding unbound ones."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            values[name] = cell.cell_contents
    return values
