"""Which attributes of an actor are its state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import FrozenInstanceError
from typing import Any

from rayraft.ray.durable.declaration import Declaration


class SavedAttributes:
    def __init__(self, actor: Any, declaration: Declaration) -> None:
        self._actor = actor
        self._declaration = declaration
        self.unnamed: dict[str, Any] = {}  # stored attributes that the class no longer names

    def collect(self) -> dict[str, Any]:
        """Return the values to save, by name."""
        return {name: getattr(self._actor, name) for name in self._declaration.attributes} | self.unnamed

    def restore(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if name in self._declaration.attributes:
                _set_attribute(self._actor, name, value)
            else:
                self.unnamed[name] = value


def _set_attribute(actor: Any, name: str, value: Any) -> None:
    try:
        setattr(actor, name, value)
    except FrozenInstanceError:
        object.__setattr__(actor, name, value)
