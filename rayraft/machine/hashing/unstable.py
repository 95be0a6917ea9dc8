"""Find *unstable* classes: those with an instance whose own copy hashes differently. Their values are not compared.

A library's pickle may hold memory addresses, padding or counters. Equal objects then differ on every node.
"""

import io
import pickle
import sys
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from types import FunctionType
from typing import Any

from rayraft.formats.stored_names import hashed_name
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.disk.disk_dict import stored_table_of
from rayraft.machine.disk.values import is_package_class
from rayraft.machine.hashing.content import has_converter, state_content
from rayraft.machine.hashing.digest import DIGEST_HOOK
from rayraft.machine.hashing.images import PICKLING_HOOKS, ImageFinder
from rayraft.machine.hashing.linear import linear_digest
from rayraft.machine.pickling.recursion import PICKLE_PROTOCOL

MAX_COPIES = 16  # for each class in a value; the checksums in logs depend on this
TRUSTED_PACKAGES = sys.stdlib_module_names | {"rayraft"}  # see `rayraft.machine.hashing.builtin_forms`


def unstable_classes(value: Any) -> set[str]:
    """Return the names of the unstable classes within a value. This runs their hooks for loading."""
    instances = _Instances(_hooks_of, id)
    linear_digest(value, watch=instances.note)
    return instances.unstable_classes()


def stable_digest(
    value: Any, images: ImageFinder, stand_in: Callable[[Any], Any] = state_content, watch: Callable[[Any], object] = id
) -> bytes:
    """Like `linear_digest`, without the unstable classes that can be found while a command runs."""
    instances = _Instances(_is_native_structure, watch)
    digest = linear_digest(value, images, stand_in, instances.note)
    omitted = instances.unstable_classes()
    return linear_digest(value, images, stand_in, watch, omitted) if omitted else digest


@cache_per_class
def _hooks_of(cls: type) -> list[Any]:
    """Return the pickling hooks that a class has from a library or the user, unless something else decides its hash."""
    if has_converter(cls) or hasattr(cls, DIGEST_HOOK):
        return []
    bases = [base for base in cls.__mro__ if str(base.__module__).partition(".")[0] not in TRUSTED_PACKAGES]
    return [vars(base)[name] for base in bases for name in PICKLING_HOOKS & vars(base).keys()]


@cache_per_class
def _is_native_structure(cls: type) -> bool:
    """A copy must not run a user's code in a command, nor slow down common values such as numbers and dates."""
    has_equality = any("__eq__" in vars(base) for base in cls.__mro__[:-1])
    return not has_equality and any(type(hook) is not FunctionType for hook in _hooks_of(cls))


class _Instances:
    """Collects the objects of the chosen classes while a value is hashed."""

    def __init__(self, is_chosen: Callable[[type], object], watch: Callable[[Any], object]) -> None:
        self._is_chosen = is_chosen
        self._watch = watch
        self._by_class = defaultdict[str, dict[int, Any]](dict)

    def note(self, part: Any) -> None:
        self._watch(part)
        if self._is_chosen(type(part)):
            self._by_class[hashed_name(type(part))][id(part)] = part

    def unstable_classes(self) -> set[str]:
        """Leave out a class that is unstable only because it holds another."""
        found = {name for name in self._by_class if self._has_unstable(name, ())}
        return {name for name in found if len(found) == 1 or self._has_unstable(name, found - {name})}

    def _has_unstable(self, name: str, omitted: Collection[str]) -> bool:
        objects = [*self._by_class[name].values()]
        return any(_is_unstable(each, omitted) for each in objects[:: 1 + len(objects) // MAX_COPIES])


def _is_unstable(value: Any, omitted: Collection[str]) -> bool:
    with suppress(Exception):  # the hooks may raise anything
        if not is_package_class(type(value)):  # what the first copy of a user's object lacks is a loss, and is reported
            value = _copy(value)
        return linear_digest(value, omitted=omitted) != linear_digest(_copy(value), omitted=omitted)
    return False


def _copy(value: Any) -> Any:
    """Copy a value through a pickle that refers to the live classes, functions and tables."""
    shared: list[Any] = []

    def share(obj: Any) -> int | None:
        if not issubclass(type(obj), (type, FunctionType)) and stored_table_of(obj) is None:
            return None
        shared.append(obj)
        return len(shared) - 1

    stream = io.BytesIO()
    pickler: Any = pickle.Pickler(stream, PICKLE_PROTOCOL)
    pickler.persistent_id = share
    pickler.dump(value)
    unpickler: Any = pickle.Unpickler(io.BytesIO(stream.getvalue()))
    unpickler.persistent_load = shared.__getitem__
    return unpickler.load()
