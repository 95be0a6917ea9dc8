"""The values that a durable actor need not save for as long as they stay as they are."""

import asyncio
import copy
import dataclasses
import logging
import re
import threading
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from itertools import repeat
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any
from uuid import UUID

import ray

from rayraft.client.handle import Handle
from rayraft.durable_actors.user_lock import OwnedLock
from rayraft.machine.pickling.fidelity.survey import is_subclass
from rayraft.machine.pickling.locks import is_lock_class
from rayraft.ray import private

_IMMUTABLE_TYPES = (
    *(type(None), int, float, complex, str, bytes, range, slice, Decimal, Fraction, Enum),
    *(date, time, timedelta, tzinfo, PurePath, UUID, re.Pattern, ray.ObjectRef),
    *(type, ModuleType, logging.Logger),  # each exists once in a process, and is found by its name
)
_IMMUTABLE_LIBRARY_TYPES = (
    *(("numpy", name) for name in ("number", "bool_", "datetime64", "dtype", "ufunc")),
    *(("torch", name) for name in ("device", "dtype")),
)
CONTAINER_TYPES = list, dict, set, deque, bytearray
_COMPARED_DEPTH = 4  # of the containers in a class attribute


def is_lock(value: Any) -> bool:
    return is_lock_class(type(value)) or isinstance(value, (threading.Condition, asyncio.Condition, OwnedLock))


def is_semaphore(value: Any) -> bool:
    """A subclass does not count, because it may hold data."""
    return type(value) in (asyncio.Semaphore, asyncio.BoundedSemaphore, threading.Semaphore, threading.BoundedSemaphore)


def is_borrowed_handle(value: Any) -> bool:
    """Return whether this is a handle to something that the actor has not created, and that ``__init__`` finds anew."""
    if isinstance(value, ray.actor.ActorHandle):
        return not private.is_original_handle(value)
    return isinstance(value, Handle) or is_subclass(type(value), "ray.serve.handle", "DeploymentHandle")


def is_immutable(value: Any, actor: Any) -> bool:
    """Return whether no state can hide in a value. A reference to the actor adds none to the actor's own."""
    if value is actor or type(value) is object or isinstance(value, _IMMUTABLE_TYPES) or is_borrowed_handle(value):
        return True
    if any(is_subclass(type(value), *name) for name in _IMMUTABLE_LIBRARY_TYPES):
        return True
    parts = _fixed_parts(value)
    return parts is not None and all(is_immutable(part, actor) for part in parts)


def _fixed_parts(value: Any) -> Collection[Any] | None:
    """Return the parts of a value that cannot get other ones, or else None."""
    if isinstance(value, (tuple, frozenset)):
        return value
    if isinstance(value, (MethodType, BuiltinFunctionType)):
        return [value.__self__]
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, FunctionType) and {*value.__code__.co_freevars} <= {"self"}:  # others may count its calls
        return [cell.cell_contents for cell in value.__closure__ or ()]
    if dataclasses.is_dataclass(value) and value.__dataclass_params__.frozen:  # type: ignore[union-attr]
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return None


class ClassAttributes:
    """Notices when the actor's code rebinds an attribute of its class, or changes a container in one."""

    def __init__(self, actor: Any, ignored: Collection[str]) -> None:
        self._cls = type(actor)
        members = {name: member for base in reversed(self._cls.__mro__) for name, member in vars(base).items()}
        self._names = [name for name, member in members.items() if name not in ignored and is_class_data(name, member)]
        self._copies = [_copy_containers(members[name], _COMPARED_DEPTH) for name in self._names]

    def changed(self) -> list[str]:
        if not self._names:
            return []
        values = list(map(getattr, repeat(self._cls), self._names, repeat(None)))
        if is_same(values, self._copies):
            return []
        return [name for name, new, old in zip(self._names, values, self._copies, strict=True) if not is_same(new, old)]


def is_class_data(name: str, member: Any) -> bool:
    return not name.startswith("__") and not hasattr(type(member), "__get__")


def is_same(new: Any, old: Any) -> bool:
    with suppress(Exception):  # arrays have no truth value
        return new is old or (type(new) is type(old) and bool(new == old))
    return False


def _copy_containers(value: Any, depth: int) -> Any:
    """Share all other objects, so that a comparison finds them identical without asking them."""
    if depth == 0 or not isinstance(value, CONTAINER_TYPES):
        return value
    duplicate: Any = copy.copy(value)
    if isinstance(value, (list, dict)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(item, CONTAINER_TYPES):
                duplicate[key] = _copy_containers(item, depth - 1)
    return duplicate
