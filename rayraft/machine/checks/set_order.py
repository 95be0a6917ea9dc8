"""Find code that depends on the iteration order of a set of strings, which differs between processes."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping

from rayraft.machine.checks.impure_calls import SET_ORDER_DIAGNOSIS, Diagnosis

STRING, STRING_SEQUENCE, STRING_SET = "a string", "strings in an order", "a set of strings"
_TYPES_BY_ANNOTATION = {
    STRING: re.compile(r"str"),
    STRING_SEQUENCE: re.compile(
        r"(\w+\.)*(list|tuple|List|Tuple|Iterable|Sequence|Collection|Iterator)\[str(, \.\.\.)?\]"
    ),
    STRING_SET: re.compile(r"(\w+\.)*(set|frozenset|Set|FrozenSet|AbstractSet|MutableSet)\[str\]"),
}
_BUILTIN_RESULT_TYPES = dict.fromkeys(("str", "repr", "format", "chr", "hex"), STRING)
_METHOD_RESULT_TYPES = dict.fromkeys(
    ["casefold", "decode", "format", "join", "lower", "lstrip", "replace", "rstrip", "strip", "upper"], STRING
)
_METHOD_RESULT_TYPES |= dict.fromkeys(("rsplit", "split", "splitlines"), STRING_SEQUENCE)
_SET_METHODS = {"copy", "difference", "intersection", "symmetric_difference", "union"}
_ORDER_PRESERVING_FUNCTIONS = {"deque", "enumerate", "iter", "list", "tuple"}
_ORDER_INSENSITIVE_FUNCTIONS = {"all", "any", "frozenset", "len", "max", "min", "set", "sorted", "sum"}
_APPEND_METHODS = {"append", "appendleft", "extend", "insert", "put"}


class SetOrderChecker:
    """Infers which names and attributes in a class's functions definitely hold strings or sets of strings."""

    def __init__(self, functions: Iterable[ast.AST]) -> None:
        self._inferred_types: dict[str, str] = {}  # keyed by source expression, such as "self.names"
        for function in functions:
            self.enter_function(function)

    def enter_function(self, function: ast.AST) -> None:
        """Infer the types of a function's local names, and discard those of the previous function."""
        self._inferred_types = {name: kind for name, kind in self._inferred_types.items() if "." in name}
        for node in ast.walk(function):
            if isinstance(node, ast.arg) and node.annotation is not None:
                self._inferred_types[node.arg] = _type_from_annotation(node.annotation)
            elif isinstance(node, ast.AnnAssign):
                self._inferred_types[ast.unparse(node.target)] = _type_from_annotation(node.annotation)
            elif isinstance(node, ast.Assign) and self._infer_type(node.value) == STRING_SET:
                self._inferred_types.update((ast.unparse(target), STRING_SET) for target in node.targets)

    def _infer_type(self, node: ast.AST) -> str:
        """Return `STRING`, `STRING_SEQUENCE` or `STRING_SET`, or "" if the type of ``node`` is unknown."""
        if isinstance(node, (ast.Name, ast.Attribute)):
            return self._inferred_types.get(ast.unparse(node), "")
        if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
            return STRING
        if isinstance(node, (ast.List, ast.Tuple, ast.Set)):
            has_text = any(self._infer_type(each) == STRING for each in node.elts)
        elif isinstance(node, (ast.ListComp, ast.GeneratorExp, ast.SetComp)):
            has_text = self._infer_type(node.elt) == STRING
        elif isinstance(node, ast.BinOp) and isinstance(node.op, (ast.BitOr, ast.BitAnd, ast.Sub, ast.BitXor)):
            return STRING_SET if STRING_SET in (self._infer_type(node.left), self._infer_type(node.right)) else ""
        else:
            return self._infer_call_type(node) if isinstance(node, ast.Call) else ""
        return "" if not has_text else STRING_SET if isinstance(node, (ast.Set, ast.SetComp)) else STRING_SEQUENCE

    def _infer_call_type(self, call: ast.Call) -> str:
        called, first = call.func, call.args[0] if call.args else ast.Pass()
        if isinstance(called, ast.Attribute):
            if called.attr in _SET_METHODS and self._infer_type(called.value) == STRING_SET:
                return STRING_SET
            return _METHOD_RESULT_TYPES.get(called.attr, "")
        name = syntax_node_name(called)
        if name in ("set", "frozenset"):
            return STRING_SET if self._infer_type(first) else ""
        if name == "map":
            return STRING_SEQUENCE if syntax_node_name(first) in _BUILTIN_RESULT_TYPES else ""
        return _BUILTIN_RESULT_TYPES.get(name, "")

    def findings(self, node: ast.AST, parents: Mapping[ast.AST, ast.AST]) -> Iterator[tuple[str, Diagnosis]]:
        """Yield ``node`` if its result depends on the order of a set of strings. ``parents`` maps nodes to parents."""
        parent = parents.get(node)  # the order does not matter in ``sorted(list(names))``
        if self._depends_on_order(node) and not (
            isinstance(parent, ast.Call) and syntax_node_name(parent.func) in _ORDER_INSENSITIVE_FUNCTIONS
        ):
            yield f"`{ast.unparse(node).partition(chr(10))[0].rstrip(':')}`", SET_ORDER_DIAGNOSIS

    def _depends_on_order(self, node: ast.AST) -> bool:
        if isinstance(node, (ast.For, ast.AsyncFor)):
            return self._infer_type(node.iter) == STRING_SET and any(map(_exposes_order, ast.walk(node)))
        if isinstance(node, (ast.ListComp, ast.DictComp)):
            return any(self._infer_type(each.iter) == STRING_SET for each in node.generators)
        if isinstance(node, ast.Starred):
            return self._infer_type(node.value) == STRING_SET
        if not isinstance(node, ast.Call):
            return False
        called = node.func
        if isinstance(called, ast.Attribute) and called.attr == "pop" and not node.args:
            return self._infer_type(called.value) == STRING_SET
        in_order = syntax_node_name(called) in _ORDER_PRESERVING_FUNCTIONS or getattr(called, "attr", "") in (
            "fromkeys",
            "join",
            "extend",
        )
        return in_order and bool(node.args) and self._infer_type(node.args[0]) == STRING_SET


def _type_from_annotation(annotation: ast.AST) -> str:
    written = ast.unparse(annotation).strip("'\"")
    return next((kind for kind, form in _TYPES_BY_ANNOTATION.items() if form.fullmatch(written)), "")


def syntax_node_name(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else ""


def _exposes_order(node: ast.AST) -> bool:
    """Return whether this node makes the iteration order of its enclosing loop observable."""
    if isinstance(node, ast.Call):
        return isinstance(node.func, ast.Attribute) and node.func.attr in _APPEND_METHODS
    if isinstance(node, ast.Assign):
        return any(isinstance(target, ast.Subscript) for target in node.targets)
    return isinstance(node, (ast.Break, ast.Return, ast.Yield))
