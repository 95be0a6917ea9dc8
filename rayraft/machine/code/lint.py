"""The determinism lint: find nondeterministic commands statically, from the calls in their source.

Only definite problems are reported, because false positives teach users to ignore the warning.
"""

from __future__ import annotations

import ast
import builtins
import dataclasses
import importlib
import logging
import os
import pathlib
import random
import sys
from collections import ChainMap
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from rayraft.machine.code.functions import functions_for, functions_of, outer_values, source_of
from rayraft.machine.code.modules import is_own
from rayraft.machine.code.outside import AT_START, OUTSIDE, Why, why_not
from rayraft.machine.code.setorder import StringSets, name_of
from rayraft.machine.marks import marked_methods

log = logging.getLogger("rayraft")
MOST = 5  # per warning
_UNKNOWN: Any = object()
_LOGGING = {"critical", "debug", "error", "exception", "info", "log", "warning"}
_READING = {"exists", "glob", "is_dir", "is_file", "iterdir", "open", "read_bytes", "read_text", "stat"}
_STANDARD = {"datetime", "os", "pathlib", "random", "secrets", "socket", "time", "uuid"}
_GENERATORS = {"random", "numpy.random.mtrand", "numpy.random._generator"}
_ENVIRONMENT = (os.environ, getattr(os, "environb", None))
_SHARED = getattr(random, "_inst", None)  # the generator behind `random.random` and related functions


def faults_warning(cls: type) -> str:
    """Return a warning about the nondeterministic commands of ``cls``, or "" if none are found."""
    try:
        faults = list(dict.fromkeys(_CommandWalk(cls).faults()))
    except Exception as error:  # classes can be built in any way, and this check is only advisory
        log.debug("could not analyze the commands of %s: %s", cls.__name__, error)
        return ""
    if not faults:
        return ""
    more = [f"and {len(faults) - MOST} more"] if len(faults) > MOST else []
    lines = "".join(f"\n  {line}" for line in (*faults[:MOST], *more))
    return f"{cls.__name__} runs on every node, and its replicas would diverge. Fix the following:{lines}"


class _CommandWalk:
    """Walks from a class's commands and ``__init__`` through all the user functions that they call.

    Yields each nondeterministic expression with its location.
    """

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._seen: set[Any] = set()  # functions, and classes that commands instantiate
        bases = filter(self._is_users, cls.__mro__)
        functions = [each for base in bases for member in vars(base).values() for each in functions_of(member)]
        self._sets = StringSets(map(source_of, functions))

    def _is_users(self, what: Any) -> bool:
        """Return whether a class or function is defined in the class's module or in another user module."""
        module = what.__module__ or ""
        return not module.startswith("rayraft.") and (module == self._cls.__module__ or is_own(module))

    def faults(self) -> Iterator[str]:
        commands = [name for name, mark in marked_methods(self._cls).items() if mark.is_command]
        for name in ("__init__", *commands):
            yield from self._member(self._cls, name, f"{self._cls.__name__}.{name}")

    def _member(self, cls: type, name: str, method: str) -> Iterator[str]:
        for function in functions_for(cls, name):
            yield from self._function(function, cls, method)

    def _function(self, function: FunctionType, cls: type | None, method: str) -> Iterator[str]:
        if function in self._seen or not self._is_users(function):
            return
        self._seen.add(function)
        scope, code = Scope(function), function.__code__
        file, before = Path(code.co_filename).name, code.co_firstlineno - 1
        locations = {node: f"{method}, line {before + getattr(node, 'lineno', 1)} of {file}" for node in scope.used()}
        self._sets.begin(scope.tree)
        for node, where in locations.items():
            for what, why in (*scope.faults(node), *self._sets.faults(node, scope.nodes_above)):
                yield _describe(where, what, why)
        for node, where in locations.items():
            if isinstance(node, (ast.Name, ast.Attribute)):
                yield from self._called(node, scope, cls, method, where)

    def _called(
        self, node: ast.Name | ast.Attribute, scope: Scope, cls: type | None, method: str, where: str
    ) -> Iterator[str]:
        """Follow a name or attribute to the functions that it refers to."""
        if isinstance(node, ast.Attribute) and cls is not None and scope.is_self(node.value):
            yield from self._member(cls, node.attr, method)
            return
        found = scope.value(node)
        if isinstance(found, FunctionType):
            yield from self._function(found, None, method)
        elif isinstance(found, type) and found not in self._seen and self._is_users(found):
            self._seen.add(found)
            yield from self._made(found, method, where)
        elif found is _UNKNOWN and isinstance(node, ast.Attribute):
            # Commands may have created the object.
            for helper in [each for each in self._seen if isinstance(each, type)]:
                yield from self._member(helper, node.attr, method)

    def _made(self, helper: type, method: str, where: str) -> Iterator[str]:
        """Check the code that runs when ``helper`` is instantiated."""
        for name in ("__init__", "__new__", "__post_init__"):
            yield from self._member(helper, name, method)
        for field in dataclasses.fields(helper) if dataclasses.is_dataclass(helper) else ():
            factory: Any = field.default_factory
            if isinstance(factory, FunctionType):
                yield from self._function(factory, None, method)
            elif factory is not dataclasses.MISSING and (why := why_not(factory, 0)):
                yield _describe(where, f"{helper.__name__}.{field.name}, created by {factory.__name__}(),", why)


