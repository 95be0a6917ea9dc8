"""Reload an object when its rows move, so that it rebuilds its indexes and caches."""

import logging
from collections.abc import Callable, Collection, Mapping
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from rayraft.errors import BadCall
from rayraft.machine.api.apply_context import APPLY_CONTEXT
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.formats.reload_triggers import is_triggered
from rayraft.machine.pickling.recursion import dump_object
from rayraft.machine.pickling.state import RollbackFailed, query_only_cached_properties
from rayraft.machine.pickling.unpickling import load_object
from rayraft.machine.sharding.attributes.copies import other_attributes
from rayraft.machine.sharding.attributes.parts import ATOMS, CACHED_FUNCTION, LOCK_TYPES, has_state_hooks, types_in
from rayraft.machine.sharding.moves.partitions import containers_of
from rayraft.machine.wire.requests import RELOAD_RULES, RESHARD_RULES, ReloadTriggers

MAX_QUICK_SEARCH_REFERENCES: Final = 100_000  # about as long as an ordinary move takes
_UNRELATED_TO_ROWS: Final = (*LOCK_TYPES, logging.Logger, logging.LoggerAdapter)
# Pickle saves these by name or not at all, and they lead to the rest of the process.
_CODE: Final = (CACHED_FUNCTION, ModuleType, FrameType)
_NOT_HELPERS: Final = (*ATOMS, *_UNRELATED_TO_ROWS, *_CODE, DiskDict)  # the search for helpers stops at these


class ObjectReloader:
    """Implements the `Reloader` of a `Mover`. Any state hook causes a reload, since it may derive data from rows."""

    def __init__(self, replace: Callable[[bytes], None]) -> None:
        """``replace`` replaces the object with one from `dump_object`."""
        self._replace = replace
        self.is_slow = False
        self.logged_triggers: ReloadTriggers | None = None  # those of the entry that is being applied

    def reload(self, obj: Any, *, has_changed: bool) -> bool:
        if APPLY_CONTEXT.predates(RELOAD_RULES):
            return False
        cls: type = type(obj)
        for name in query_only_cached_properties(cls):
            vars(obj).pop(name, None)
        try:
            _clear_memoized_methods([cls])  # first, because ``__getstate__`` may call them
            helpers, references = _find_helpers(obj)
            _clear_memoized_methods(helpers)
            must_reload = self._own_hooks_need_reload(obj) or any(map(has_state_hooks, helpers))
            self.is_slow = must_reload or references > MAX_QUICK_SEARCH_REFERENCES
            if not must_reload:
                return False
            self._replace(dump_object(obj))
        except Exception as error:
            problem = f"a {cls.__name__} cannot be reloaded for a reshard ({type(error).__name__}: {error})"
            # These may affect only this node, which would diverge with a stale index.
            if isinstance(error, MemoryError) or (has_changed and isinstance(error, OSError)):
                raise RollbackFailed(f"{problem}. The node restarts. Check its memory and its files") from error
            raise BadCall(f"{problem}. Fix its __getstate__ or __setstate__, upgrade it, and reshard again") from None
        return True

    def _own_hooks_need_reload(self, obj: Any) -> bool:
        if not has_state_hooks(type(obj)):
            return False
        if APPLY_CONTEXT.predates(RESHARD_RULES):
            return is_triggered(obj, _may_depend_on_rows(obj), self.logged_triggers)
        return True

    def check_departure(self, obj: Any, keys: Mapping[str, Collection[Any]]) -> None:
        if not has_state_hooks(type(obj)) or not any(keys.values()) or not _may_depend_on_rows(obj):
            return
        if _restores_deleted_rows(obj, keys):
            raise BadCall(
                f"{type(obj).__name__}.__getstate__ would still save the rows that leave this shard. Nothing was lost. "
                "Save only the rows of the `by_key` attributes, or leave write buffers empty in __setstate__. Then "
                "upgrade the object and reshard again"
            )


def _may_depend_on_rows(obj: Any) -> dict[str, Any]:
    return {name: each for name, each in other_attributes(obj).items() if not isinstance(each, _UNRELATED_TO_ROWS)}


def _find_helpers(obj: Any) -> tuple[list[type], int]:
    """Return the classes of the objects in the other attributes, and how many references led to them."""
    # A helper may refer back to the object or to its rows, which are not part of the helper.
    boundary = {id(obj), *map(id, containers_of(obj).values())}
    classes: list[type] = []
    references = 0
    for value in _may_depend_on_rows(obj).values():
        found, followed = types_in(value, boundary, _NOT_HELPERS)
        classes += found
        references += followed
    return classes, references


def _clear_memoized_methods(classes: list[type]) -> None:
    """Besides being stale, their entries would keep a replaced object alive."""
    members = [each for cls in classes for base in cls.__mro__ for each in vars(base).values()]
    for member in members:  # grows during iteration
        if isinstance(member, CACHED_FUNCTION):
            member.cache_clear()
        elif isinstance(member, property):
            members.append(member.fget)
        elif isinstance(member, (FunctionType, staticmethod, classmethod)):
            members.append(getattr(member, "__wrapped__", None))


def _restores_deleted_rows(obj: Any, keys: Mapping[str, Collection[Any]]) -> bool:
    try:
        copy = load_object(type(obj), dump_object(obj))
    except Exception:  # ``__setstate__`` may write to a `DiskDict`, which a query cannot
        return False
    for name, leaving in keys.items():
        rows = getattr(copy, name)
        for key in filter(rows.__contains__, leaving):
            (rows.remove if isinstance(rows, set) else rows.pop)(key)
    try:
        copy = load_object(type(obj), dump_object(copy))
    except LookupError:
        return True
    return any(key in getattr(copy, name) for name, leaving in keys.items() for key in leaving)
