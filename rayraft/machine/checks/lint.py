"""The determinism lint: find nondeterministic commands statically, from the calls in their source.

Only definite problems are reported, because false positives teach users to ignore the warning.
"""

from __future__ import annotations

import ast
import builtins
import dataclasses
import importlib
import inspect
import logging
import os
import pathlib
import sys
from collections import ChainMap
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.calls import warn_once
from rayraft.machine.checks.impure_calls import (
    EXTERNAL_STATE_DIAGNOSIS,
    Diagnosis,
    diagnose_call,
    global_generator_of,
    is_sleep,
)
from rayraft.machine.checks.observer import ray_work_warning
from rayraft.machine.checks.set_order import SetOrderChecker, syntax_node_name
from rayraft.machine.code.functions import (
    closure_values,
    function_syntax_tree,
    functions_for_attribute,
    parse_source,
    underlying_functions,
)
from rayraft.machine.code.modules import is_user_module

log = logging.getLogger("rayraft")
MAX_FINDINGS = 5  # per warning
_UNRESOLVED_VALUE: Any = object()
_LOGGING_METHODS = {"critical", "debug", "error", "exception", "info", "log", "warning"}
_PATH_READ_METHODS = {"exists", "glob", "is_dir", "is_file", "iterdir", "open", "read_bytes", "read_text", "stat"}
_RESOLVABLE_STDLIB_MODULES = {"datetime", "os", "pathlib", "random", "secrets", "socket", "time", "uuid"}
_RANDOM_GENERATOR_MODULES = {"random", "numpy.random.mtrand", "numpy.random._generator"}
_ENVIRON_OBJECTS = (os.environ, getattr(os, "environb", None))
SLEEP_ADVICE = (
    "cannot wait for anything, because no other call runs during a command, and rayraft.now() stands still. To wait "
    "for a condition or a time, use @rayraft.command(when=...). To do something later, use rayraft.after"
)


def determinism_warning(cls: type) -> str:
    """Return a warning about the nondeterministic commands of ``cls``, or "" if none are found."""
    try:
        faults = list(dict.fromkeys(_DeterminismLinter(cls).findings()))
    except Exception as error:  # classes can be built in any way, and this check is only advisory
        log.debug("could not analyze the commands of %s: %s", cls.__name__, error)
        return ""
    if not faults:
        return ""
    more = [f"and {len(faults) - MAX_FINDINGS} more"] if len(faults) > MAX_FINDINGS else []
    lines = "".join(f"\n  {line}" for line in (*faults[:MAX_FINDINGS], *more))
    return f"{cls.__name__} runs on every node, and its replicas would diverge. Fix the following:{lines}"


def warn_of_ray_work_and_sleeps(cls: type) -> None:
    """Warn of each command that calls ``.remote()`` or sleeps. A node's equal warning is then not logged again."""
    with suppress(Exception):  # `determinism_warning` logs it
        linter = _DeterminismLinter(cls)
        list(linter.findings())
        for command in linter.submitting_commands:
            warn_once(ray_work_warning(command))
        for sleep in linter.sleeps.values():
            warn_once(f"{sleep} {SLEEP_ADVICE}")


class _Finding(NamedTuple):
    line: str  # where it is in the source
    what: str
    why: Diagnosis
    generator: str = ""  # the global random generator whose seeding makes it harmless


class _DeterminismLinter:
    """Walks from each of a class's commands through its guard and all the user functions that they call.

    Yields each nondeterministic expression once, with the first command that reaches it.
    """

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self.submitting_commands: list[str] = []  # those that `findings` has seen submit Ray work
        self.sleeps: dict[str, str] = {}  # those that `findings` has seen, by line
        self._seen: set[Any] = set()  # the functions that the current command reaches, and the classes it instantiates
        self._seeded: set[str] = set()  # the global random generators that the current command seeds
        self._helpers: set[type] = set()  # the classes that the commands and the constructor instantiate
        self._summarize = cache(self._read_function)  # many commands may share a function
        bases = filter(self._is_user_code, cls.__mro__)
        functions = [each for base in bases for member in vars(base).values() for each in underlying_functions(member)]
        self._set_order_checker = SetOrderChecker(map(function_syntax_tree, functions))

    def _is_user_code(self, what: Any) -> bool:
        """Return whether a class or function is defined in the class's module or in another user module."""
        module = what.__module__ or ""
        return not module.startswith("rayraft.") and (module == self._cls.__module__ or is_user_module(module))

    def findings(self) -> Iterator[str]:
        commands = [name for name, mark in marked_methods(self._cls).items() if mark.is_command]
        # The constructor runs only once, so it may do anything. Walk it to learn which helpers the commands can reach.
        list(self._check_member(self._cls, "__init__", ""))
        reported: set[_Finding] = set()
        for name in commands:
            method = f"{self._cls.__name__}.{name}"
            self._seen.clear()
            self._seeded.clear()
            found = list(self._check_member(self._cls, name, method))  # the seed may come after its use in the walk
            for finding in found:
                if finding not in reported and finding.generator not in self._seeded:
                    reported.add(finding)
                    yield f"{method}, {finding.line}: {finding.what} {finding.why}"

    def _check_member(self, cls: type, name: str, method: str) -> Iterator[_Finding]:
        for function in functions_for_attribute(cls, name):
            yield from self._check_function(function, cls, method)

    def _check_function(self, function: FunctionType, cls: type | None, method: str) -> Iterator[_Finding]:
        if function in self._seen or not self._is_user_code(function):
            return
        self._seen.add(function)
        summary = self._summarize(function)
        self._seeded |= summary.seeded
        if method and summary.submits_ray_work and method not in self.submitting_commands:
            self.submitting_commands.append(method)
        for line, sleep in summary.sleeps.items() if method else ():
            self.sleeps.setdefault(line, f"{method}, {line}: {sleep}")
        yield from summary.findings
        for node, line in summary.references.items():
            yield from self._check_reference(node, summary.scope, cls, method, line)

    def _read_function(self, function: FunctionType) -> _FunctionSummary:
        scope = FunctionScope(function)
        summary = _FunctionSummary(scope, any(map(scope.submits_ray_work, ast.walk(scope.tree))))
        file = Path(function.__code__.co_filename).name
        lines_before = function.__code__.co_firstlineno - 1
        self._set_order_checker.enter_function(scope.tree)
        for node in scope.non_logging_nodes():
            line = f"line {lines_before + getattr(node, 'lineno', 1)} of {file}"
            generator = ""
            if isinstance(node, ast.Call):
                called = scope.resolve_value(node.func)
                generator = global_generator_of(called)
                if generator and called.__name__ == "seed" and (node.args or node.keywords):
                    summary.seeded.add(generator)
                if is_sleep(called):
                    summary.sleeps[line] = f"{ast.unparse(node.func)}()"
            elif isinstance(node, (ast.Name, ast.Attribute)):
                summary.references[node] = line
            for what, why in (*scope.findings(node), *self._set_order_checker.findings(node, scope.parent_nodes)):
                summary.findings.append(_Finding(line, what, why, generator))
        return summary

    def _check_reference(
        self, node: ast.Name | ast.Attribute, scope: FunctionScope, cls: type | None, method: str, line: str
    ) -> Iterator[_Finding]:
        """Follow a name or attribute to the functions that it refers to."""
        if isinstance(node, ast.Attribute) and cls is not None and scope.is_self(node.value):
            yield from self._check_member(cls, node.attr, method)
            return
        target = scope.resolve_value(node)
        if isinstance(target, FunctionType):
            for function in underlying_functions(target):  # such as the generator behind a context manager
                yield from self._check_function(function, None, method)
        elif isinstance(target, type) and target not in self._seen and self._is_user_code(target):
            self._seen.add(target)
            self._helpers.add(target)
            yield from self._check_constructor(target, method, line)
        elif target is _UNRESOLVED_VALUE and isinstance(node, ast.Attribute):
            # Commands may have created the object.
            for helper in list(self._helpers):
                yield from self._check_member(helper, node.attr, method)

    def _check_constructor(self, helper: type, method: str, line: str) -> Iterator[_Finding]:
        """Check the code that runs when ``helper`` is instantiated."""
        for name in ("__init__", "__new__", "__post_init__"):
            yield from self._check_member(helper, name, method)
        for field in dataclasses.fields(helper) if dataclasses.is_dataclass(helper) else ():
            factory: Any = field.default_factory
            if isinstance(factory, FunctionType):
                yield from self._check_function(factory, None, method)
            elif factory is not dataclasses.MISSING and (why := diagnose_call(factory, 0)):
                yield _Finding(line, f"{helper.__name__}.{field.name}, created by {factory.__name__}(),", why)


