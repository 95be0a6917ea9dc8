"""Pickle a durable actor's state and results with the rules for a call's arguments, and three more types."""

from __future__ import annotations

import io
import logging
import pickle
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, BinaryIO

import ray
from ray.exceptions import RayTaskError

from rayraft.errors import BadCall, Unreadable
from rayraft.machine.code.former_names import ModuleAndName, classes_by_former_name
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, PLAIN_TYPES, ValuePickler
from rayraft.machine.pickling.external_objects import Foreign, open_if_possible
from rayraft.machine.pickling.unpickling import ClassMappingUnpickler
from rayraft.ray import private
from rayraft.ray.durable.declaration import DECLARATION_ATTRIBUTE
from rayraft.ray.durable.script_classes import ScriptClasses
from rayraft.ray.task_keys import ray_session_name

log = logging.getLogger("rayraft")
# The arguments of `load_reference`, by the ID of its stand-in. A stand-in dies with this process, so it is never saved.
_lost_references: dict[bytes, tuple[str, bytes]] = {}


@dataclass(frozen=True)
class Pickled:
    """A state, in the parts that are stored separately."""

    stream: bytes
    # Views of the actor's live memory, valid until its code runs again. For a load, they must be writable.
    buffers: list[memoryview] = field(default_factory=list)
    # Immutable values by stable name, so each is stored once. A function fetches the value.
    constants: Mapping[str, Callable[[], bytes]] = field(default_factory=dict)


class _PicklerWithTable(ValuePickler):
    def __init__(self, stream: BinaryIO, reducers: Mapping[type, Any]) -> None:
        table: dict[type, Any] = {}  # a plain dict, because the pickler looks up every instance in it
        for inherited in reversed(ValuePickler.dispatch_table.maps):
            table.update(inherited)
        self.dispatch_table = table | {**reducers}  # type: ignore[assignment, misc]
        super().__init__(stream, PICKLE_PROTOCOL)


class Codec:
    """Pickles the values of one actor. A reference to the actor loads as the running one."""

    def __init__(self, actor: Any, script_classes: ScriptClasses) -> None:
        self._actor = actor
        self._script_classes = script_classes
        self._reducers = {ray.ObjectRef: _reduce_reference, type(actor): self._reduce_actor}
        self._substitutes: dict[ModuleAndName, Callable[..., Any]] = {
            (__name__, the_actor.__name__): lambda: actor,
            (Foreign.__module__, Foreign.__name__): open_if_possible,
        }

    def _reduce_actor(self, instance: Any) -> Any:
        return (the_actor, ()) if instance is self._actor else instance.__reduce_ex__(PICKLE_PROTOCOL)

    def dumps(self, value: Any) -> bytes:
        if type(value) in PLAIN_TYPES:
            return pickle.dumps(value, PICKLE_PROTOCOL)
        stream = io.BytesIO()
        _PicklerWithTable(stream, self._reducers).dump(value)
        return stream.getvalue()

    def dump_state(self, values: Mapping[str, Any]) -> Pickled:
        """Pickle the attributes together, so that they keep sharing objects. Raise BadCall."""
        try:
            return Pickled(self.dumps({**values}))
        except Exception as error:
            names = (name for name, value in values.items() if not self._can_pickle(value))
            culprit = next((f"the attribute {name!r}" for name in names), "the state")
            raise BadCall(
                f"{culprit} of {type(self._actor).__name__} cannot be pickled ({type(error).__name__}: {error}), so "
                "this call's changes are not saved, although they stay in memory. If threads change the state, name "
                "their lock with lock=. Keep locks, files and connections in attributes that durable does not name. "
                "Calls fail for as long as the state cannot be pickled; ray.kill(actor, no_restart=False) returns the "
                "actor to its last saved state"
            ) from error

    def check_loads(self, pickled: Pickled) -> None:
        """Raise BadCall if a restart could not load the state."""
        try:
            self.loads(pickled.stream)
        except Exception as error:
            raise BadCall(f"the state of {type(self._actor).__name__} would not load ({error})") from error

    def _can_pickle(self, value: Any) -> bool:
        try:
            self.dumps(value)
        except Exception:
            return False
        return True

    def loads(self, data: bytes) -> Any:
        return ClassMappingUnpickler(io.BytesIO(data), self._find).load()

    def load_state(self, pickled: Pickled) -> dict[str, Any]:
        unpickler = ClassMappingUnpickler(io.BytesIO(pickled.stream), self._find)
        values: dict[str, Any] = unpickler.load()
        copies = [cls.__name__ for cls in unpickler.all_created_classes if not hasattr(cls, DECLARATION_ATTRIBUTE)]
        if copies:
            log.warning(
                "the state of %s has instances of classes that its script no longer defines, or defines twice: %s. "
                "They keep their stored code, and differ from new instances. Define each class once in the script, or "
                "move it into a module and mark it with @rayraft.renamed_from",
                type(self._actor).__name__,
                ", ".join(copies),
            )
        return values

    def _find(self, name: ModuleAndName) -> Any:
        for known in (self._substitutes, classes_by_former_name):
            if name in known:
                return known[name]
        return self._script_classes.find(name)


# Stored pickles refer to the following two functions by name.


def the_actor() -> Any:
    raise Unreadable("this value refers to a durable actor, so only that actor can load it")


def load_reference(session: str, pickled: bytes) -> Any:
    """Return the reference, or in another Ray cluster one that behaves like the result of a failed task.

    The original ID must not be used there, because it may belong to an unrelated object.
    """
    if session == ray_session_name():
        return pickle.loads(pickled)
    error = Unreadable(
        "this ObjectRef was saved in an earlier Ray cluster, and its value is gone. Save the value itself, or submit "
        "the task again in __rayraft_restored__"
    )
    stand_in = ray.put(RayTaskError("an ObjectRef", f"Unreadable: {error}", error))
    _lost_references[stand_in.binary()] = session, pickled
    return stand_in


def _reduce_reference(reference: Any) -> tuple[Any, ...]:
    if reference.binary() in _lost_references:
        return load_reference, _lost_references[reference.binary()]
    return load_reference, (ray_session_name(), private.pickle_reference(reference))
