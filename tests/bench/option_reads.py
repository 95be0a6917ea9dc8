"""Find the options that a benchmark section reads, by following its source code through the functions it names."""

import ast
import inspect
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any

from rayraft.bench.peers.systems import PeerSystem
from rayraft.bench.plan import PLAN_FIELDS_BY_OPTION, GroupUnderTest, Plan
from rayraft.bench.sections import tls

OPTIONS_BY_ATTRIBUTE = {field.name: {name} for name, field in PLAN_FIELDS_BY_OPTION.items()} | {
    "disks": {"data_dir", "keep"},
    "settings": {"fsync", "links"},
    "node_counts": {"nodes"},
    "_fitting_records": {"records"},  # other options only bound its default
}
RUNS_IN_ANOTHER_PROCESS = {tls.tls: tls.serve}
PLAN_MEMBERS = {name for name in vars(Plan) if not name.startswith("__")} - {
    *Plan.__dataclass_fields__,
    *OPTIONS_BY_ATTRIBUTE,
}


def options_read(section: Any) -> set[str]:
    """Return the options that the section's code can read."""
    attributes: set[str] = set()
    for entry in section, RUNS_IN_ANOTHER_PROCESS.get(section, section):
        _follow(entry, attributes, set())
    return {option for attribute in attributes for option in OPTIONS_BY_ATTRIBUTE.get(attribute, ())}


def _follow(code: Any, attributes: set[str], seen: set[int]) -> None:
    if id(code) in seen:
        return
    seen.add(id(code))
    names, is_member = vars(sys.modules[code.__module__]), code.__qualname__.startswith("Plan.")
    nodes = [*_walk(_definition(code))]
    variables = {node.arg for node in nodes if isinstance(node, ast.arg)}
    variables |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    for node in nodes:
        reached = None
        if isinstance(node, ast.Name) and node.id not in variables:
            reached = names.get(node.id)
        elif isinstance(node, ast.Attribute):
            base = ast.unparse(node.value)
            if inspect.ismodule(names.get(base)):
                reached = getattr(names[base], node.attr, None)
            elif node.attr in PLAN_MEMBERS and (is_member or "plan" in base or base == "alone"):
                member = vars(Plan)[node.attr]
                reached = getattr(member, "fget", member)
            elif node.attr == "run_callers":
                reached = PeerSystem.run_callers
            elif node.attr == "warm_up" or (node.attr == "run" and base in ("target", "group", "reader")):
                attributes.add("warmup")  # `GroupUnderTest` applies it
            elif base.endswith("plan") or (is_member and base == "self" and node.attr != "warmup"):
                attributes.add(node.attr)
        if _is_benchmark_code(reached):
            _follow(inspect.unwrap(reached), attributes, seen)


def _is_benchmark_code(value: Any) -> bool:
    is_code = inspect.isfunction(value) or (inspect.isclass(value) and value not in (Plan, GroupUnderTest))
    return is_code and value.__module__.startswith("rayraft.bench") and "<" not in value.__qualname__


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but skip annotations, which do not run."""
    yield node
    for name, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and name not in ("annotation", "returns"):
                yield from _walk(child)


def _definition(code: Any) -> Any:
    node: Any = _module_tree(code.__module__)
    for name in code.__qualname__.split("."):
        node = next(child for child in reversed(node.body) if getattr(child, "name", "") == name)
    return node


@cache
def _module_tree(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[name]))
