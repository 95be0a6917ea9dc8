"""Write the code that a refused upgrade asks the user to paste."""

import ast
import builtins
import inspect
import re
import sys
import textwrap
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import PurePath
from typing import Any

from rayraft.errors import UpgradeFailed
from rayraft.machine.code.edits import MIGRATE_HOOK
from rayraft.machine.code.functions import function_syntax_tree
from rayraft.machine.code.layout import PYDANTIC_PRIVATE, is_private_field, slots_of
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.state import store_base
from rayraft.util.annotations import signature_of

_SLOT_STATES = {  # the state of an object with slots as a dict, by the name of its generated ``__setstate__``
    "": "{**(state[0] or {}), **state[1]}",
    "slots_setstate": "{**state[1]} if isinstance(state, tuple) else {**state}",
    "_dataclass_setstate": "dict(zip(self.__dataclass_fields__, state))",
}
_ARGUMENT_COMMENT = "  # the constructor's argument"
_ARGUMENT_LINE = re.compile(rf"^( +)(\w+) = .*{_ARGUMENT_COMMENT}$", re.MULTILINE)


def describe_renames(renames: Mapping[str, str]) -> str:
    pairs = ", and ".join(f"{old} is now {new}" for old, new in renames.items())
    return f"The code below assumes that {pairs}. If that is not so, delete the line that copies the old value."


def generate_migration_hook(cls: type, others: Collection[str], renames: Mapping[str, str] = {}) -> str:
    """Return the source of a migration that makes the ``renames``, and sets ``others`` as ``__init__`` does."""
    body = ["new = cls.__new__(cls)", *_attribute_copy_lines(cls, others)]
    for old, new in renames.items():
        body.append(_assignment_line(cls, new, f"old.{old}"))
        if cls.__dictoffset__:
            body.append(f'new.__dict__.pop("{old}", None)')
    parameters = _parameters_of(cls)
    written = _initial_expressions(cls, "new", parameters)
    ordered = [*(name for name in others if name not in written), *(name for name in written if name in others)]
    expressions = {name: written.get(name) for name in ordered if name not in renames.values()}
    used = {name for code in expressions.values() for name in _names_in(code or "None")}
    for name, parameter in parameters.items():
        if name in used:
            default = None if parameter.default is parameter.empty else _source_of(parameter.default, cls)
            body.append(f"{name} = {default}{_ARGUMENT_COMMENT}")
    body += [_assignment_line(cls, name, code) for name, code in expressions.items()]
    if store_base(cls) is not None:  # its state lacks the attributes of a subclass, which may save it in another form
        body.append("new.__setstate__(new.__getstate__())")
    return _method_source(["@classmethod", f"def {MIGRATE_HOOK}(cls, old):"], [*body, "return new"])


def argument_sources(cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, str]:
    """Return the source of each argument in ``cls(*args, **kwargs)`` that has one, by parameter."""
    try:
        arguments = signature_of(cls).bind(*args, **kwargs).arguments
    except TypeError, ValueError:
        return {}
    return {name: source for name, value in arguments.items() if (source := _source_of(value, cls))}


def with_arguments(text: str, sources: Mapping[str, str]) -> str:
    """Put `argument_sources` into a generated migration. A node knows the first arguments, and `start` later ones."""

    def fill(line: re.Match[str]) -> str:
        indentation, name = line.groups()
        return f"{indentation}{name} = {sources[name]}{_ARGUMENT_COMMENT}" if name in sources else line[0]

    return _ARGUMENT_LINE.sub(fill, text)


@contextmanager
def refusing_with_arguments(cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[None]:
    """If the block refuses an upgrade, put the arguments of `start` into the code to paste."""
    try:
        yield
    except UpgradeFailed as error:
        error.args = (with_arguments(str(error), argument_sources(cls, args, kwargs)),)
        raise


def _source_of(value: Any, cls: type) -> str | None:
    """Return an expression for a value that works in the module of ``cls``, if it has one."""
    if isinstance(value, PurePath):
        return f'__import__("pathlib").Path({str(value)!r})'
    try:
        source = f"{type(value).__name__}.{value.name}" if isinstance(value, Enum) else repr(value)
        tree = ast.parse(source, mode="eval")
    except Exception:  # ``__repr__`` may return or raise anything
        return None
    is_abridged = any(isinstance(node, ast.Constant) and node.value is ... for node in ast.walk(tree))
    own = type(value).__name__ if type(value).__module__ == cls.__module__ else ""  # a node does not run a script
    known = {*dir(builtins), *dir(sys.modules.get(cls.__module__)), own}
    return ast.unparse(tree) if _names_in(source) <= known and not is_abridged else None


def _names_in(expression: str) -> set[str]:
    return {node.id for node in ast.walk(ast.parse(expression)) if isinstance(node, ast.Name)}


def _parameters_of(cls: type) -> dict[str, inspect.Parameter]:
    """Return the constructor's parameters that a migration can have as local variables."""
    constructor = inspect.getattr_static(cls, "__init__")
    _self, *parameters = signature_of(constructor).parameters.values()
    named = (each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD))
    return {each.name: each for each in named if each.name not in ("cls", "old", "new")}


