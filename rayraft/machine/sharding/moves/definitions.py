"""Pickle rows for another shard, and check that both shards define their classes alike."""

import io
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any

from rayraft.errors import BadCall
from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.argument_classes import PickleOrigin
from rayraft.machine.code.fingerprint import code_digest
from rayraft.machine.code.former_names import ModuleAndName, class_key
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.hashing.enums import enum_by_name
from rayraft.machine.pickling.fidelity.identity import Owner, existing_owner
from rayraft.machine.pickling.fidelity.reducer import Reduce
from rayraft.machine.pickling.recursion import dump_faithfully
from rayraft.machine.pickling.unpickling import ShippedClasses, loads_call
from rayraft.machine.wire.requests import SOURCE_DEFINITION_RULES

Definition = tuple[type, str, bool]  # a class, its `class_id` in the source, and whether it was shipped there
MIXED_CLASSES_ADVICE = "Upgrade the object so that all shards run the same code, then reshard again"


@lru_cache(maxsize=256)
def class_id(cls: type, stand_in: Callable[[Any], Any] | None = None) -> str:
    """Return a class's name and a hash of its methods and fields. Class attributes are left out, as they are state."""
    bases = [base for base in cls.__mro__ if base is not type]  # its ``__annotations__`` is a descriptor
    fields = [[*vars(base).get(name, ())] for base in bases for name in ("__annotations__", "_fields")]
    code = code_digest(cls, with_values=False, stand_in=stand_in)
    return f"{cls.__name__} ({digest_of((code, fields, [])).hex()[:8]})"  # logged IDs include the empty list


def dumps_with_definitions(fields: Iterable[Any], names: Mapping[ModuleAndName, type], owner: Any) -> bytes:
    """Pickle a tuple of ``fields``, which are parts of ``owner``, followed by the list of their classes' definitions.

    This preserves what a snapshot does. Load the result with `loads_for`.
    """
    stream, end = io.BytesIO(), object()

    def collecting_classes(reduce: Reduce) -> Reduce:
        classes: list[type] = []

        def override(obj: Any) -> Any:
            if obj is owner:
                return existing_owner, ()
            if obj is end:
                return list, ([(cls, class_id(cls), _is_shipped(cls, names)) for cls in classes],)
            if isinstance(obj, type) and _is_compared(obj):
                # The target resolves classes by name. A frozen dataclass with slots refers to a namesake without them.
                classes.append(names.get(class_key(obj), obj))
            return reduce(obj)

        return override

    dump_faithfully((*fields, end), stream, (owner,), wrap=collecting_classes)
    return stream.getvalue()


def loads_for(owner: Any, data: bytes, names: Mapping[ModuleAndName, type]) -> Any:
    """Unpickle parts of another shard's object. Their references to that object become references to ``owner``."""
    services = APPLY_CONTEXT.services
    if services is not None and services.argument_classes.applies():
        return Owner(type(owner), owner).load(services.argument_classes.loads, data, PickleOrigin.STORED_DATA)
    return Owner(type(owner), owner).load(loads_call, data, names, APPLY_CONTEXT.command_purpose)


def check_definitions(definitions: Iterable[Definition], names: Mapping[ModuleAndName, type]) -> None:
    """Raise BadCall if a class that came with either shard's code differs here. Libraries may differ by machine."""
    is_from_other_python = isinstance(names, ShippedClasses) and names.is_from_other_python
    if is_from_other_python and APPLY_CONTEXT.predates(SOURCE_DEFINITION_RULES):
        return  # the log has hashes of bytecode, which this version of Python cannot reproduce
    for cls, theirs, is_shipped in definitions:
        is_checked = _is_compared(cls) and (is_shipped or _is_shipped(cls, names))
        # A stored log may have hashed an enum member by name, as the default of a field or an argument.
        if is_checked and theirs not in (class_id(cls), class_id(cls, enum_by_name)):
            raise BadCall(f"one shard stores {theirs}, but another has {class_id(cls)}. {MIXED_CLASSES_ADVICE}")


def _is_compared(cls: type) -> bool:
    """An enum has no stable ID: Python copies its own methods into it, and they change between patch releases."""
    return cls.__module__ != "builtins" and not issubclass(cls, Enum)


def _is_shipped(cls: type, names: Mapping[ModuleAndName, type]) -> bool:
    return names.get(class_key(cls)) is cls
