"""Hash the source that a top-level name gets its meaning from when its module runs.

A name's *declaration* is what defines it, without the bodies of its functions: decorators, signatures, fields and
assigned expressions. Its *inputs* are the declaration and all the definitions that it leads to, in any user module.
Neither depends on a value, so both are the same in every run of an unedited program.
"""

import ast
import copy
import symtable
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from rayraft.machine.code.modules import MAIN_MODULE, Source, modules_imported_by
from rayraft.machine.hashing.digest import digest_of

# Only a part of a script is stored, so that part ends with a dict of this name, which has the hashes of the inputs.
SCRIPT_INPUTS = "__rayraft_inputs__"
FUNCTION_STATEMENTS = ast.FunctionDef, ast.AsyncFunctionDef
_DEFINITIONS = ast.ClassDef, *FUNCTION_STATEMENTS


def parse_without_docstrings(text: str | None, empty_body: list[ast.stmt]) -> ast.Module:
    try:
        tree = ast.parse(text or "")
    except SyntaxError, ValueError:  # the file was edited since it ran
        return ast.Module([], [])
    for node in ast.walk(tree):
        if isinstance(node, (ast.Module, *_DEFINITIONS)):
            node.body = [each for each in node.body if not _is_docstring(each)] or empty_body
    return tree


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def names_defined_by(statement: ast.stmt) -> set[str]:
    if isinstance(statement, _DEFINITIONS):
        return {statement.name}
    return {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def declaration_hashes(module: str, name: str, sources: Mapping[str, Source]) -> tuple[str, str]:
    """Return the hashes of a name's declaration and inputs in stored ``sources``. An unknown one is empty."""
    index = _index_of(module, sources)
    inputs = index.stored_inputs.get(name, "") if module == MAIN_MODULE else inputs_hash(module, name, sources)
    return _hash(map(_declaration, index.definitions.get(name, ()))) or inputs, inputs


def inputs_hash(module: str, name: str, sources: Mapping[str, Source]) -> str:
    """Hash the inputs of a name, given the whole source of its module."""
    texts: set[str] = set()
    wanted: list[tuple[str, str, frozenset[str]]] = []  # a module, a name in it, and the attributes that may be read
    seen = set()

    def add(module: str, text: str) -> None:
        variables, attributes = _names_read_by(text)
        texts.add(text)
        wanted.extend((module, variable, attributes) for variable in variables)

    own = _index_of(module, sources)
    # A variable counts as edited only if its value differs too. Code has no such check, so it ignores ``log.info()``.
    is_code = any(isinstance(node, _DEFINITIONS) for node in own.definitions.get(name, ()))
    if is_code:
        for node in own.definitions[name]:
            add(module, _declaration(node))
    else:
        wanted.append((module, name, frozenset()))
    for item in wanted:  # grows during iteration
        if item in seen:
            continue
        seen.add(item)
        module, name, attributes = item
        index = _index_of(module, sources)
        changes = () if is_code else index.changes.get(name, ())
        for node in [*index.definitions.get(name, ()), *changes]:
            add(module, ast.unparse(node))
        for origin, imported in [*index.imports.get(name, ()), *index.imports.get("*", ())]:
            wanted += [(origin, each, attributes) for each in (name if imported == "*" else imported, *attributes)]
    return _hash(sorted(texts))


class _Index:
    """The statements that run when a module is imported, by the name that they concern."""

    def __init__(self, module: str, source: Source) -> None:
        self._module, self._is_package = module, source.package
        self.definitions: dict[str, list[ast.AST]] = defaultdict(list)
        self.changes: dict[str, list[ast.AST]] = defaultdict(list)  # of variables, such as ``TABLE[key] = value``
        self.imports: dict[str, list[tuple[str, str]]] = defaultdict(list)  # each possible module, and the name there
        self.stored_inputs: dict[str, str] = {}
        self._add(parse_without_docstrings(source.text, empty_body=[ast.Pass()]), conditions=[])

    def _add(self, node: ast.AST, conditions: list[ast.expr]) -> None:
        if isinstance(node, (ast.Module, ast.If, ast.With, ast.Try, ast.ExceptHandler)):
            for child in ast.iter_child_nodes(node):
                self._add(child, [*conditions, node.test] if isinstance(node, ast.If) else conditions)
        elif isinstance(node, (ast.Import, ast.ImportFrom)):
            origins = modules_imported_by(ast.unparse(node), self._module, package=self._is_package)
            for alias in node.names:
                self.imports[alias.asname or alias.name.partition(".")[0]] += [(each, alias.name) for each in origins]
        elif isinstance(node, ast.Assign) and names_defined_by(node) == {SCRIPT_INPUTS}:
            self.stored_inputs = ast.literal_eval(node.value)
        elif isinstance(node, ast.stmt):
            for name in self._variables_changed_by(node):
                self.changes[name] += [*conditions, node]
            for name in names_defined_by(node):
                self.definitions[name] += [*conditions, node]

    def _variables_changed_by(self, statement: ast.stmt) -> set[str]:
        """A definition changes what its decorators change, such as a table of handlers."""
        running: list[ast.AST] = [statement]
        if isinstance(statement, _DEFINITIONS):
            names = {
                name for decorator in statement.decorator_list for name in _names_read_by(ast.unparse(decorator))[0]
            }
            running = [node for name in names for node in self.definitions.get(name, ())]
        changed = {name for node in running for name in _changed_in_place(node)} & self.definitions.keys()
        return {name for name in changed if not isinstance(self.definitions[name][-1], _DEFINITIONS)}


_cached_index = lru_cache(maxsize=256)(_Index)


def _index_of(module: str, sources: Mapping[str, Source]) -> _Index:
    """A built-in class is no input, because it changes with the version of rayraft."""
    is_known = module in sources and not module.startswith("rayraft.")
    return _cached_index(module, sources[module]) if is_known else _cached_index("", Source("", "", package=False))


def _changed_in_place(code: ast.AST) -> Iterator[str]:
    """Yield the variables whose items or attributes are set or deleted, or whose methods are called for an effect."""
    for node in ast.walk(code):
        is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
        if is_call or isinstance(getattr(node, "ctx", None), (ast.Store, ast.Del)):
            while isinstance(node, (ast.Expr, ast.Call, ast.Attribute, ast.Subscript)):
                node = node.func if isinstance(node, ast.Call) else node.value
            if isinstance(node, ast.Name):
                yield node.id


def _declaration(node: ast.AST) -> str:
    return ast.unparse(_without_function_bodies(node))


def _without_function_bodies(node: Any) -> Any:
    if isinstance(node, ast.ClassDef):
        return copy.replace(node, body=[*map(_without_function_bodies, node.body)])
    return copy.replace(node, body=[ast.Pass()]) if isinstance(node, FUNCTION_STATEMENTS) else node


@lru_cache(maxsize=4096)
def _names_read_by(text: str) -> tuple[frozenset[str], frozenset[str]]:
    """Return the globals and the attributes that code may read."""
    variables = set()
    scopes = [symtable.symtable(text, "", "exec")]
    for scope in scopes:  # grows during iteration
        scopes += scope.get_children()
        for symbol in scope.get_symbols():
            may_shadow = isinstance(scope, symtable.Class) and not symbol.is_namespace()  # as in ``LIMIT = LIMIT``
            if symbol.is_referenced() and (symbol.is_global() or may_shadow):
                variables.add(symbol.get_name())
    attributes = {node.attr for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Attribute)}
    return frozenset(variables), frozenset(attributes)


def _hash(texts: Iterable[str]) -> str:
    listed = list(texts)
    return digest_of(listed).hex() if listed else ""
