"""Separate an object's unpartitioned attributes from its rows."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from rayraft.machine.code.layout import attributes_of, set_attribute
from rayraft.machine.digest_content import content_digest
from rayraft.machine.disk.disk_dict import DiskDict
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.recursion import dump_with_substitutes
from rayraft.machine.sharding.attributes.access import ATOMS
from rayraft.machine.sharding.moves.partitions import containers_of, is_key_value

MISSING: Final[Any] = object()  # the value of an attribute that is not set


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
                elif isinstance(part, partial):
                    pending += [part.func, part.args, *part.keywords.values()]
    return found


def value_digest(value: Any) -> bytes:
    return b"" if value is MISSING else content_digest(value)


def dump_without_rows(obj: Any, values: Mapping[str, Any], origins: Iterable[Any] = ()) -> bytes:
    """Pickle the state of a copy of ``obj`` that has no rows, and has ``values`` as its unpartitioned attributes.

    References to ``obj``, to the ``origins`` of the values or to their containers lead to the copy and its containers.
    """
    new: Any = copy.copy(obj) if hasattr(obj, "__pydantic_private__") else object.__new__(type(obj))
    substitutes: dict[int, Any] = {}

    def substitute(part: Any) -> Any:
        if type(part) is DiskDict and id(part) not in substitutes:  # its rows stay on this node's disk
            with current_rows(None):
                substitutes[id(part)] = DiskDict(part.items())
            originals.append(part)
        return substitutes.get(id(part), part)

    originals: list[Any] = []  # keeps their IDs from being reused
    with current_rows(None):
        attributes = {name: _empty_like(container) for name, container in containers_of(obj).items()}
    substitutes |= {id(empty): empty for empty in attributes.values()}
    for origin in (obj, *origins):
        substitutes[id(origin)] = new
        substitutes |= {id(getattr(origin, name)): empty for name, empty in attributes.items() if hasattr(origin, name)}
    if is_key_value(obj):
        attributes |= {"_keys": type(obj._keys)(attributes["_data"]), "_notes": None}
    for name, value in (attributes_of(obj) | attributes | dict(values)).items():
        if value is not MISSING:
            set_attribute(new, name, value)
    return dump_with_substitutes(new, substitute)


def _empty_like(container: Any) -> Any:
    if type(container) in (dict, set, DiskDict):
        return type(container)()
    empty = copy.copy(container)  # keeps the factory of a defaultdict
    empty.clear()
    return empty
