"""Objects that can be unpickled only while an external system is running, such as Ray actor handles.

Nodes keep them pickled, so that neither commands nor snapshots depend on that system.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from rayraft.errors import Unreadable
from rayraft.formats.stored_names import pickled_under_stored_name
from rayraft.machine.pickling.by_value import dumps_without_source
from rayraft.machine.pickling.bytecode import guarded_loads
from rayraft.util.lazy import load_if_ray_is_imported


class ForeignClass(NamedTuple):
    """How to describe, compare and check objects that depend on an external system, such as Ray actor handles."""

    description: str
    storage_advice: str  # advice on what to store instead, in order to look the object up
    identity_key: Callable[[Any], bytes]  # equal for equal objects
    is_alive: Callable[[Any], bool] = lambda found: True


_foreign_classes: dict[str, ForeignClass] = {}


def foreign_reducer(cls: type, kind: ForeignClass) -> Callable[[Any], tuple[Any, ...]]:
    """Register ``cls`` as depending on an external system, and return a reducer that keeps its instances pickled."""
    _foreign_classes[cls.__name__] = kind
    return lambda found: (Foreign, (cls.__name__, kind.identity_key(found), dumps_without_source(found)))


def foreign_identity(value: Any) -> tuple[str, bytes] | None:
    """Return what identifies a foreign object in every process, or None for another object."""
    kind = _foreign_classes.get(type(value).__name__)
    return None if kind is None else (kind.description, kind.identity_key(value))


@pickled_under_stored_name
class Foreign:
    """An opaque wrapper for a foreign object. Wrappers of the same object compare equal."""

    __slots__ = ("__weakref__", "data", "key", "kind")  # a Pydantic model refers weakly to the variables around it

    def __init__(self, kind: str, key: bytes, data: bytes) -> None:
        self.kind, self.key, self.data = kind, key, data

    def __reduce__(self) -> tuple[Any, ...]:
        return Foreign, (self.kind, self.key, self.data)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Foreign) and (self.kind, self.key) == (other.kind, other.key)

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"<{self._class().description}, still pickled>"

    def __getattr__(self, name: str) -> Any:
        """Forward attribute access to the wrapped object, if it can be unpickled."""
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.open(), name)

    def _class(self) -> ForeignClass:
        load_if_ray_is_imported()
        return _foreign_classes.get(self.kind) or ForeignClass(f"a {self.kind}", "a name or ID to look it up by", bytes)

    def open(self) -> Any:
        """Unpickle the object. Raise Unreadable if its system has shut down."""
        kind, cause = self._class(), None
        if not _foreign_classes:  # unpickling would import Ray, and might start it
            raise Unreadable(
                f"this {self.kind} works only in a process that is connected to its Ray cluster, and this process has "
                f"not imported Ray. Use it inside the cluster, or store {kind.storage_advice}"
            )
        try:
            value = guarded_loads(self.data)
            if kind.is_alive(value):
                return value
        except Exception as error:
            cause = error
        raise Unreadable(
            f"this is {kind.description} from a different Ray cluster or one that has shut down. Store "
            f"{kind.storage_advice}"
        ) from cause


def open_if_possible(kind: str, key: bytes, data: bytes) -> Any:
    """Return the unpickled object, or else its `Foreign` wrapper, which raises Unreadable on first use."""
    closed = Foreign(kind, key, data)
    try:
        return closed.open()
    except Unreadable:
        return closed
