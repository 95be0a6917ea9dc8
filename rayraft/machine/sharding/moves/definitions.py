"""Check that two shards define the classes of a page alike, because an interrupted upgrade leaves them different."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

import cloudpickle

from rayraft.errors import BadCall
from rayraft.machine.code.fingerprint import code_digest
from rayraft.machine.code.former_names import ModuleAndName
from rayraft.machine.code.successors import class_key
from rayraft.machine.digest import digest_of

Definition = tuple[type, str, bool]  # a class, its `class_id` in the source, and whether it was shipped there
MIXED_CLASSES_ADVICE = "Upgrade the object so that all shards run the same code, then reshard again"


@lru_cache(maxsize=256)
def class_id(cls: type) -> str:
    """Return a class's name and a hash of its methods and fields. Class attributes are left out, as they are state."""
    fields = [[*vars(base).get(name, ())] for base in cls.__mro__ for name in ("__annotations__", "_fields")]
    members = [*getattr(cls, "_member_map_", ())]
    return f"{cls.__name__} ({digest_of((code_digest(cls, with_values=False), fields, members)).hex()[:8]})"


class _DefinitionPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles itself as the definitions of the classes that it has met so far."""

    def __init__(self, stream: io.BytesIO, names: Mapping[ModuleAndName, type]) -> None:
        super().__init__(stream)
        self._names = names
        self._classes: list[type] = []

    def reducer_override(self, obj: Any) -> Any:
        if obj is self:
            return list, ([(cls, class_id(cls), _is_shipped(cls, self._names)) for cls in self._classes],)
        if isinstance(obj, type) and obj.__module__ != "builtins":
            # The target resolves classes by name. A frozen dataclass with slots refers to a namesake without them.
            self._classes.append(self._names.get(class_key(obj), obj))
        return super().reducer_override(obj)


def dumps_with_definitions(fields: Iterable[Any], names: Mapping[ModuleAndName, type]) -> bytes:
    """Pickle a tuple of ``fields``, followed by the list of their classes' definitions."""
    stream = io.BytesIO()
    pickler = _DefinitionPickler(stream, names)
    pickler.dump((*fields, pickler))
    return stream.getvalue()


def check_definitions(definitions: Iterable[Definition], names: Mapping[ModuleAndName, type]) -> None:
    """Raise BadCall if a class that came with either shard's code differs here. Libraries may differ by machine."""
    for cls, theirs, is_shipped in definitions:
        if (is_shipped or _is_shipped(cls, names)) and class_id(cls) != theirs:
            raise BadCall(f"one shard stores {theirs}, but another has {class_id(cls)}. {MIXED_CLASSES_ADVICE}")


def _is_shipped(cls: type, names: Mapping[ModuleAndName, type]) -> bool:
    return names.get(class_key(cls)) is cls
