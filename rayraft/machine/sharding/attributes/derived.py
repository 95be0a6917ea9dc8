"""Find the attributes that unpickling may derive from the rows, such as an index or a cache.

The answer errs on the side of a derived attribute, because a needless reload only costs time.
"""

from __future__ import annotations

import logging
import sys
from math import inf
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.marks import marked_methods
from rayraft.machine.sharding.attributes.access import ATOMS, Access, AttributeUse, stores_on_self
from rayraft.machine.sharding.attributes.copies import other_attributes
from rayraft.machine.sharding.attributes.flow import instructions
from rayraft.machine.sharding.attributes.hidden import LOCK_TYPES, outer_parts, saved_rows
from rayraft.machine.sharding.moves.partitions import containers_of
from rayraft.machine.state import object_state

_UNRELATED_TO_ROWS: Final = (*LOCK_TYPES, logging.Logger, logging.LoggerAdapter)
_HOOKS: Final = ("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__")
# Their hooks omit nothing that depends on rows.
_LIBRARIES: Final = {*sys.stdlib_module_names, "rayraft", "attr", "pydantic", "numpy", "pandas", "sklearn", "torch"}
_PLACEHOLDERS: Final = (None, 0, -1, inf, -inf, "", b"")  # ``__getstate__`` may save these in place of a value
_MAX_HELPER_DEPTH: Final = 3


def derived_attributes(obj: Any) -> set[str]:
    """Return the attributes that state hooks omit or convert, including those that are not set yet."""
    cls, rows = type(obj), containers_of(obj)
    values = {name: each for name, each in other_attributes(obj).items() if not isinstance(each, _UNRELATED_TO_ROWS)}
    boundary = {id(obj), *map(id, rows.values())}
    found = {name for name, value in values.items() if _contains_hooks(value, boundary)}
    if not _has_hooks(cls):
        return found
    state, use = object_state(obj), AttributeUse(cls, marked_methods(cls))
    parts = {id(part): part for part in outer_parts(state)}
    for name, value in values.items():
        if isinstance(value, ATOMS):
            is_saved = any(type(part) is dict and part.get(name) is value for part in parts.values())
            if (not is_saved or value in _PLACEHOLDERS) and use.access(name, value) > Access.READ:
                found.add(name)
        elif id(value) not in parts or (type(value) is tuple and not value):
            found.add(name)
    return found | (rows.keys() - saved_rows(state, rows).keys()) | (_assigned(use) - attributes_of(obj).keys())


def _has_hooks(cls: type) -> bool:
    modules = (getattr(getattr(cls, hook, None), "__module__", "") for hook in _HOOKS)
    return any(module and module.partition(".")[0] not in _LIBRARIES for module in modules)


def _contains_hooks(value: Any, boundary: set[int]) -> bool:
    level, seen = [value], set(boundary)
    for _ in range(_MAX_HELPER_DEPTH):
        parts = {id(part): part for each in level if id(each) not in seen for part in outer_parts(each, depth=1)}
        helpers = [part for key, part in parts.items() if key not in seen and not isinstance(part, ATOMS)]
        if any(_has_hooks(type(helper)) for helper in helpers):
            return True
        seen.update(parts)
        level = [part for helper in helpers for part in attributes_of(helper).values()]
    return False


def _assigned(use: AttributeUse) -> set[str]:
    return {
        step.argval
        for steps in (list(instructions(code)) for code in use.codes)
        for position, step in enumerate(steps)
        if step.opname == "STORE_ATTR" and stores_on_self(steps, position)
    }
