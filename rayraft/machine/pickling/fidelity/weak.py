"""Weak references and weak containers. Pickle refuses them, except for a proxy, whose referent it copies."""

import gc
import weakref
from functools import partial
from typing import Any

from rayraft.machine.pickling.fidelity.deferred import Deferred

_DICTS = weakref.WeakKeyDictionary, weakref.WeakValueDictionary
_CLASS_IDS = frozenset(map(id, (*_DICTS, *weakref.ProxyTypes, weakref.ref, weakref.WeakMethod, weakref.WeakSet)))


def is_weak_class(cls: type) -> bool:
    return id(cls) in _CLASS_IDS


def is_dead_proxy(value: Any) -> bool:
    """Such a proxy raises ReferenceError even in `isinstance`."""
    return type(value) in weakref.ProxyTypes and weak_content(value) is None


def weak_content(weak: Any) -> Any:
    """Return a container with strong references, or else the referent, which is None once it has died."""
    kind = type(weak)
    if kind in _DICTS:
        return [*weak.items()]
    if kind is weakref.WeakSet:
        return set(weak)
    try:
        return weak.__getattribute__.__self__ if kind in weakref.ProxyTypes else weak()
    except ReferenceError:
        return None


def reduce_weak(weak: Any) -> tuple[Any, ...] | None:
    """Return None for any other object. A loaded referent stays alive if something else in the pickle holds it."""
    kind = type(weak)
    if not is_weak_class(kind):
        return None
    content = weak_content(weak)
    if kind in _DICTS:
        return kind, (), None, None, iter(content)
    if kind is weakref.WeakSet:
        return kind, ([*content],)
    make = weakref.proxy if kind in weakref.ProxyTypes else weakref.ref
    if content is None:
        referent = Deferred(partial, set) if kind is weakref.CallableProxyType else Deferred(set)
        return make, (referent,)  # which nothing else holds
    if kind is weakref.WeakMethod:
        return kind, (content,)
    return make, (content, *gc.get_referents(weak))  # with its callback, if it has one
