"""Decide when a state needs a trial load, which costs about as much as the pickle itself."""

import enum
import sys
from collections.abc import Iterable
from typing import Any

from rayraft.durable_actors.reducers import load_method
from rayraft.machine.pickling.fidelity.subclasses import PICKLING_HOOKS

# Their classes load whatever they have saved, as do those of the standard library.
_RELIABLE_PACKAGES = frozenset({"numpy", "pandas", "pydantic", "ray", "rayraft", "torch"})
_CALLED_BY_PICKLE = *PICKLING_HOOKS, "__new__", "__getattr__", "__getattribute__", "__hash__"
_CALLED_FOR_CONTAINERS = "__init__", "__setitem__", "append", "extend"


class TouchedTheActor(BaseException):
    """A trial has ended without a verdict, because the state's own code needs the actor."""


class ActorStandIn:
    """Takes the place of the actor in a trial, which must not change it."""

    def _touch(self, *args: Any, **kwargs: Any) -> Any:
        raise TouchedTheActor

    __getattr__ = __setattr__ = _touch


def load_method_in_trial(owner: Any, name: str) -> Any:
    return load_method(owner, "_touch" if type(owner) is ActorStandIn else name)


class Trials:
    """A state is tried when it has an instance of a new class, and always if loading it runs the user's code."""

    def __init__(self) -> None:
        self._reliable: dict[int, type] = {}  # the classes that need no further trial, by ID

    def is_needed(self, kinds: dict[int, type]) -> bool:
        if kinds.keys() <= self._reliable.keys():
            return False
        # The finalizer of a copy could delete what the original still uses, such as a directory.
        return not any(_has_own(kind, ["__del__"]) for kind in kinds.values())

    def record_success(self, kinds: dict[int, type]) -> None:
        for key in kinds.keys() - self._reliable.keys():
            if not _runs_own_code(kinds[key]):
                self._reliable[key] = kinds[key]


def _runs_own_code(kind: Any) -> bool:
    if issubclass(kind, (type, enum.Enum)):
        return False
    names = [*_CALLED_BY_PICKLE]
    if getattr(getattr(kind, "__dataclass_params__", None), "frozen", False):
        names.remove("__hash__")
    if issubclass(kind, (dict, list)) or kind.__reduce__ is not object.__reduce__:
        names += _CALLED_FOR_CONTAINERS
    return _has_own(kind, names)


def _has_own(kind: type, names: Iterable[str]) -> bool:
    """Return whether code outside the reliable packages defines any of these methods."""
    for name in names:
        base = next((base for base in kind.__mro__ if name in vars(base)), None)
        if base is None or vars(base)[name] is None or "_field_defaults" in vars(base):  # the last is a named tuple
            continue
        module = getattr(getattr(base, name), "__module__", None) or base.__module__
        package = str(module).partition(".")[0]
        if package not in _RELIABLE_PACKAGES and package not in sys.stdlib_module_names:
            return True
    return False
