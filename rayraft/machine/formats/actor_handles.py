"""Load the actor handles that older versions stored as Ray pickles them, wrapping each in a `Foreign`."""

import hashlib
from types import MethodType
from typing import Any

from rayraft.machine.pickling import cloudpickle_private
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.external_objects import Foreign

_ACTOR_HANDLE_MARKER = b"_deserialization_helper"  # appears in Ray's own pickle of an actor handle


def legacy_builtin_type(name: str) -> Any:
    """Replace cloudpickle's ``_builtin_type``, so that actor handles stored by older versions stay pickled."""
    return _bind_method if name == "MethodType" else cloudpickle_private.builtin_type(name)


def _bind_method(function: Any, owner: Any) -> Any:
    method = MethodType(function, owner)
    if getattr(function, "__name__", "").encode() != _ACTOR_HANDLE_MARKER:
        return method

    def close(state: Any, *rest: Any) -> Foreign:
        key = hashlib.blake2b(state if isinstance(state, bytes) else repr(state).encode(), digest_size=16).digest()
        return Foreign("ActorHandle", key, dumps_without_source(_PickledCall(method, (state, *rest))))

    return close


class _PickledCall:
    """Pickles as the call ``make(*args)``."""

    def __init__(self, make: Any, args: tuple[Any, ...]) -> None:
        self._function_and_args = make, args

    def __reduce__(self) -> Any:
        return self._function_and_args
