"""The ``args`` and ``kwargs`` of `start`: Ray's objects in them, and the error if they have changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import ray

from rayraft.errors import BadConfiguration


def resolve_references(
    args: Sequence[Any], kwargs: Mapping[str, Any] | None, timeout_s: float | None = None
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Replace each top-level `ObjectRef` with its value, as Ray does. Raises BadConfiguration."""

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


def changed_arguments_error(name: str, changed: Sequence[str]) -> BadConfiguration:
    return BadConfiguration(
        f"{name!r} was created with other args and kwargs (changed: {', '.join(changed)}), and __init__ runs only "
        "once, so yours would be ignored. To use the stored object, pass the original arguments, none, or "
        "allow_changed_args=True, and set new values with a command. For a new object, choose another name and data_dir"
    )
