"""Find the text that a function was compiled from, and compile that text again without running it.

The text is the function's own ``def`` or ``lambda``, and nothing else of its file, which may hold secrets. What the
compiler also needs to know, such as the enclosing class, is rebuilt from names. A text counts only if it compiles to
the function's bytecode, so a file that was edited since it ran gives none.
"""

import __future__

import ast
import linecache
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.util import MAGIC_NUMBER
from inspect import CO_NESTED
from types import CodeType
from typing import Any, Final, NamedTuple

from rayraft.util.locks import new_rlock
from rayraft.util.per_process import PerProcess

type Scope = tuple[str, ...]  # the enclosing definitions, outermost first, such as ("class Shop", "def total")
type _Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.ClassDef

_ANNOTATE: Final = "__annotate__"  # the compiler makes it from the annotations of a function or class
_CO_METHOD: Final = 0x8000000
_SCOPE_FLAGS: Final = CO_NESTED | _CO_METHOD  # they do not change how code runs
_FUTURE_FLAGS: Final[int] = __future__.annotations.compiler_flag | __future__.barry_as_FLUFL.compiler_flag
_INVALID_TEXT: Final = SyntaxError, ValueError, RecursionError
_compiler_lock = PerProcess(new_rlock)  # the filters of `warnings` are global


class SourceText(NamedTuple):
    """What is stored beside a function's bytecode, as a plain tuple. Add fields only at the end."""

    magic: bytes  # identifies the bytecode's version of Python
    file: str
    text: str = ""  # empty if it is unknown. It keeps the columns of the file
    line: int = 0  # of the text
    name: str = ""  # of the code object
    scope: Scope = ()
    free_variables: tuple[str, ...] = ()
    imports: tuple[str, ...] = ()  # a method call on a name that the module imports has other bytecode
    future_flags: int = 0


def find_source(code: CodeType, variables: Mapping[str, Any]) -> SourceText:
    """Return the source of the code of a function with these global ``variables``."""
    for text in _texts_of_file(code, variables):
        with suppress(*_INVALID_TEXT):
            if found := _find_in(code, code.co_filename, *_definitions_in_file(text)):
                return found
    return SourceText(MAGIC_NUMBER, code.co_filename)


def find_nested_source(code: CodeType, outer: SourceText) -> SourceText:
    """Return the source of code that is part of the function with the source ``outer``."""
    unknown = SourceText(MAGIC_NUMBER, outer.file)
    if not outer.text:
        return unknown
    lines = [""] * (outer.line - 1) + outer.text.split("\n")
    definitions = [*_definitions(parse_definition(outer), outer.scope)]
    return _find_in(code, outer.file, lines, definitions, outer.imports) or unknown


@lru_cache(maxsize=4096)
def compile_source(source: SourceText) -> CodeType | None:
    """Return the code for this version of Python, or None if the text is unknown or not valid in it."""
    if not source.text:
        return None
    try:
        module, depth = _enclose(parse_definition(source), source)
        code: CodeType = _compile(module, source.file, source.future_flags)
    except _INVALID_TEXT:
        return None
    for _ in range(depth):
        code = _nested(code)[-1]
    level = _nested(code)
    while level:
        # The code of a definition follows that of its defaults, and a class's annotations follow its methods'.
        if named := [each for each in level if each.co_name == source.name]:
            return named[-1] if named[-1].co_freevars == source.free_variables else None
        level = [inner for each in level for inner in _nested(each)]
    return None


def _nested(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if type(constant) is CodeType]


def _compile(source: str | ast.Module, file: str, flags: int) -> Any:
    with _compiler_lock(), warnings.catch_warnings(action="ignore"):  # the user has seen them when the code first ran
        return compile(source, file, "exec", flags, dont_inherit=True)


def _parse(text: str) -> Any:
    return _compile(text, "<source>", ast.PyCF_ONLY_AST)


def parse_definition(source: SourceText) -> Any:
    statement: Any
    if source.name == "<lambda>":
        [statement] = _parse(f"(\n{source.text}\n)").body
        return ast.increment_lineno(statement, source.line - 2)
    if source.text[0].isspace():
        [statement] = _parse(f"if True:\n{source.text}").body[0].body
        return ast.increment_lineno(statement, source.line - 2)
    [statement] = _parse(source.text).body
    return ast.increment_lineno(statement, source.line - 1)


