"""Read and write the attributes of an actor, wherever Python or PyTorch keeps them."""

import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any

from rayraft.machine.pickling.fidelity.survey import is_subclass

_MODULE_TABLES = "_parameters", "_buffers", "_modules"
_observing = threading.RLock()


class Instance:
    def __init__(self, actor: Any) -> None:
        self._actor = actor
        self._slots = _slots_of(type(actor))
        self._is_module = is_subclass(type(actor), "torch.nn", "Module")
        # The tables and hooks of a Module. `__init__` fills them, and its layers count as attributes of their own.
        self._bookkeeping = vars(sys.modules["torch.nn"].Module()).keys() - {"training"} if self._is_module else set()
        self._has_only_dict = hasattr(actor, "__dict__") and not self._slots and not self._is_module

    def view(self) -> dict[str, Any]:
        """Return the attributes by name. This may be the actor's own dict, so copy it before a loop."""
        if self._has_only_dict:
            return self._actor.__dict__  # type: ignore[no-any-return]
        found: dict[str, Any] = {**getattr(self._actor, "__dict__", {})}
        for name, slot in self._slots.items():
            with suppress(AttributeError):  # it is empty
                found[name] = slot.__get__(self._actor)
        if self._is_module:
            for table in _MODULE_TABLES:
                found |= found.get(table, {})
            for name in self._bookkeeping:
                found.pop(name, None)
        return found

    def put(self, name: str, value: Any) -> None:
        """Set what `view` has returned. The class's ``__setattr__`` has seen the value already, or forbids it."""
        if self._is_module:
            setattr(self._actor, name, value)
        elif name in getattr(self._actor, "__dict__", ()):
            self._actor.__dict__[name] = value
        else:
            object.__setattr__(self._actor, name, value)

    def delete(self, name: str) -> None:
        if self._is_module:
            delattr(self._actor, name)
        else:
            object.__delattr__(self._actor, name)

    def read_by(self, properties: Iterable[str]) -> set[str]:
        """Run the getters of these properties, and return the names of the attributes that they read."""
        cls: Any = type(self._actor)  # the subclass with the wrappers, not the user's class
        names: set[str] = set()
        this_thread = threading.get_ident()

        def record(instance: Any, name: str) -> Any:
            if instance is self._actor and threading.get_ident() == this_thread:
                names.add(name)
            return super(cls, instance).__getattribute__(name)

        with _observing:
            cls.__getattribute__ = record
            try:
                for name in properties:
                    getattr(self._actor, name)
            finally:
                del cls.__getattribute__
        return names


def _slots_of(cls: type) -> Mapping[str, MemberDescriptorType]:
    return {
        name: member
        for base in reversed(cls.__mro__)
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }
