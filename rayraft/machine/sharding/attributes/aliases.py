"""The objects that attributes share with each other, and with the partitioned containers."""

import copy
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from rayraft.machine.code.layout import attributes_of
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.locks import memo_sharing_locks
from rayraft.machine.sharding.attributes.copies import mutable_parts, user_cached_properties, value_digest


def row_holders(objects: Collection[Any], containers: Collection[str]) -> dict[int, str]:
    """Return a placeholder for the ID of each object and of its partitioned containers."""
    holders = {id(obj): "<self>" for obj in objects}
    return holders | {
        id(getattr(obj, name)): f"<{name}>" for obj in objects for name in containers if hasattr(obj, name)
    }


def digest_without_rows(value: Any, holders: dict[int, str]) -> bytes:
    """Hash a value, but not the rows that it refers to, which move with their keys."""
    parts = mutable_parts(value, holders)
    if not parts.keys().isdisjoint(holders) or _filled_caches(parts.values()):
        with suppress(Exception), current_rows(None):  # what cannot be copied counts as changed along with the rows
            return value_digest(
                _drop_constant_caches(copy.deepcopy(value, memo_sharing_locks(parts.values()) | holders), parts)
            )
    return value_digest(value)


def _filled_caches(helpers: Collection[Any]) -> list[tuple[Any, str]]:
    return [
        (each, name)
        for each in helpers
        for name in user_cached_properties(each.__class__)
        if name in attributes_of(each)
    ]


def _drop_constant_caches(copied: Any, originals: Collection[int]) -> Any:
    """Return a copy with only the cached values that cannot be recomputed: they hold data, or depend on the rows."""
    helpers = [part for key, part in mutable_parts(copied, originals).items() if key not in originals]
    kept = []
    for helper, name, cached in [(each, name, vars(each).pop(name)) for each, name in _filled_caches(helpers)]:
        with suppress(Exception):
            if content_digest(getattr(helper, name)) == content_digest(cached):
                continue
        kept.append((name, cached))
    for helper, name in _filled_caches(helpers):
        del vars(helper)[name]
    return (copied, kept) if kept else copied
