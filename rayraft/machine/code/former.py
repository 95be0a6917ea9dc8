"""Classes that have moved to another module, or have another name, since objects of them were stored."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import Any, TypeAlias, TypeVar

from rayraft.errors import BadConfiguration
from rayraft.machine.user_class import plain_class
from rayraft.versions import pickled_as

Cls = TypeVar("Cls", bound=type)
Name: TypeAlias = tuple[str, str]  # module, name
_MARK = "__rayraft_formerly__"
here: dict[Name, type] = {}  # the classes that this process has imported, by their former names


@pickled_as("rayraft.machine.former")
def formerly(*names: str) -> Callable[[Cls], Cls]:
    """Say what a class was called when objects of it were stored: ``@rayraft.formerly("models.Item")``.

    So groups find it again after it has moved to another module or has got another name.
    """
    former = [_split(name) for name in names]

    def mark(cls: Cls) -> Cls:
        setattr(plain := plain_class(cls), _MARK, former)
        here.update(dict.fromkeys(former, plain))
        return cls

    return mark


def _split(name: str) -> Name:
    module, _, own = name.rpartition(".") if isinstance(name, str) else ("", "", "")
    if not module or not own:
        raise BadConfiguration(f'formerly takes the old name with its module, as in "models.Item", not {name!r}')
    return module, own


def former_names(classes: Iterable[Any]) -> dict[Name, type]:
    """Return those of these that have former names, by them."""
    return {name: cls for cls in classes if isinstance(cls, type) for name in vars(cls).get(_MARK, ())}


def how_to_find(name: str) -> str:
    return f'If the class has moved, write @rayraft.formerly("{name}") above it'


def is_here(name: str) -> bool:
    """Return whether this program has a class, or knows it as the former name of another one."""
    module, _, own = name.rpartition(".")
    return (module, own) in here or (hasattr(sys.modules[module], own) if module in sys.modules else is_there(module))


def is_there(module: str) -> bool:
    """Return whether this program can import a module."""
    try:
        return module in sys.modules or find_spec(module) is not None
    except (ImportError, ValueError):
        return False
