"""The ``args`` and ``kwargs`` of `start`: Ray's objects in them, their pickle, and the error if they have changed.

The sandbox uses this module too, so it must not import Ray.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from rayraft.errors import BadConfiguration
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.unpicklable import MODULE_ADVICE, is_picklable, unpicklable_member


def resolve_references(
    args: Sequence[Any], kwargs: Mapping[str, Any] | None, timeout_s: float | None = None
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Replace each top-level `ObjectRef` with its value, as Ray does. Raises BadConfiguration."""
    ray = sys.modules.get("ray")
    if ray is None:  # then no reference exists
        return args, kwargs or {}

    def resolve(place: str, value: Any) -> Any:
        try:
            return ray.get(value, timeout=timeout_s) if isinstance(value, ray.ObjectRef) else value
        except ray.exceptions.RayError as error:
            raise BadConfiguration(
                f"{place} is an ObjectRef whose value is unavailable: pass the value, or a larger start_timeout if "
                f"its task is still running ({error})"
            ) from error

    if isinstance(args, (list, tuple)):
        args = [resolve(f"args[{position}]", value) for position, value in enumerate(args)]
    if isinstance(kwargs, Mapping):
        kwargs = {name: resolve(f"kwargs[{name!r}]", value) for name, value in kwargs.items()}
    return args, kwargs or {}


def pickle_initial_class(cls: type, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Return the pickled (class, args, kwargs) for the nodes. Raises BadConfiguration."""
    if not isinstance(args, Sequence) or isinstance(args, (str, bytes)) or not isinstance(kwargs, Mapping):
        raise BadConfiguration(
            f"args must be a list or tuple and kwargs a dictionary, not {args!r} and {kwargs!r}: for a single "
            "argument, use args=(value,)"
        )
    try:
        data = pickle_with_visitor((cls, tuple(args), dict(kwargs)))
    except Exception as error:
        parts = {"args": args, "kwargs": kwargs}
        at_fault = (name for name in parts if not is_picklable(parts[name]))
        arguments = next(at_fault, "")
        what = arguments or unpicklable_member(cls) or f"{cls.__name__} or something it references"
        remedy = "create unpicklable objects in __init__, which runs on the nodes" if arguments else MODULE_ADVICE
        raise BadConfiguration(
            f"{what} cannot be pickled, so it cannot be sent to the nodes ({error}): {remedy}"
        ) from error
    return data


def changed_arguments_error(name: str, changed: Sequence[str]) -> BadConfiguration:
    return BadConfiguration(
        f"{name!r} was created with other args and kwargs (changed: {', '.join(changed)}), and __init__ runs only "
        "once, so yours would be ignored. To use the stored object, pass the original arguments, none, or "
        "allow_changed_args=True, and set new values with a command. For a new object, choose another name and data_dir"
    )
