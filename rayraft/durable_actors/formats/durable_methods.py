"""Load the bound methods of a durable actor that format 1 holds with a copy of their code."""

from collections.abc import Callable
from typing import Any


def with_current_methods(builtin_type: Callable[[str], Any], actor: Any) -> Callable[[str], Any]:
    """Wrap cloudpickle's ``_builtin_type``, so that such a method is the running actor's method of that name."""

    def bind(function: Any, owner: Any) -> Any:
        name = getattr(function, "__name__", "")
        if owner is actor and hasattr(type(actor), name):
            return getattr(actor, name)
        return builtin_type("MethodType")(function, owner)

    return lambda name: bind if name == "MethodType" else builtin_type(name)
