"""Find code that depends on the iteration order of a set of strings, which differs between processes."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping

from rayraft.machine.code.outside import ORDER, Why

TEXT, TEXTS, SET = "a string", "strings in an order", "a set of strings"
_ANNOTATIONS = {
    TEXT: re.compile(r"str"),
    TEXTS: re.compile(r"(\w+\.)*(list|tuple|List|Tuple|Iterable|Sequence|Collection|Iterator)\[str(, \.\.\.)?\]"),
    SET: re.compile(r"(\w+\.)*(set|frozenset|Set|FrozenSet|AbstractSet|MutableSet)\[str\]"),
}
_RESULTS = dict.fromkeys(("str", "repr", "format", "chr", "hex"), TEXT)
_OF_METHODS = dict.fromkeys(
    ["casefold", "decode", "format", "join", "lower", "lstrip", "replace", "rstrip", "strip", "upper"], TEXT
)
_OF_METHODS |= dict.fromkeys(("rsplit", "split", "splitlines"), TEXTS)
_OF_SETS = {"copy", "difference", "intersection", "symmetric_difference", "union"}
_IN_ORDER = {"deque", "enumerate", "iter", "list", "tuple"}
_WHATEVER_ORDER = {"all", "any", "frozenset", "len", "max", "min", "set", "sorted", "sum"}
_ADDING = {"append", "appendleft", "extend", "insert", "put"}


class StringSets:
    """Infers which names and attributes in a class's functions definitely hold strings or sets of strings."""

    def __init__(self, functions: Iterable[ast.AST]) -> None:
        self._kinds: dict[str, str] = {}  # keyed by source expression, such as "self.names"
        for function in functions:
            self.begin(function)

    def begin(self, function: ast.AST) -> None:
        """Infer the types of a function's local names, and discard those of the previous function."""
        self._kinds = {name: kind for name, kind in self._kinds.items() if "." in name}
        for node in ast.walk(function):
            if isinstance(node, ast.arg) and node.annotation is not None:
                self._kinds[node.arg] = _annotated(node.annotation)
            elif isinstance(node, ast.AnnAssign):
                self._kinds[ast.unparse(node.target)] = _annotated(node.annotation)
            elif isinstance(node, ast.Assign) and self._kind(node.value) == SET:
                self._kinds.update((ast.unparse(target), SET) for target in node.targets)

    def _kind(self, node: ast.AST) -> str:
        """Return `STRING`, `STRING_SEQUENCE` or `STRING_SET`, or "" if the type of ``node`` is unknown."""
        if isinstance(node, (ast.Name, ast.Attribute)):
            return self._kinds.get(ast.unparse(node), "")
        if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
            return TEXT
        if isinstance(node, (ast.List, ast.Tuple, ast.Set)):
            has_text = any(self._kind(each) == TEXT for each in node.elts)
        elif isinstance(node, (ast.ListComp, ast.GeneratorExp, ast.SetComp)):
            has_text = self._kind(node.elt) == TEXT
        elif isinstance(node, ast.BinOp) and isinstance(node.op, (ast.BitOr, ast.BitAnd, ast.Sub, ast.BitXor)):
            return SET if SET in (self._kind(node.left), self._kind(node.right)) else ""
        else:
            return self._kind_of_call(node) if isinstance(node, ast.Call) else ""
        return "" if not has_text else SET if isinstance(node, (ast.Set, ast.SetComp)) else TEXTS

    def _kind_of_call(self, call: ast.Call) -> str:
        called, first = call.func, call.args[0] if call.args else ast.Pass()
        if isinstance(called, ast.Attribute):
            if called.attr in _OF_SETS and self._kind(called.value) == SET:
                return SET
            return _OF_METHODS.get(called.attr, "")
        name = name_of(called)
        if name in ("set", "frozenset"):
            return SET if self._kind(first) else ""
        if name == "map":
            return TEXTS if name_of(first) in _RESULTS else ""
        return _RESULTS.get(name, "")

    def faults(self, node: ast.AST, above: Mapping[ast.AST, ast.AST]) -> Iterator[tuple[str, Why]]:
        """Yield ``node`` if its result depends on the order of a set of strings. ``parents`` maps nodes to parents."""
        user = above.get(node)  # the order does not matter in ``sorted(list(names))``
        if self._depends(node) and not (isinstance(user, ast.Call) and name_of(user.func) in _WHATEVER_ORDER):
            yield f"`{ast.unparse(node).partition(chr(10))[0].rstrip(':')}`", ORDER

    def _depends(self, node: ast.AST) -> bool:
        if isinstance(node, (ast.For, ast.AsyncFor)):
            return self._kind(node.iter) == SET and any(map(_keeps_order, ast.walk(node)))
        if isinstance(node, (ast.ListComp, ast.DictComp)):
            return any(self._kind(each.iter) == SET for each in node.generators)
        if isinstance(node, ast.Starred):
            return self._kind(node.value) == SET
        if not isinstance(node, ast.Call):
            return False
        called = node.func
        if isinstance(called, ast.Attribute) and called.attr == "pop" and not node.args:
            return self._kind(called.value) == SET
        in_order = name_of(called) in _IN_ORDER or getattr(called, "attr", "") in ("fromkeys", "join", "extend")
        return in_order and bool(node.args) and self._kind(node.args[0]) == SET


def _annotated(annotation: ast.AST) -> str:
    written = ast.unparse(annotation).strip("'\"")
    return next((kind for kind, form in _ANNOTATIONS.items() if form.fullmatch(written)), "")


def name_of(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else ""


def _keeps_order(node: ast.AST) -> bool:
    """Return whether this node makes the iteration order of its enclosing loop observable."""
    if isinstance(node, ast.Call):
        return isinstance(node.func, ast.Attribute) and node.func.attr in _ADDING
    if isinstance(node, ast.Assign):
        return any(isinstance(target, ast.Subscript) for target in node.targets)
    return isinstance(node, (ast.Break, ast.Return, ast.Yield))