@dataclasses.dataclass
class _FunctionSummary:
    """What one function's own source shows. A line is described as in "line 7 of jobs.py"."""

    scope: FunctionScope
    submits_ray_work: bool
    findings: list[_Finding] = dataclasses.field(default_factory=list)
    references: dict[ast.Name | ast.Attribute, str] = dataclasses.field(default_factory=dict)  # with their lines
    sleeps: dict[str, str] = dataclasses.field(default_factory=dict)  # by line
    seeded: set[str] = dataclasses.field(default_factory=set)  # see `global_generator_of`


def _syntax_tree(function: FunctionType) -> ast.AST:
    """Like `function_syntax_tree`, but find a lambda in its file, because a guard is only part of a decorator."""
    code = function.__code__
    if code.co_name != "<lambda>":
        return function_syntax_tree(function)
    try:
        nodes = list(ast.walk(parse_source("".join(inspect.findsource(code)[0]))))
    except (OSError, SyntaxError):
        return function_syntax_tree(function)
    lambdas = [node for node in nodes if isinstance(node, ast.Lambda) and node.lineno == code.co_firstlineno]
    guards = [node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == "when"]
    candidates = [node for node in lambdas if node in guards] or lambdas
    if len(candidates) != 1:
        return function_syntax_tree(function)
    return ast.increment_lineno(candidates[0], 1 - code.co_firstlineno)


