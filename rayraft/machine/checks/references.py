"""The modules that a user's class refers to, directly or through the user's other code and values."""

import ast
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from rayraft.machine.code.fingerprint import modules_imported_by
from rayraft.machine.code.functions import (
    closure_values,
    nested_code_objects,
    underlying_functions,
    used_globals,
)
from rayraft.machine.code.modules import MAIN_MODULE, Source, modules_of_from_import
from rayraft.machine.pickling.arguments import PLAIN_TYPES

_STAR = "*"


def package_of(module: str) -> str:
    return module.partition(".")[0]


class References:
    """Follows values to the modules that define them.

    1. The walk never enters a library, so the library's own dependencies are not reached.
    2. Of a user's module, it reaches the globals that reached code names, or all of them if that code names none.
    """

    def __init__(self, sources: Mapping[str, Source], libraries: Collection[str]) -> None:
        """``sources`` has the stored modules, and ``libraries`` the packages that are not the user's code."""
        self._sources, self._libraries = sources, libraries
        self._modules: set[str] = set()
        self._waiting: list[Any] = []
        self._seen: dict[int, Any] = {}  # it keeps the IDs in use
        self._names: set[str] = set()  # the globals and attributes in reached code
        self._globals: dict[str, set[str]] = {}  # those that were reached, by module
        self._module_objects: set[str] = set()  # the user's modules whose attributes reached code can read

    def is_user_code(self, module: str) -> bool:
        return package_of(module) not in self._libraries

    def add_values(self, values: Iterable[Any]) -> None:
        self._waiting += [value for value in values if type(value) not in PLAIN_TYPES]

    def add_module(self, module: str) -> None:
        self._modules.add(module)
        if self._namespace(module):
            self._module_objects.add(module)

    def add_global(self, module: str, qualified_name: str) -> None:
        """Reach a global, and whatever the module used to compute it. A constant has no other trace of its origin."""
        self._modules.add(module)
        namespace, name = self._namespace(module), qualified_name.partition(".")[0]
        if name not in namespace or "<locals>" in qualified_name or name in self._globals.setdefault(module, set()):
            return
        self._globals[module].add(name)
        self.add_values([namespace[name]])
        if (source := self._sources.get(module)) is not None:
            origins = _origins(source.text or "", module, source.package)
            for origin, other in origins.get(name, origins.get(_STAR, ())):
                self.add_global(origin, name if other == _STAR else other)

    def modules(self) -> set[str]:
        """Return the names of all modules that are reached from what was added."""
        while self._waiting or self._add_attributes(only_named=True) or self._add_attributes(only_named=False):
            while self._waiting:
                if id(value := self._waiting.pop()) not in self._seen:
                    self._seen[id(value)] = value
                    with suppress(Exception):  # an object's own ``__getattr__`` may raise anything
                        self._visit(value)
        return self._modules

    def _namespace(self, module: str) -> Mapping[str, Any]:
        """Return the globals of a user's module, if it is imported. A node's ``__main__`` is not the user's script."""
        is_readable = module != MAIN_MODULE and self.is_user_code(module)
        return getattr(sys.modules.get(module), "__dict__", {}) if is_readable else {}

    def _add_attributes(self, *, only_named: bool) -> bool:
        """Apply one part of invariant 2, and return whether it has reached anything new."""
        found: list[tuple[str, str]] = []
        for module in self._module_objects:
            names = {name for name in list(self._namespace(module)) if name.isidentifier() and name[:2] != "__"}
            if only_named or names.isdisjoint(self._names):
                reached = names & self._names if only_named else names
                found += [(module, name) for name in reached.difference(self._globals.get(module, ()))]
        for module, name in found:
            self.add_global(module, name)
        return bool(found)

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if issubclass(kind, ModuleType):
            self.add_module(value.__name__)
        elif kind is FunctionType:
            self._visit_function(value)
        elif issubclass(kind, type):
            self.add_global(module := str(value.__module__), value.__qualname__)
            if self.is_user_code(module):
                self.add_values([kind, *value.__bases__, *vars(value).values()])
        else:
            self.add_values([kind])
            self.add_values(self._contents(value))
            self.add_values(underlying_functions(value))

    def _visit_function(self, function: FunctionType) -> None:
        module = str(function.__globals__.get("__name__"))  # a wrapper has the ``__module__`` of what it wraps
        self._modules.add(module)
        self.add_values(underlying_functions(function))
        closure = closure_values(function).values()
        if not self.is_user_code(module):  # it may be a library's decorator around the user's function
            self.add_values(
                each for each in closure if type(each) is FunctionType and self.is_user_code(each.__module__)
            )
            return
        used = used_globals(function)
        self.add_values([*used.values(), *closure, function.__defaults__, function.__kwdefaults__])
        self._names.update(name for code in nested_code_objects(function.__code__) for name in code.co_names)
        for name in (*used, function.__qualname__):
            self.add_global(module, name)
        for imported in modules_imported_by(function):
            self.add_module(imported)

    def _contents(self, value: Any) -> Iterator[Any]:
        kind = type(value)
        if issubclass(kind, dict):
            yield from (*dict.keys(value), *dict.values(value))
        elif issubclass(kind, (list, tuple, set, frozenset, deque)):
            yield from value
        elif issubclass(kind, partial):
            yield from (value.func, value.args, value.keywords)
        elif kind is MethodType:
            yield from (value.__self__, value.__func__)
        if kind is SimpleNamespace or self.is_user_code(kind.__module__):
            yield getattr(value, "__dict__", None)
            yield from (getattr(value, name, None) for name in getattr(kind, "__slots__", ()))


@lru_cache(maxsize=256)
def _origins(text: str, module: str, is_package: bool) -> dict[str, list[tuple[str, str]]]:
    """Map each global of a module to those that its definition reads during the import, each with its module."""
    origins: dict[str, list[tuple[str, str]]] = {}
    package = module if is_package else module.rpartition(".")[0]
    with suppress(SyntaxError, ValueError, RecursionError):
        for statement in _statements(ast.parse(text)):
            if isinstance(statement, ast.ImportFrom):
                [origin] = modules_of_from_import(package, statement.level, statement.module or "", ())
                for alias in statement.names:
                    origins.setdefault(alias.asname or alias.name, []).append((origin, alias.name))
            else:
                read = [(module, node.id) for node in _evaluated(statement) if isinstance(node, ast.Name)]
                for name in _assigned_names(statement):
                    origins.setdefault(name, []).extend(read)
    return origins


def _statements(block: ast.AST) -> Iterator[ast.stmt]:
    """Yield a module's statements, with those inside ``if`` and ``try`` one by one."""
    for node in ast.iter_child_nodes(block):
        if isinstance(node, (ast.If, ast.Try, ast.ExceptHandler)):
            yield from _statements(node)
        elif isinstance(node, ast.stmt):
            yield node


def _evaluated(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but without annotations and the bodies of functions."""
    yield node
    is_function = isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
    for field, value in ast.iter_fields(node):
        if field not in ("annotation", "returns") and not (is_function and field == "body"):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST):
                    yield from _evaluated(child)


def _assigned_names(statement: ast.stmt) -> Iterator[str]:
    """Yield the globals that a statement defines, or whose items or attributes it sets."""
    if isinstance(statement, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
        yield statement.name
        return
    for node in _evaluated(statement):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            while isinstance(node, (ast.Subscript, ast.Attribute)):
                node = node.value
            if isinstance(node, ast.Name):
                yield node.id
