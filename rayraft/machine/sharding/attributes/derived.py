"""Find the attributes that unpickling may derive from the rows, such as an index or a cache.

The answer errs on the side of a derived attribute, because a needless reload only costs time.
"""

from __future__ import annotations

import copyreg
import logging
from math import inf
from types import FrameType, ModuleType
from typing import Any, Final, NamedTuple

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.pickling.state import object_state
from rayraft.machine.sharding.attributes.access import ATOMS, Access, AttributeUse, stores_on_self
from rayraft.machine.sharding.attributes.copies import other_attributes
from rayraft.machine.sharding.attributes.flow import instructions
from rayraft.machine.sharding.attributes.helpers import CACHED_FUNCTION
from rayraft.machine.sharding.attributes.parts import LOCK_TYPES, is_user_defined, outer_parts, saved_rows, types_in
from rayraft.machine.sharding.moves.partitions import containers_of
from rayraft.machine.wire.requests import ReloadTriggers

_UNRELATED_TO_ROWS: Final = (*LOCK_TYPES, logging.Logger, logging.LoggerAdapter)
_HOOKS: Final = ("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__")
_PLACEHOLDERS: Final = (None, 0, -1, inf, -inf, "", b"")  # ``__getstate__`` may save these in place of a value
# Pickle saves these by name or not at all, and they lead to the rest of the process.
_CODE: Final = (CACHED_FUNCTION, ModuleType, FrameType)
_NOT_HELPERS: Final = (*ATOMS, *_UNRELATED_TO_ROWS, *_CODE, DiskDict)  # the search for helpers stops at these


class Derivations(NamedTuple):
    attributes: set[str]  # those that state hooks omit or convert, including those that are not set yet
    classes: list[type]  # of the object and its helpers, which may memoize their methods
    references: int  # followed to find the helpers


@cache_per_class
def triggers_to_log(cls: type) -> ReloadTriggers | None:
    """Return the triggers for a leader to log, or None if the class has no state hooks or cannot be scanned."""
    try:
        return scan_triggers(cls) if _has_hooks(cls) else None
    except Exception:  # the move's command then scans too, and reports the error
        return None


def scan_triggers(cls: type) -> ReloadTriggers:
    use = AttributeUse(cls, marked_methods(cls))
    names = {name for code in use.codes for name in code.co_names}
    written = tuple(name for name in sorted(names) if use.access(name, None) > Access.READ)  # alike for all `ATOMS`
    return ReloadTriggers(tuple(sorted(_assigned(use))), None if use.is_dynamic else written)


def find_derivations(obj: Any, triggers: ReloadTriggers | None = None) -> Derivations:
    """Find the attributes and the helper classes of an object that may hold values computed from its rows.

    Without ``triggers``, as in a query or an entry of an earlier release, scan its class.
    """
    cls = type(obj)
    values = {name: each for name, each in other_attributes(obj).items() if not isinstance(each, _UNRELATED_TO_ROWS)}
    # A helper may refer back to the object or to its rows, which are not part of the helper.
    boundary = {id(obj), *map(id, containers_of(obj).values())}
    attributes: set[str] = set()
    classes = [cls]
    references = 0
    for name, value in values.items():
        helpers, followed = types_in(value, boundary, _NOT_HELPERS)
        classes += helpers
        references += followed
        if any(map(_has_hooks, helpers)):
            attributes.add(name)
    if _has_hooks(cls):
        attributes |= _omitted_or_converted(obj, values, triggers or scan_triggers(cls))
    return Derivations(attributes, classes, references)


def _omitted_or_converted(obj: Any, values: dict[str, Any], triggers: ReloadTriggers) -> set[str]:
    rows, state, found = containers_of(obj), object_state(obj), set[str]()
    written = values.keys() if triggers.if_unsaved is None else triggers.if_unsaved
    parts = {id(part): part for part in outer_parts(state)}
    for name, value in values.items():
        if isinstance(value, ATOMS):
            is_saved = any(type(part) is dict and part.get(name) is value for part in parts.values())
            if (not is_saved or value in _PLACEHOLDERS) and name in written:
                found.add(name)
        elif id(value) not in parts or (type(value) is tuple and not value):
            found.add(name)
    return found | (rows.keys() - saved_rows(state, rows).keys()) | ({*triggers.if_unset} - attributes_of(obj).keys())


def _has_hooks(cls: type) -> bool:
    hooks = [getattr(cls, name, None) for name in _HOOKS]
    hooks += [reducer for kind, reducer in copyreg.dispatch_table.items() if kind is cls]
    return any(map(is_user_defined, hooks))


def _assigned(use: AttributeUse) -> set[str]:
    return {
        step.argval
        for steps in (list(instructions(code)) for code in use.codes)
        for position, step in enumerate(steps)
        if step.opname == "STORE_ATTR" and stores_on_self(steps, position)
    }
