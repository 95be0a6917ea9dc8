"""The objects that attributes share with each other, and with the partitioned containers."""

from __future__ import annotations

import copy
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from rayraft.machine.disk.rows import current_rows
from rayraft.machine.sharding.attributes.copies import mutable_parts, value_digest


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
