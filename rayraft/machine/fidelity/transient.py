"""Tell which attributes of a `KeyValue` subclass hold no data, so that a snapshot may omit them if they do not pickle.

Subclasses written for 1.0, which saves none of their attributes, have no ``__getstate__`` that excludes these.
"""

from __future__ import annotations

import dis
from collections.abc import Iterable, Iterator
from typing import Any

from rayraft.machine.class_cache import cache_per_class
from rayraft.machine.code.functions import functions_for_attribute, nested_code_objects
from rayraft.machine.marks import marked_methods

_RESOURCE_MODULES = frozenset({"_ctypes", "_io", "_socket", "_thread", "concurrent.futures._base", "threading"})


def is_transient(cls: type, name: str, value: Any) -> bool:
    """Return whether an attribute is a resource such as a lock or a file, or the class rebuilds it."""
    return any(base.__module__ in _RESOURCE_MODULES for base in type(value).__mro__) or name in _rebuilt_attributes(cls)


@cache_per_class
def _rebuilt_attributes(cls: type) -> frozenset[str]:
    """Return the attributes that ``__setstate__`` assigns before any other use, and those that only queries assign."""
    first_use = dict(reversed(list(_uses(cls, ["__setstate__"], set()))))
    marks = marked_methods(cls)
    by_queries = _assigned(_uses(cls, [name for name in marks if not marks[name].is_command], set()))
    by_commands = _assigned(_uses(cls, [name for name in marks if marks[name].is_command], set()))
    return _assigned(first_use.items()) | (by_queries - by_commands)


def _assigned(uses: Iterable[tuple[str, bool]]) -> frozenset[str]:
    return frozenset(name for name, is_assignment in uses if is_assignment)


def _uses(cls: type, methods: Iterable[str], seen: set[str]) -> Iterator[tuple[str, bool]]:
    """Yield in order each attribute or string in these methods and their callees, and whether it is assigned there."""
    for method in methods:
        if method in seen:
            continue
        seen.add(method)
        for function in functions_for_attribute(cls, method):
            for code in nested_code_objects(function.__code__):
                for each in dis.get_instructions(code):
                    if isinstance(each.argval, str) and each.opname.endswith(("_ATTR", "_METHOD", "_CONST")):
                        yield each.argval, each.opname == "STORE_ATTR"
                        yield from _uses(cls, [each.argval], seen)