def _describe(where: str, what: str, why: Why) -> str:
    why = why._replace(remedy=AT_START) if ".__init__, line " in where else why
    return f"{where}: {what} {why}"


class Scope:
    """One function's syntax tree, with the values of the names that can be resolved statically."""

    def __init__(self, function: FunctionType) -> None:
        self.tree = source_of(function)
        nodes = list(ast.walk(self.tree))
        self.nodes_above = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        arguments = [node.arg for node in nodes if isinstance(node, ast.arg)]
        changed = [node.id for node in nodes if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)]
        self._self = arguments[0] if arguments else ""
        self._values = ChainMap(
            {name: value for node in nodes for name, value in _imported(node)},
            dict.fromkeys([*arguments, *changed], _UNKNOWN),
            outer_values(function),
            function.__globals__,
            vars(builtins),
        )
        calls = [node for node in nodes if isinstance(node, ast.Call) and node.args]
        self._seeded = any(getattr(self.value(call.func), "__name__", "") == "seed" for call in calls)

    def is_self(self, node: ast.AST) -> bool:
        return (isinstance(node, ast.Call) and name_of(node.func) == "super") or name_of(node) == self._self != ""

    def value(self, node: ast.AST) -> Any:
        """Resolve a name, or an attribute of a module or class."""
        if isinstance(node, ast.Name):
            return self._values.get(node.id, _UNKNOWN)
        if not isinstance(node, ast.Attribute):
            return _UNKNOWN
        owner = self.value(node.value)
        if isinstance(owner, ModuleType) and owner.__name__ != "numpy":  # a lazy import may take seconds
            return vars(owner).get(node.attr, _UNKNOWN)
        known = isinstance(owner, (type, ModuleType)) or type(owner).__module__ in _GENERATORS
        return getattr(owner, node.attr, _UNKNOWN) if known else _UNKNOWN

    def faults(self, node: ast.AST) -> Iterator[tuple[str, Why]]:
        """Yield the nondeterministic call or read at this syntax node, with the reason."""
        if isinstance(node, (ast.Name, ast.Attribute)) and any(self.value(node) is each for each in _ENVIRONMENT):
            yield ast.unparse(node), OUTSIDE
        if not isinstance(node, ast.Call):
            return
        called = self.value(node.func)
        why = why_not(called, len(node.args) + len(node.keywords)) if called is not _UNKNOWN else None
        if (called is open and not set(_mode(node)) & set("wax")) or self._reads_path(node.func):
            why = OUTSIDE
        is_good = (called is hash and any(map(_is_number, node.args))) or (
            self._seeded and getattr(called, "__self__", None) is _SHARED
        )
        if why and not is_good:
            yield f"{ast.unparse(node.func)}()", why

    def _reads_path(self, node: ast.AST) -> bool:
        """Return whether ``node`` is ``Path(...).read_text`` or a similar read."""
        if not (isinstance(node, ast.Attribute) and node.attr in _READING and isinstance(node.value, ast.Call)):
            return False
        made = self.value(node.value.func)
        return isinstance(made, type) and issubclass(made, pathlib.Path)

    def used(self) -> list[ast.AST]:
        """Return the syntax nodes, excluding logging statements and values computed only for them."""
        only_logged = {name for node in ast.walk(self.tree) for name in _assigned(node)}
        while True:
            found = list(_without(self.tree, only_logged))
            read = {node.id for node in found if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
            if only_logged.isdisjoint(read):
                return found
            only_logged -= read


def _without(node: ast.AST, only_logged: set[str]) -> Iterator[ast.AST]:
    names = _assigned(node)
    if _only_logs(node) or (names and only_logged.issuperset(names)):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        if child not in getattr(node, "decorator_list", ()):
            yield from _without(child, only_logged)


def _only_logs(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_logs, (*node.body, *node.orelse)))
    if not isinstance(node, ast.Expr) or not isinstance(node.value, ast.Call):
        return False
    called = node.value.func
    return name_of(called) == "print" or getattr(called, "attr", "") in _LOGGING


def _assigned(node: ast.AST) -> list[str]:
    """Return the names that an assignment binds, if all its targets are simple names."""
    names = [name_of(target) for target in node.targets] if isinstance(node, ast.Assign) else []
    return names if all(names) else []


def _is_number(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return name_of(node.func) in ("int", "float", "len", "round")
    return isinstance(node, ast.Constant) and isinstance(node.value, (int, float))


def _mode(call: ast.Call) -> str:
    """Return the mode of an `open` call. A mode that is not a literal counts as writing."""
    given = [*call.args[1:2], *(each.value for each in call.keywords if each.arg == "mode"), ast.Constant("r")]
    return str(given[0].value) if isinstance(given[0], ast.Constant) else "w"


def _imported(node: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yield the names that an import binds, with their values for standard or already imported modules."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            name = alias.name if alias.asname else alias.name.partition(".")[0]
            yield alias.asname or name, _module(name)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        for alias in node.names:
            yield alias.asname or alias.name, getattr(_module(node.module or ""), alias.name, _UNKNOWN)


def _module(name: str) -> Any:
    return importlib.import_module(name) if name in _STANDARD else sys.modules.get(name, _UNKNOWN)
