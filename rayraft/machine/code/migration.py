"""Turn the state of one class into an object of the next one, for an upgrade.

The new class may have attributes that the stored state lacks. So one node first makes an object of it, with the
arguments that the group was founded with, and compares. A missing attribute with a plain value, a constant or an empty
container, becomes part of the upgrade, so that it is the same on all nodes. Any other has to be made by a hook in the
class: `hook_for` writes it for the user to paste.
"""

from __future__ import annotations

import ast
import dis
import inspect
import textwrap
from collections.abc import Iterable, Mapping
from types import FunctionType
from typing import Any, NamedTuple

import cloudpickle

from rayraft.errors import UpgradeFailed
from rayraft.machine.arguments import PLAIN
from rayraft.machine.code.border import OwnNames, full_name, loads
from rayraft.machine.code.classes import LoadedClass, lacks
from rayraft.machine.code.functions import source_of
from rayraft.machine.code.travelling import dumps_visiting
from rayraft.machine.marks import marked_methods
from rayraft.machine.state import attributes_in, keeps_its_state_itself, object_state, with_state
from rayraft.versions import pickled_as

MIGRATE = "__rayraft_migrate__"  # a class method that makes the first object of the new class from the old object


@pickled_as("rayraft.machine.attributes")
class NewAttributes(NamedTuple):
    plain: Mapping[str, str]  # name -> the value as Python shows it
    values: bytes  # the same names with their values, pickled
    others: tuple[str, ...]  # names whose values are not plain


NONE = NewAttributes({}, b"", ())


def new_attributes(state: Any, loaded: LoadedClass, founding: bytes) -> NewAttributes:
    """Return the attributes that ``__init__`` of the class in ``loaded`` makes and the old ``state`` lacks.

    ``state`` is what `object_state` returned, ``founding`` the pickled first class with its arguments. This runs code
    of the user, so imports must find the new modules.
    """
    cls = loaded.cls
    if MIGRATE in vars(cls) or keeps_its_state_itself(cls) or (old := attributes_in(state)) is None:
        return NONE
    try:
        _, args, kwargs = loads(founding, loaded.names)
        made = attributes_in(object_state(cls(*args, **kwargs))) or {}
    except Exception:  # it takes other arguments now, so only its code shows what it makes
        return NewAttributes({}, b"", tuple(sorted(_set_by(cls) - old.keys())))
    new = {name: value for name, value in made.items() if name not in old}
    plain = {name: value for name, value in new.items() if _is_plain(value)}
    if not new:
        return NONE
    shown = {name: repr(value)[:80] for name, value in plain.items()}
    return NewAttributes(shown, cloudpickle.dumps(plain), tuple(sorted(new.keys() - plain.keys())))


def _is_plain(value: Any) -> bool:
    if isinstance(value, tuple(PLAIN)):
        return True
    if type(value) is tuple:
        return all(map(_is_plain, value))
    try:
        return len(value) == 0
    except Exception:
        return False


def _set_by(cls: type) -> set[str]:
    code = getattr(inspect.getattr_static(cls, "__init__"), "__code__", None)
    return {step.argval for step in dis.get_instructions(code) if step.opname == "STORE_ATTR"} if code else set()


def migrate(old: type, state: bytes, loaded: LoadedClass) -> Any:
    """Make the first object of the new class from a copy of the old state. Raise UpgradeFailed or ClassNotLoadable."""
    try:
        marked_methods(loaded.cls)
        content = loads(state, loaded.names)
        if MIGRATE in vars(loaded.cls):  # an inherited one was written for another upgrade
            new = getattr(loaded.cls, MIGRATE)(with_state(old, content))
            if type(new) is not loaded.cls:
                raise TypeError(f"{MIGRATE} must return a {loaded.cls.__name__}, not a {type(new).__name__}")
        else:
            new = with_state(loaded.cls, content)
            for name, value in loads(loaded.values, loaded.names).items() if loaded.values else ():
                object.__setattr__(new, name, value)
        _check_pickles(object_state(new), loaded.names)  # otherwise no snapshot could ever be saved again
    except (ImportError, MemoryError) as error:  # perhaps only this node has the problem
        raise lacks(f"the state cannot be migrated to {full_name(loaded.cls)}", error) from error
    except BaseException as error:
        raise UpgradeFailed(
            f"the state cannot be migrated to {full_name(loaded.cls)}, so nothing was changed: "
            f"{type(error).__name__}: {error}"
        ) from error
    return new


def _check_pickles(value: Any, names: OwnNames) -> None:
    """Raise what pickling ``value`` would raise once the classes in ``names`` are the imported ones."""

    def by_name(obj: Any) -> tuple[Any, ...] | None:
        is_own = isinstance(obj, (type, FunctionType)) and names.get((obj.__module__, obj.__qualname__)) is obj
        return (str, (obj.__qualname__,)) if is_own else None

    dumps_visiting(value, by_name)


def hook_for(cls: type, others: Iterable[str]) -> str:
    """Return the code of a hook that adds the attributes ``others``, with the values that ``__init__`` gives them."""
    written = _assigned_in(cls)
    lines = [
        "@classmethod",
        f"def {MIGRATE}(cls, old):",
        "    new = cls.__new__(cls)",
        "    new.__dict__.update(old.__dict__)",
        *(f"    new.{name} = {written.get(name, '...  # the value for the stored data')}" for name in others),
        "    return new",
    ]
    return textwrap.indent("\n".join(lines), "    ")


def _assigned_in(cls: type) -> dict[str, str]:
    """Return the code of each value that ``__init__`` gives an attribute. `self` becomes ``new``.

    Values that need its arguments are left out.
    """
    constructor = inspect.getattr_static(cls, "__init__")
    own, *others = inspect.signature(constructor).parameters
    found: dict[str, str] = {}
    for node in ast.walk(source_of(constructor)):
        if not isinstance(node, (ast.Assign, ast.AnnAssign)) or node.value is None:
            continue
        used = [each for each in ast.walk(node.value) if isinstance(each, ast.Name)]
        if any(name.id in others for name in used):
            continue
        for name in used:
            name.id = "new" if name.id == own else name.id
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Attribute) and ast.unparse(target.value) == own:
                found[target.attr] = ast.unparse(node.value)
    return found
