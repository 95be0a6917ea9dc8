"""Write the code that a refused upgrade asks the user to paste."""

import ast
import inspect
import textwrap
from collections.abc import Collection, Iterable, Iterator, Mapping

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
    written = _initial_expressions(cls, "new")
    body += [_assignment_line(cls, name, written.get(name)) for name in others if name not in renames.values()]
    if store_base(cls) is not None:  # its state lacks the attributes of a subclass, which may save it in another form
        body.append("new.__setstate__(new.__getstate__())")
    return _method_source(["@classmethod", f"def {MIGRATE_HOOK}(cls, old):"], [*body, "return new"])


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


def _initial_expressions(cls: type, target: str) -> dict[str, str]:
    """Return the source of each value that a constructor assigns to an attribute, with `self` renamed to ``target``.

    A parameter is replaced with the attribute that stores it, or else with its default. Values that need any other
    local variable are omitted.
    """
    expressions: dict[str, str] = {}
    constructors = [vars(base).get(name) for base in reversed(cls.__mro__) for name in ("__init__", "__post_init__")]
    for constructor in filter(inspect.isfunction, constructors):
        parameters = signature_of(constructor).parameters
        own, local_names = next(iter(parameters)), {*constructor.__code__.co_varnames, *parameters}
        known = {name: repr(each.default) for name, each in parameters.items() if type(each.default) in PLAIN_TYPES}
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
