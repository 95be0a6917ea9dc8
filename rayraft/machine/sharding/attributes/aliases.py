"""The objects that attributes share with each other, and with the partitioned containers."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from types import FunctionType, MethodType, ModuleType
from typing import Any

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.sharding.attributes.access import ATOMS
from rayraft.machine.sharding.attributes.copies import value_digest


def mutable_parts(value: Any, boundary: Collection[int]) -> dict[int, Any]:
    """Return the mutable objects in ``value`` by ID, without looking into those in ``boundary``."""
    found: dict[int, Any] = {}
    pending = [value]
    while pending:
        part = pending.pop()
        if isinstance(part, (tuple, frozenset)):
            pending += part
        elif isinstance(part, MethodType):
            pending.append(part.__self__)
        elif id(part) not in found and not isinstance(part, (*ATOMS, FunctionType, ModuleType)):
            found[id(part)] = part
            if id(part) not in boundary and not isinstance(part, DiskDict):
                pending += attributes_of(part).values()
                if isinstance(part, (dict, list, set, deque)):
                    pending += part.values() if isinstance(part, dict) else part
    return found


def row_holders(objects: Collection[Any], containers: Collection[str]) -> dict[int, str]:
    """Return a placeholder for the ID of each object and of its partitioned containers."""
    holders = {id(obj): "<self>" for obj in objects}
    return holders | {
        id(getattr(obj, name)): f"<{name}>" for obj in objects for name in containers if hasattr(obj, name)
    }


def digest_without_rows(value: Any, holders: dict[int, str]) -> bytes:
    """Hash a value, but not the rows that it refers to, which move with their keys."""
    if not mutable_parts(value, holders).keys().isdisjoint(holders):
        with suppress(Exception), current_rows(None):  # what cannot be copied counts as changed along with the rows
            return value_digest(copy.deepcopy(value, dict(holders)))
    return value_digest(value)
