"""Reconstruct the attributes of a shard that has been through every upgrade, but has never run a command."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from rayraft.machine.api.context import APPLY_CONTEXT
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.code.layout import attributes_of
from rayraft.machine.code.migration import migrate
from rayraft.machine.disk.rows import current_rows
from rayraft.machine.pickling.recursion import dump_object, dumps
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.sharding.attributes.access import constant_attributes
from rayraft.machine.sharding.attributes.copies import MISSING


class InitialValues:
    """A group stores only its first class and its current one, so these values are exact for up to one upgrade.

    After more, they come from the current constructor, which may expect its arguments in another unit by now.
    """

    def __init__(self, constructor: partial[Any], loaded: LoadedClass, version: int) -> None:
        """``constructor`` is the first class with the arguments of `start`."""
        arguments = constructor.args, constructor.keywords

        def replay() -> Any:
            args, kwargs = copy.deepcopy(arguments)
            first = constructor.func(*args, **kwargs)
            return migrate(type(first), dump_object(first), loaded, lambda: None)[0] if version else first

        def construct() -> Any:
            args, kwargs = loads(dumps(arguments), loaded.names)
            return loaded.cls(*args, **kwargs)

        replayed = _scratch_object(replay)
        self.is_upgraded = version > 0
        self.is_exact = replayed is not None and version <= 1
        current = None if self.is_exact else _scratch_object(construct)
        self.objects = [each for each in (replayed, current) if each is not None]
        self._constants = {} if self.is_exact else constant_attributes(loaded.cls)
        self.values = attributes_of(replayed) | self._constants | attributes_of(current)
        self.first_values = attributes_of(replayed)
        self._is_complete = self.is_exact or current is not None
        self._current = {} if any(arguments) else attributes_of(current)

    def is_certain(self, name: str) -> bool:
        """Return whether no migration that is gone by now can have changed this value."""
        if name not in self.values:
            return self._is_complete
        return self.is_exact or name in self._constants or name in self._current or is_empty(self.values[name])


def is_empty(value: Any) -> bool:
    """Return whether a value is missing, zero or an empty container, and so is the same in every unit."""
    with suppress(Exception):  # an array has no truth value
        parts = value if isinstance(value, dict) else attributes_of(value)
        return value is MISSING or not value or (bool(parts) and not any(parts.values()))
    return False


def _scratch_object(build: Callable[[], Any]) -> Any:
    with suppress(Exception), APPLY_CONTEXT.during_init(), current_rows(None):
        return build()
    return None