def generate_setstate(cls: type, missing: Collection[str], renames: Mapping[str, str]) -> str:
    """Return the source of a ``__setstate__`` that makes the ``renames``, and sets ``missing`` as ``__init__`` does."""
    head, current = ["def __setstate__(self, state):"], getattr(cls, "__setstate__", None)
    attributes, body, restore = "self.__dict__", ["self.__dict__.update(state)"], list[str]()
    generated = getattr(current, "__name__", "")
    if slots_of(cls) and generated in _SLOT_STATES:
        attributes, body = "state", [f"state = {_SLOT_STATES[generated]}"]
        restore = ["for name, value in state.items():", "    object.__setattr__(self, name, value)"]
    elif "__setstate__" in vars(cls):  # older values may still need it
        earlier = f"_setstate_before_{next(iter([*renames.values(), *missing]))}"
        head, body = [f"{earlier} = __setstate__", *head], [f"self.{earlier}(state)"]
    elif current is not None:
        body = ["super().__setstate__(state)"]
    for old, new in renames.items():
        stored = f'{attributes}["{old}"]'
        body += [f'if "{old}" in {attributes}:', f'    {attributes}["{new}"] = {stored}', f"    del {stored}"]
    body += restore
    written = _initial_expressions(cls, "self")
    for name in missing:
        if name not in renames.values() or name in written:
            body.append(f'if not hasattr(self, "{name}"):')
            body.append(f"    {_assignment_line(cls, name, written.get(name), 'self')}")
    return _method_source(head, body)


def _method_source(head: Iterable[str], body: Iterable[str]) -> str:
    return textwrap.indent("\n".join([*head, *(f"    {line}" for line in body)]), "    ")


def _attribute_copy_lines(cls: type, others: Collection[str]) -> Iterator[str]:
    """Yield the source lines of a generated migration method that copy the old object's attributes."""
    if hasattr(cls, "__setstate__") and hasattr(cls, "__getstate__") and store_base(cls) is None:
        yield "new.__setstate__(old.__getstate__())"
        return
    if cls.__dictoffset__:
        yield "new.__dict__.update(old.__dict__)"
    for name in slots_of(cls):
        if name not in others:
            yield f'if hasattr(old, "{name}"):'
            yield f"    {_assignment_line(cls, name, f'old.{name}')}"


def _assignment_line(cls: type, name: str, code: str | None, target: str = "new") -> str:
    """Return the source line that sets an attribute to ``code``, or to None if the class has no value for it."""
    value, comment = code or "None", "" if code else "  # the value for the stored data"
    if is_private_field(cls, name):
        name, value = PYDANTIC_PRIVATE, f'{{**({target}.{PYDANTIC_PRIVATE} or {{}}), "{name}": {value}}}'
    if inspect.getattr_static(cls, "__setattr__") is object.__setattr__:
        return f"{target}.{name} = {value}{comment}"
    return f'object.__setattr__({target}, "{name}", {value}){comment}'


def _initial_expressions(cls: type, target: str, variables: Collection[str] = ()) -> dict[str, str]:
    """Return the source of each value that a constructor assigns to an attribute, with `self` renamed to ``target``.

    A parameter is replaced with the attribute that stores it, or else with its default, unless it is among
    ``variables``. Values that need any other local variable are omitted.
    """
    expressions = {name: name for name in getattr(cls, "__dataclass_fields__", ()) if name in variables}
    constructors = [vars(base).get(name) for base in reversed(cls.__mro__) for name in ("__init__", "__post_init__")]
    for constructor in filter(inspect.isfunction, constructors):
        parameters = signature_of(constructor).parameters
        own, local_names = next(iter(parameters)), {*constructor.__code__.co_varnames, *parameters}
        known = {name: repr(each.default) for name, each in parameters.items() if type(each.default) in PLAIN_TYPES}
        known |= {name: name for name in parameters if name in variables}
        known[own] = target
        for node in ast.walk(function_syntax_tree(constructor)):
            if not isinstance(node, (ast.Assign, ast.AnnAssign)) or node.value is None:
                continue
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names = [
                each.attr for each in targets if isinstance(each, ast.Attribute) and ast.unparse(each.value) == own
            ]
            used = [each for each in ast.walk(node.value) if isinstance(each, ast.Name)]
            unbound = {each.id for each in used} - {each.id for each in used if isinstance(each.ctx, ast.Store)}
            argument = ast.unparse(node.value)
            if unbound & local_names <= known.keys():
                for each in used:
                    each.id = known.get(each.id, each.id) if each.id in unbound else each.id
                expressions.update(dict.fromkeys(names, ast.unparse(node.value)))
            if names and argument in parameters:
                known[argument] = f"{target}.{names[0]}"
    return expressions
