"""Which attributes of an actor are its state, and the check that none is forgotten."""

import dataclasses
import inspect
from collections.abc import Mapping
from contextlib import suppress
from operator import is_
from types import MemberDescriptorType
from typing import Any

from rayraft.durable_actors import stale_references
from rayraft.durable_actors.constants import (
    ClassAttributes,
    is_borrowed_handle,
    is_immutable,
    is_lock,
    is_same,
    is_semaphore,
)
from rayraft.durable_actors.declaration import CLASS_PREFIX, DELETED, DROPPED_PREFIX, RESTORED_HOOK, Declaration
from rayraft.durable_actors.instance import Instance
from rayraft.durable_actors.values import Codec
from rayraft.durable_actors.waitables import is_waitable, take_over_waiters
from rayraft.errors import BadCall, BadConfiguration

_SERVE_ATTRIBUTES = frozenset({"_asgi_app", "_serve_asgi_lifespan", "__serve_multiplex_wrapper"})
_MISSING = object()


class SavedAttributes:
    """Create this right after ``__init__``. It raises BadConfiguration if an attribute would be forgotten."""

    def __init__(self, actor: Any, declaration: Declaration, codec: Codec) -> None:
        self._actor = actor
        self._declaration = declaration
        self._codec = codec
        self._instance = Instance(actor)
        members = {name: inspect.getattr_static(type(actor), name, _MISSING) for name in declaration.attributes}
        self._properties = [name for name, member in members.items() if _is_computed(member)]
        self._named_in_class = {name for name, member in members.items() if _is_data(member)}
        self._never_saved = {*declaration.transient, *_SERVE_ATTRIBUTES, *filter(None, [declaration.lock])}
        # The attributes that need no watching. Those that a named property reads are saved through it.
        self._declared = self._never_saved | {*declaration.attributes} | self._instance.read_by(self._properties)
        self._changed_in_class: list[str] = []  # without names, a class attribute is saved once it has changed
        self.dropped: dict[str, bytes] = {}  # stored attributes that the class no longer saves, each pickled once
        self._is_restoring = False
        self._replaced: dict[str, Any] = {}  # the attributes before `restore`, until `finish_restoring`
        present = self._instance.view().copy()
        self._initial_names = [*present]
        self._watch(present)
        if forgotten := self._forgotten(present):
            raise BadConfiguration(self._describe(forgotten, "has"))

    # --- watching the attributes that are not saved -------------------------------------------------------------------

    def _watch(self, present: Mapping[str, Any]) -> None:
        """Take the current values as those that every start provides."""
        self._constants = {
            name: value for name, value in present.items() if name not in self._declared and self._is_constant(value)
        }
        self._known = self._declared | self._constants.keys()
        self._watch_class()

    def _watch_class(self) -> None:
        self._class_attributes = ClassAttributes(
            self._actor, {*self._declared, *self._initial_names, *self._changed_in_class}
        )

    def _is_constant(self, value: Any) -> bool:
        if is_semaphore(value):  # one of asyncio is saved if possible, because other attributes may share it
            return not (self._declaration.saves_all and is_waitable(type(value)))
        if self._declaration.saves_all:  # a stored copy of these would be of no use, or outdated
            return is_lock(value) or is_borrowed_handle(value)
        return is_lock(value) or is_immutable(value, self._actor)

    def check(self) -> None:
        """Raise BadCall if the actor's code has changed an attribute that is neither saved nor transient."""
        changed_in_class = self._class_attributes.changed()
        if self._declaration.saves_all:
            if changed_in_class:
                self._changed_in_class += changed_in_class
                self._watch_class()
            return
        present = self._instance.view()
        constants = self._constants
        has_same_constants = all(map(is_, map(present.get, constants), constants.values()))
        if (has_same_constants and present.keys() <= self._known and not changed_in_class) or self._is_restoring:
            return
        if forgotten := [*self._forgotten(present.copy()), *changed_in_class]:
            raise BadCall(
                f"{self._describe(forgotten, 'has changed')}\nThis call's changes are not saved, and calls fail until "
                "the actor restarts, which returns it to its last saved state"
            )

    def _forgotten(self, present: Mapping[str, Any]) -> list[str]:
        """Return the attributes that a restart would lose. If there are none, let `check` accept what it has seen."""
        if self._declaration.saves_all:
            return []
        others = {name: value for name, value in present.items() if name not in self._declared}
        suspects = [
            name
            for name in others | self._constants
            if not is_lock(others.get(name))
            and not is_same(others.get(name, _MISSING), self._constants.get(name, self))
        ]
        if suspects:  # a getter may read other attributes than it did at the start
            self._declared |= self._instance.read_by(self._properties)
        forgotten = [name for name in suspects if name not in self._declared]
        if not forgotten:
            self._constants = {name: value for name, value in others.items() if name not in self._declared}
            self._known = self._declared | self._constants.keys()
        return forgotten

    def _describe(self, forgotten: list[str], verb: str) -> str:
        cls = type(self._actor)
        transient = [name for name in forgotten if not self._can_save(name)]
        saved = [name for name in forgotten if name not in transient]
        declaration = self._declaration
        if not all(name in self._initial_names or hasattr(cls, name) for name in saved):
            declaration = dataclasses.replace(declaration, saves_all=True)  # a name must exist after `__init__`
        return (
            f"{cls.__name__} {verb} {', '.join(f'self.{name}' for name in forgotten)}, which durable does not save, so "
            f"a restart would lose the value. List in transient= what __init__ or {RESTORED_HOOK} rebuilds, and save "
            f"the rest. This decorator saves all that can be saved:\n    {declaration.as_source(saved, transient)}"
        )

    def _can_save(self, name: str) -> bool:
        try:
            self._codec.dump_state({name: getattr(self._actor, name, None)})
        except BadCall:
            return False
        return True

    # --- saving -------------------------------------------------------------------------------------------------------

    def collect(self) -> dict[str, Any]:
        """Return the values to save, by name. Raise BadCall if an attribute would be forgotten."""
        self.check()
        return self.current_values()

    def current_values(self) -> dict[str, Any]:
        present = self._instance.view()
        values: dict[str, Any] = {}
        deleted = []
        if self._declaration.saves_all:
            for name, value in present.copy().items():
                if name not in self._declared and value is not self._constants.get(name, _MISSING):
                    values[name] = value
            deleted = [name for name in self._initial_names if name not in present and name not in self._declared]
        for name in self._declaration.attributes:
            if name in present or name in self._properties:
                values[name] = getattr(self._actor, name)
            elif name in self._named_in_class:
                values[CLASS_PREFIX + name] = getattr(type(self._actor), name)
            elif hasattr(self._actor, name):  # through `__getattr__`
                values[name] = getattr(self._actor, name)
            else:
                deleted.append(name)
        for name in self._changed_in_class:
            values[CLASS_PREFIX + name] = getattr(type(self._actor), name, None)
        for name, pickled in self.dropped.items():
            values[DROPPED_PREFIX + name] = pickled
        if deleted:  # otherwise `__init__` would bring them back
            values[DELETED] = deleted
        return values

    # --- restoring ----------------------------------------------------------------------------------------------------

    def restore(self, values: Mapping[str, Any]) -> None:
        """Replace the attributes. Call `finish_restoring` when the hook has run."""
        self._is_restoring = True
        self._replaced = self._instance.view().copy()
        for key, value in values.items():
            if key == DELETED:
                self._delete(value)
            elif key.startswith(DROPPED_PREFIX):
                self._restore_dropped(key.removeprefix(DROPPED_PREFIX), value)
            elif self._saves(key):
                self._set(key, value)
            elif key.removeprefix(CLASS_PREFIX) not in self._never_saved:
                self.dropped[key] = self._codec.dump_with_contents(value)

    def finish_restoring(self) -> None:
        """Accept what the hook has bound, because it does so at every restart."""
        self._is_restoring = False
        self._check_transient()
        if self._declaration.saves_all:
            return
        present = self._instance.view().copy()
        self._declared |= {name for name, value in present.items() if not self._is_constant(value)}
        self._watch(present)

    def _check_transient(self) -> None:
        present = self._instance.view().copy()
        transient = {name: present.pop(name) for name in self._declaration.transient if name in present}
        kept = stale_references.values_to_keep(self._actor, transient, self._replaced, present)
        self._replaced = {}
        for name, value in kept.items():
            self._instance.put(name, value)

    def _saves(self, key: str) -> bool:
        name = key.removeprefix(CLASS_PREFIX)
        if name in self._declaration.attributes:
            return True
        member = inspect.getattr_static(type(self._actor), name, None)
        is_read_only = isinstance(member, property) and member.fset is None
        return self._declaration.saves_all and name not in self._never_saved and not is_read_only

    def _restore_dropped(self, key: str, pickled: bytes) -> None:
        if self._saves(key):
            self._set(key, self._codec.loads(pickled))
        elif key.removeprefix(CLASS_PREFIX) not in self._never_saved:
            self.dropped[key] = pickled

    def _delete(self, names: list[str]) -> None:
        for name in filter(self._saves, names):
            with suppress(AttributeError):  # `__init__` no longer sets it
                self._instance.delete(name)

    def _set(self, key: str, value: Any) -> None:
        take_over_waiters(self._instance.view().get(key), value)  # a thread may be blocked on the initial one
        if key.startswith(CLASS_PREFIX):
            self._set_in_class(key.removeprefix(CLASS_PREFIX), value)
        elif key in self._declaration.attributes:
            try:
                setattr(self._actor, key, value)
            except dataclasses.FrozenInstanceError:
                object.__setattr__(self._actor, key, value)
        else:
            self._instance.put(key, value)

    def _set_in_class(self, name: str, value: Any) -> None:
        cls = type(self._actor)
        owner = next((base for base in cls.__mro__ if name in vars(base)), None)
        if name in self._initial_names or owner is None or not _is_data(vars(owner)[name]):  # it has left the class
            self._set(name, value)
            return
        setattr(owner, name, value)
        if name not in self._declaration.attributes:
            self._changed_in_class.append(name)
            self._watch_class()


def _is_data(member: Any) -> bool:
    return member is not _MISSING and not hasattr(type(member), "__get__")


def _is_computed(member: Any) -> bool:
    """Return whether a member of a class is a property, or a descriptor that acts as one."""
    return hasattr(type(member), "__get__") and not isinstance(member, MemberDescriptorType)
