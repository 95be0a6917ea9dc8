"""A timer stores only a name, and calls that attribute of the replicated object. Find the name for a bound method."""

from __future__ import annotations

import inspect
from types import MethodType
from typing import Any

from rayraft.errors import BadCall


def scheduled_method_name(method: MethodType, owner: Any, call: str) -> str:
    """Return the name of ``method`` on ``owner``, or raise BadCall. Sessions store the message, so never change it."""
    target = method.__self__
    if target is owner or target is type(owner) or _is_restored_reference(target, owner):
        if getattr(target, method.__name__, None) == method:
            return method.__name__
        for name in dir(type(owner)):  # a private or decorated method has another name in its class
            if inspect.getattr_static(owner, name, None) is method.__func__:
                return name
    raise BadCall(
        f"{call} takes a method of the replicated {type(owner).__name__} itself, such as self.expire, not "
        f"{type(target).__name__}.{method.__name__} of another object or of super(). Add a method that takes a key, "
        "looks up the object and calls it, and schedule that method"
    )


def _is_restored_reference(target: Any, owner: Any) -> bool:
    """Return whether ``target`` stands for ``owner``, so that restored and running replicas agree.

    A snapshot may turn a reference back to the object, such as ``part.parent``, into an empty or shallow copy of it.
    """
    if type(target) is not type(owner):
        return False
    attributes, copied = getattr(owner, "__dict__", {}), getattr(target, "__dict__", {})
    return not copied or any(
        value is attributes.get(name) and (isinstance(value, dict | list | set) or hasattr(value, "__dict__"))
        for name, value in copied.items()
    )
