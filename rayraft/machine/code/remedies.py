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
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.code.edits import MIGRATE_HOOK, computed_fields, positional_fields
from rayraft.machine.code.functions import function_syntax_tree
from rayraft.machine.code.layout import PYDANTIC_PRIVATE, is_private_field, slots_of
from rayraft.machine.code.readings import Misreading
from rayraft.machine.pickling.arguments import PLAIN_TYPES
from rayraft.machine.pickling.state import store_base
from rayraft.machine.wire.requests import MISREADING_RULES
from rayraft.util.annotations import signature_of

_SLOT_STATES = {  # the state of an object with slots as a dict, by the name of its generated ``__setstate__``
    "": "{**(state[0] or {}), **state[1]}",
    "slots_setstate": "{**state[1]} if isinstance(state, tuple) else {**state}",
    "_dataclass_setstate": "dict(zip(self.__dataclass_fields__, state))",
}
_EITHER_STATE = "{**(state[0] or {}), **state[1]} if isinstance(state, tuple) else {**state}"
_QUOTED_CHOICE = re.compile(r'"<(\w+(?: or \w+)*)>"')  # from `Edit.choices`
_ARGUMENT_COMMENT = "  # the constructor's argument"
_ARGUMENT_LINE = re.compile(rf"^( +)(\w+) = .*{_ARGUMENT_COMMENT}$", re.MULTILINE)


def new_names(renames: Mapping[str, str]) -> str:
    return ", ".join(dict.fromkeys(new.strip("<>") for new in renames.values()))


def describe_renames(renames: Mapping[str, str]) -> str:
    if not all(map(str.isidentifier, renames.values())):
        return (
            "The code below is incomplete. Replace each <...> with the new name, and delete any line that gives that "
            "another value. For a field that was not renamed, delete the line that copies the old value."
        )
    pairs = ", and ".join(f"{old} is now {new}" for old, new in renames.items())
    return f"The code below assumes that {pairs}. If that is not so, delete the line that copies the old value."


def describe_missing(cls: type, missing: Collection[str]) -> str:
    """Return the start of a sentence about code to paste. A default is wrong for a field that depends on others."""
    written = _initial_expressions(cls, "self")
    computed = {*computed_fields(cls), *(name for name, code in written.items() if "self" in _names_in(code))}
    if not computed.isdisjoint(missing) and not APPLY_CONTEXT.predates(MISREADING_RULES):
        return f"without the new field {', '.join(missing)}, which the constructor computes. Add"
    return f"without the new field {', '.join(missing)}. Give it a default in the class body, or add"


def describe_misreading(old: type, new: type, found: Misreading, renames: Mapping[str, str]) -> str:
    """Return the end of a sentence about a stored object, and a remedy.

    No remedy changes the form of the pickles, because callers of the old version and a rollback would misread them.
    """
    effects = [f"lose {', '.join(found.lost)}"] if found.lost else []
    effects += [f"read {before} as {after}" for before, after in found.replaced.items()]
    problem = f"the new class would {' and '.join(effects) or f'fail to load it ({found.error})'}"
    if positional_fields(old) and positional_fields(new) and issubclass(old, tuple) == issubclass(new, tuple):
        remedy = "Keep all fields in their order, and add new ones last, with a default"
        if found.replaced and not found.lost:
            aliases = [
                f"    {before} = property(lambda self: self.{after})\n" for before, after in found.replaced.items()
            ]
            remedy += f". Only if you have renamed them, add this at the end of that class:\n\n{''.join(aliases)}"
        return f"whose fields are stored by position, so {problem}. {remedy}"
    is_by_name = type(found.state) in (dict, tuple) and not any(hasattr(cls, PYDANTIC_PRIVATE) for cls in (old, new))
    if is_by_name and slots_of(new) and _setstate_name(new) in _SLOT_STATES:
        choice = f"{describe_renames(renames)} " if renames else ""
        code = generate_setstate(new, [], renames, type(found.state))
        return f"and {problem}. {choice}Add this at the end of that class, and keep it:\n\n{code}\n"
    return (
        f"and {problem}. Keep {old.__name__} as it was, give the edited class another name, and replace the stored "
        f"objects in {MIGRATE_HOOK}(cls, old)"
    )


def _setstate_name(cls: type) -> str:
    return getattr(getattr(cls, "__setstate__", None), "__name__", "")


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


def generate_setstate(cls: type, missing: Collection[str], renames: Mapping[str, str], form: type | None = None) -> str:
    """Return the source of a ``__setstate__`` that makes the ``renames``, and sets ``missing`` as ``__init__`` does.

    ``form`` is the type of the state that a class with slots must go on writing.
    """
    is_current = not APPLY_CONTEXT.predates(MISREADING_RULES)  # sessions store the messages of older entries
    head, current = ["def __setstate__(self, state):"], getattr(cls, "__setstate__", None)
    attributes, body, restore = "self.__dict__", ["self.__dict__.update(state)"], list[str]()
    generated = _setstate_name(cls)
    if is_current and generated == "slots_setstate":  # attrs generates no ``__getstate__`` beside a ``__setstate__``
        form = form or dict
    if slots_of(cls) and generated in _SLOT_STATES:
        attributes, body = "state", [f"state = {_EITHER_STATE if form else _SLOT_STATES[generated]}"]
        restore = ["for name, value in state.items():", "    object.__setattr__(self, name, value)"]
        if is_current and not cls.__dictoffset__:  # a removed field has no slot
            restore[1:] = ["    if hasattr(type(self), name):", f"    {restore[1]}"]
        if form:
            saved = _SLOT_STATES[""] if form is dict else "state"
            head = ["def __getstate__(self):", "    state = object.__getstate__(self)", f"    return {saved}", *head]
    elif "__setstate__" in vars(cls):  # older values may still need it
        label = next(iter([*renames.values(), *missing]))
        earlier = f"_setstate_before_{label.strip('<>').replace(' ', '_')}"
        head, body = [f"{earlier} = __setstate__", *head], [f"self.{earlier}(state)"]
        if is_current and renames and slots_of(cls) and not hasattr(cls, PYDANTIC_PRIVATE):  # it has no old slot
            attributes, body = "state", [f"state = {_EITHER_STATE}"]
            restore = [f"self.{earlier}((None, state))"]
    elif current is not None:
        body = ["super().__setstate__(state)"]
    for old, new in renames.items():
        stored = f'{attributes}["{old}"]'
        body += [f'if "{old}" in {attributes}:', f'    {attributes}["{new}"] = {stored}', f"    del {stored}"]
        if is_current and hasattr(cls, "model_fields_set"):
            given = "self.model_fields_set"
            body += [f'if "{old}" in {given}:', f'    {given}.add("{new}")', f'    {given}.remove("{old}")']
    body += restore
    written = _initial_expressions(cls, "self")
    for name in missing:
        if name not in renames.values() or name in written:
            has_placeholder = is_current and name in computed_fields(cls) and name not in slots_of(cls)
            body.append(f'if "{name}" not in vars(self):' if has_placeholder else f'if not hasattr(self, "{name}"):')
            body.append(f"    {_assignment_line(cls, name, written.get(name), 'self')}")
    return _method_source(head, body)


def _method_source(head: Iterable[str], body: Iterable[str]) -> str:
    """An open choice is a syntax error, so that it cannot be pasted unnoticed."""
    source = textwrap.indent("\n".join([*head, *(f"    {line}" for line in body)]), "    ")
    return _QUOTED_CHOICE.sub(lambda choice: f'<"{choice[1].replace(" or ", '" or "')}">', source)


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
