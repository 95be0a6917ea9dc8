"""The ``args`` and ``kwargs`` of `start`: Ray's objects in them, and the warning when they are ignored."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import ray
from ray.actor import ActorHandle

from rayraft.client.handle import Handle
from rayraft.errors import BadConfiguration
from rayraft.machine.hashing.content import state_content
from rayraft.machine.pickling.external_objects import Foreign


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


def argument_content(value: Any) -> Any:
    """Return what to hash in place of a part of an argument. Handles count only by what they refer to."""
    if isinstance(value, Foreign):
        return value.kind, value.key
    if isinstance(value, Handle):
        return Handle, value.name
    return repr(value) if isinstance(value, (ActorHandle, ray.ObjectRef)) else state_content(value)


def ignored_arguments_warning(name: str, changed: Sequence[str]) -> str:
    return (
        f"the args and kwargs passed to start differ from those that {name!r} was created with (changed: "
        f"{', '.join(changed)}), and are ignored, because __init__ runs only once. Set the new values with a command, "
        "or create another object with a new name and data_dir. To silence this, pass the original arguments or none"
    )