def _enclose(statement: Any, source: SourceText) -> tuple[ast.Module, int]:
    """Return a module that has a definition in its scopes, and the number of these."""
    for header in reversed(source.scope):
        kind, _, name = header.partition(" ")
        if kind == "class":
            statement = ast.ClassDef(name=name, body=[statement])
        else:
            statement = ast.FunctionDef(name=name, args=ast.arguments(), body=[statement])
    if source.free_variables:
        body = [statement]
        if type(statement) is not ast.Expr and statement.name not in source.free_variables:
            body.insert(0, ast.Global([statement.name]))
        parameters = ast.arguments(args=[ast.arg(name) for name in source.free_variables])
        statement = ast.FunctionDef(name="<closure>", args=parameters, body=body)
    imports = [ast.Import([ast.alias(name)]) for name in source.imports]
    module = ast.fix_missing_locations(ast.Module([*imports, statement]))
    return module, len(source.scope) + bool(source.free_variables)


def _texts_of_file(code: CodeType, variables: Mapping[str, Any]) -> Iterator[str]:
    """Yield what the file or cell of some code may have contained."""
    yield "".join(linecache.getlines(code.co_filename))
    yield "".join(linecache._getlines_from_code(code))  # type: ignore[attr-defined]  # the REPL and ``python -c``
    loader: Any = variables.get("__loader__")
    with suppress(AttributeError, ImportError, OSError):  # a stored module, or a file that `linecache` read too early
        yield loader.get_source(variables.get("__name__")) or ""


@lru_cache(maxsize=16)
def _definitions_in_file(text: str) -> tuple[list[str], list[tuple[_Definition, Scope]], list[str]]:
    """Return the lines of a file, its definitions, and the names that it imports at the top level."""
    tree = _parse(text)
    return text.split("\n"), [*_definitions(tree, ())], [*_imported_names(tree)]


def _definitions(root: ast.AST, outer: Scope) -> Iterator[tuple[_Definition, Scope]]:
    pending = [(root, outer)]
    for node, scope in pending:  # grows during iteration
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)):
            yield node, scope
            inner = *scope, f"{'class' if type(node) is ast.ClassDef else 'def'} {_name_of(node)}"
            body = {*map(id, node.body)} if isinstance(node.body, list) else {id(node.body)}
            pending += [(child, inner if id(child) in body else scope) for child in ast.iter_child_nodes(node)]
        else:
            pending += [(child, scope) for child in ast.iter_child_nodes(node)]


def _imported_names(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.alias):
        yield (node.asname or node.name).partition(".")[0]
    elif not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.expr)):
        for child in ast.iter_child_nodes(node):
            yield from _imported_names(child)


def _name_of(node: _Definition) -> str:
    return "<lambda>" if isinstance(node, ast.Lambda) else node.name


def _first_line(node: _Definition) -> int:
    return min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))


def _find_in(
    code: CodeType,
    file: str,
    lines: list[str],
    definitions: list[tuple[_Definition, Scope]],
    imported: list[str] | tuple[str, ...],
) -> SourceText | None:
    """Try the definitions with the code's name, nearest first, since an edit elsewhere in the file moves them."""
    start = code.co_firstlineno
    if code.co_name == _ANNOTATE:
        candidates = [each for each in definitions if _first_line(each[0]) <= start <= (each[0].end_lineno or 0)]
    else:
        candidates = [each for each in definitions if _name_of(each[0]) == code.co_name]
    expected = _comparable(code)
    for node, scope in sorted(candidates, key=lambda each: abs(_first_line(each[0]) - start)):
        text = _text_of(node, lines)
        line = _first_line(node) if code.co_name == _ANNOTATE else start
        flags = code.co_flags & _FUTURE_FLAGS
        source = SourceText(MAGIC_NUMBER, file, text, line, code.co_name, scope, code.co_freevars, (), flags)
        used = {each.id for each in ast.walk(node) if type(each) is ast.Name}.intersection(imported)
        # IPython compiles each statement of a cell separately, and so knows of no import.
        for variant in (source._replace(imports=tuple(sorted(used))), source):
            if (compiled := compile_source(variant)) is not None and _comparable(compiled) == expected:
                return variant
    return None


def _text_of(node: _Definition, lines: list[str]) -> str:
    """Return the lines of a definition. Those of a lambda lose the rest of their statement. Columns count bytes."""
    own = [line.encode() for line in lines[_first_line(node) - 1 : node.end_lineno]]
    own[-1] = own[-1][: node.end_col_offset]
    if isinstance(node, ast.Lambda):
        own[0] = b" " * node.col_offset + own[0][node.col_offset :]
    return b"\n".join(own).decode()


def _comparable(code: CodeType) -> CodeType:
    constants = tuple(_comparable(each) if type(each) is CodeType else each for each in code.co_consts)
    return code.replace(co_consts=constants, co_flags=code.co_flags & ~_SCOPE_FLAGS)
