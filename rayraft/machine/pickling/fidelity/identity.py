"""Keep the identity of what a state refers to but does not contain: the replicated object (its owner), and sentinels.

Snapshots name `load_owner`, `load_owner_state`, `load_added_attributes` and `load_sentinel`, so their signatures are
fixed.
"""

from collections.abc import Callable
from contextvars import ContextVar
from types import MethodType
from typing import Any

from rayraft.machine.pickling.fidelity.constants import constants_of
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.state import object_from_state, object_state

_loading: ContextVar[Owner | None] = ContextVar("owner", default=None)


class Owner:
    """The instance of ``cls`` that a state is being loaded for."""

    def __init__(self, cls: type, referenced: Any = None) -> None:
        self.cls = cls
        self.referenced = referenced  # the instance, if the state refers to it
        self.added: dict[str, Any] = {}  # see `added_attributes`

    def load(self, unpickle: Callable[..., Any], *args: Any) -> Any:
        """Return the state from ``unpickle(*args)``."""
        token = _loading.set(self)
        try:
            return unpickle(*args)
        finally:
            _loading.reset(token)

    def build(self, state: Any) -> Any:
        return object_from_state(self.cls, state, self.referenced, self.added)


def load_owner(cls: type) -> Any:
    if (owner := _loading.get()) is None:
        return object.__new__(cls)
    owner.referenced = object.__new__(owner.cls)
    return owner.referenced


def existing_owner() -> Any:
    """Return the object that receives rows from another shard. Logs name this function, so never rename it."""
    owner = _loading.get()
    assert owner is not None
    return owner.referenced


def load_owner_state(obj: Any, state: Any) -> None:
    if _loading.get() is None:  # otherwise `Owner.build` sets it, once all its parts are complete
        object_from_state(type(obj), state, obj)


def load_added_attributes(saved: tuple[Any, dict[str, Any]], _: int) -> Any:
    state, added = saved
    if (owner := _loading.get()) is not None:
        owner.added = added
    return state


def load_sentinel(_: None, name: str, copy: Any) -> Any:
    owner = _loading.get()
    return copy if owner is None else constants_of(owner.cls).get(name, copy)


def with_added_attributes(state: Any, added: dict[str, Any]) -> Any:
    """Return a value that unpickles as ``state``, and leaves ``added`` with the `Owner`."""
    return Deferred(load_added_attributes, (state, added), 0) if added else state


def reduce_owner(obj: Any) -> tuple[Any, ...]:
    cls, state = type(obj), object_state(obj)
    state = dict(state) if type(state) is dict else state  # the original is incomplete at this point of the pickle
    reduced = load_owner, (cls,), state
    if hasattr(cls, "__setstate__"):
        return *reduced, None, None, load_owner_state
    return reduced


def reduce_owner_method(method: MethodType) -> Any:
    """Look the method up by name, so that it follows a class upgrade."""
    owner, function = method.__self__, method.__func__
    name = getattr(function, "__name__", "")
    if getattr(type(owner), name, None) is not function:
        return NotImplemented
    return MethodType, (Deferred(getattr, Deferred(type, owner), name, function), owner)


def reduce_sentinel(name: str, sentinel: Any) -> tuple[Any, ...]:
    args = sentinel.__reduce_ex__(2)[1]
    return load_sentinel, (None, name, Deferred(Deferred(getattr, args[0], "__new__"), *args))