class FunctionScope:
    """One function's syntax tree, with the values of the names that can be resolved statically."""

    def __init__(self, function: FunctionType) -> None:
        self.tree = _syntax_tree(function)
        nodes = list(ast.walk(self.tree))
        self.parent_nodes = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        arguments = [node.arg for node in nodes if isinstance(node, ast.arg)]
        changed = [node.id for node in nodes if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)]
        self._self_parameter_name = arguments[0] if arguments else ""
        self._known_values = ChainMap(
            {name: value for node in nodes for name, value in _import_bindings(node)},
            dict.fromkeys([*arguments, *changed], _UNRESOLVED_VALUE),
            closure_values(function),
            function.__globals__,
            vars(builtins),
        )

    def is_self(self, node: ast.AST) -> bool:
        return (isinstance(node, ast.Call) and syntax_node_name(node.func) == "super") or syntax_node_name(
            node
        ) == self._self_parameter_name != ""

    def resolve_value(self, node: ast.AST) -> Any:
        """Resolve a name, or an attribute of a module or class."""
        if isinstance(node, ast.Name):
            return self._known_values.get(node.id, _UNRESOLVED_VALUE)
        if not isinstance(node, ast.Attribute):
            return _UNRESOLVED_VALUE
        owner = self.resolve_value(node.value)
        if isinstance(owner, ModuleType) and owner.__name__ != "numpy":  # a lazy import may take seconds
            return vars(owner).get(node.attr, _UNRESOLVED_VALUE)
        known = isinstance(owner, (type, ModuleType)) or type(owner).__module__ in _RANDOM_GENERATOR_MODULES
        return getattr(owner, node.attr, _UNRESOLVED_VALUE) if known else _UNRESOLVED_VALUE

    def findings(self, node: ast.AST) -> Iterator[tuple[str, Diagnosis]]:
        """Yield the nondeterministic call or read at this syntax node, with the reason."""
        if isinstance(node, (ast.Name, ast.Attribute)) and any(
            self.resolve_value(node) is each for each in _ENVIRON_OBJECTS
        ):
            yield ast.unparse(node), EXTERNAL_STATE_DIAGNOSIS
        if not isinstance(node, ast.Call):
            return
        called = self.resolve_value(node.func)
        why = diagnose_call(called, len(node.args) + len(node.keywords)) if called is not _UNRESOLVED_VALUE else None
        if (called is open and not set(_open_mode(node)) & set("wax")) or self._reads_path(node.func):
            why = EXTERNAL_STATE_DIAGNOSIS
        if why and not (called is hash and any(map(_is_number, node.args))):
            yield f"{ast.unparse(node.func)}()", why

    def submits_ray_work(self, node: ast.AST) -> bool:
        """Return whether ``node`` calls ``remote`` on a Ray function or class, or as in ``actor.method.remote()``."""
        if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "remote"):
            return False
        target = node.func.value
        if isinstance(target, ast.Call):
            return getattr(target.func, "attr", "") == "options"
        if (value := self.resolve_value(target)) is not _UNRESOLVED_VALUE:
            return any(base.__module__.startswith("ray.") for base in type(value).__mro__)
        return isinstance(target, ast.Attribute) and not self.is_self(target.value)

    def _reads_path(self, node: ast.AST) -> bool:
        """Return whether ``node`` is ``Path(...).read_text`` or a similar read."""
        if not (
            isinstance(node, ast.Attribute) and node.attr in _PATH_READ_METHODS and isinstance(node.value, ast.Call)
        ):
            return False
        made = self.resolve_value(node.value.func)
        return isinstance(made, type) and issubclass(made, pathlib.Path)

    def non_logging_nodes(self) -> list[ast.AST]:
        """Return the syntax nodes, excluding logging statements and values computed only for them."""
        only_logged = {name for node in ast.walk(self.tree) for name in _assigned_names(node)}
        while True:
            nodes = list(_walk_without_logging(self.tree, only_logged))
            read = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
            if only_logged.isdisjoint(read):
                return nodes
            only_logged -= read


def _walk_without_logging(node: ast.AST, only_logged: set[str]) -> Iterator[ast.AST]:
    names = _assigned_names(node)
    if _only_logs(node) or (names and only_logged.issuperset(names)):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        if child not in getattr(node, "decorator_list", ()):
            yield from _walk_without_logging(child, only_logged)


def _only_logs(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_logs, (*node.body, *node.orelse)))
    if not isinstance(node, ast.Expr) or not isinstance(node.value, ast.Call):
        return False
    called = node.value.func
    return syntax_node_name(called) == "print" or getattr(called, "attr", "") in _LOGGING_METHODS


def _assigned_names(node: ast.AST) -> list[str]:
    """Return the names that an assignment binds, if all its targets are simple names."""
    names = [syntax_node_name(target) for target in node.targets] if isinstance(node, ast.Assign) else []
    return names if all(names) else []


def _is_number(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return syntax_node_name(node.func) in ("int", "float", "len", "round")
    return isinstance(node, ast.Constant) and isinstance(node.value, (int, float))


def _open_mode(call: ast.Call) -> str:
    """Return the mode of an `open` call. A mode that is not a literal counts as writing."""
    given = [*call.args[1:2], *(each.value for each in call.keywords if each.arg == "mode"), ast.Constant("r")]
    return str(given[0].value) if isinstance(given[0], ast.Constant) else "w"


def _import_bindings(node: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yield the names that an import binds, with their values for standard or already imported modules."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            name = alias.name if alias.asname else alias.name.partition(".")[0]
            yield alias.asname or name, _resolve_module(name)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        for alias in node.names:
            yield alias.asname or alias.name, getattr(_resolve_module(node.module or ""), alias.name, _UNRESOLVED_VALUE)


def _resolve_module(name: str) -> Any:
    return (
        importlib.import_module(name)
        if name in _RESOLVABLE_STDLIB_MODULES
        else sys.modules.get(name, _UNRESOLVED_VALUE)
    )
