"""Validate and unwrap the class that a user passes for a group."""

import inspect
from typing import Any
from weakref import WeakValueDictionary

from rayraft.errors import BadConfiguration
from rayraft.util.main_module import rename_script

MARK_ATTRIBUTE = "__rayraft__"  # the attribute that the decorators set on a command or query
_BUILTIN_BASE_TYPES = (dict, list, set, frozenset, tuple, str, bytes, bytearray, int, float)
_RAY_WRAPPER_CLASS_NAMES = frozenset({"ActorClass", "ActorOptionWrapper", "ActorHandle"})
_unwrapped: WeakValueDictionary[int, type] = WeakValueDictionary()  # by ID: the actor classes passed for a group


def unwrap_user_class(given: Any) -> type:
    """Return the user's class, unwrapping ``@ray.remote``. Raises BadConfiguration if ``given`` is not a class."""
    rename_script()
    if inspect.isclass(given):
        return given
    if not _is_ray_wrapper(given):
        raise BadConfiguration(f"expected a class, not {given!r}. Pass the class itself, not an instance")
    if inspect.isclass(original := getattr(type(given), "__ray_actor_class__", None)):
        _unwrapped[id(original)] = original
        return original
    raise BadConfiguration(
        f"cannot get the class from this {type(given).__name__} of @ray.remote. Pass the class without calling "
        ".options() or .remote() on it, or remove @ray.remote. rayraft creates the actors itself"
    )


def ray_remote_options(given: Any) -> dict[str, Any]:
    """Return the options of ``@ray.remote`` on a class that `unwrap_user_class` accepts. A plain class has none."""
    return {} if inspect.isclass(given) else dict(given._default_options)


def without_ray_remote(value: Any) -> Any:
    """Unwrap a replicated class decorated with ``@ray.remote``. Return any other value unchanged.

    A method that refers to its own class by name gets Ray's wrapper. On the nodes it gets the class instead.
    """
    original = None if issubclass(type(value), type) else getattr(type(value), "__ray_actor_class__", None)
    if not isinstance(original, type) or not _is_ray_wrapper(value):
        return value
    members = (member for base in original.__mro__ for member in vars(base).values())
    has_marks = any(inspect.isfunction(member) and hasattr(member, MARK_ATTRIBUTE) for member in members)
    return original if has_marks or id(original) in _unwrapped else value


def _is_ray_wrapper(value: Any) -> bool:
    return any(base.__name__ in _RAY_WRAPPER_CLASS_NAMES for base in type(value).__mro__)


def check_state_is_snapshottable(cls: type) -> None:
    """Raise BadConfiguration if instances of the class have state that a snapshot would miss."""
    if builtin := next((base.__name__ for base in _BUILTIN_BASE_TYPES if issubclass(cls, base)), None):
        raise BadConfiguration(
            f"{cls.__name__} is a subclass of {builtin}, and snapshots save only an object's attributes, so the "
            f"contents of the {builtin} would be lost. Remove the base class and keep the data in an attribute: "
            f"self.data = {builtin}() in __init__"
        )
    owner = next(base for base in cls.__mro__ if "__reduce__" in vars(base))
    if vars(owner)["__reduce__"] is not object.__reduce__:
        cause = "defines __reduce__" if owner is cls else f"inherits __reduce__ from {owner.__name__}"
        raise BadConfiguration(
            f"{cls.__name__} {cause}, which snapshots do not call, so its state would be lost. Keep the state in "
            "attributes, or define __getstate__ and __setstate__ instead"
        )
