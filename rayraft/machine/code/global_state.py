"""Track state that commands keep outside the object and its class, such as a global counter.

Snapshots include each such variable that differs from its first value, next to the class attributes. An earlier version
ignores them there. What cannot be pickled, such as a connection, belongs to the process and is left out.
"""

import copy
import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import MethodType
from typing import Any, NamedTuple

from rayraft.machine.code.modules import PACKAGES_OF_HANDLES, Overlay
from rayraft.machine.code.variables import (
    CODE_TYPES,
    UNBOUND,
    Variable,
    VariableKey,
    check_iterator,
    inputs_of,
    variables_of,
)
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.by_value import pickle_with_visitor
from rayraft.machine.pickling.fidelity.constants import constants_of, is_sentinel
from rayraft.machine.pickling.fidelity.weak import reduce_weak
from rayraft.machine.pickling.locks import is_lock_class

_MAX_COPY_BYTES = 1 << 20  # a copy of the first value is kept in memory up to this pickled size
_VARYING_NAMES = frozenset({"random", "secrets", "uuid1", "uuid4", "uuid7", "time", "now", "today"})


class FirstValue(NamedTuple):
    variable: Variable  # keeps the ID of its holder from being reused
    value: Any  # it may have been changed in place since
    digest: bytes | None  # None if the value cannot be saved
    copy: Any  # UNBOUND if there is none


# By the ID of a variable's holder, and its name. Versions of a class share the modules whose source is the same.
_first_values_in_process: dict[tuple[int, str], FirstValue] = {}


class GlobalState:
    """The variables that the commands of a class can reach, with their values from before the first of them ran."""

    def __init__(self, cls: type, overlay: Overlay | None, *, empty: bool = False) -> None:
        """Without an ``overlay``, the modules are the caller's own, and their current values count as the first."""
        self._cls = cls
        self.first_values: dict[VariableKey, FirstValue] = {}
        self._constants: set[int] = set()
        if empty:
            return
        self._constants = set(map(id, constants_of(cls).values()))  # now, so that no later value counts as one
        first_values = {} if overlay is None else _first_values_in_process
        for key, variable in variables_of(cls, overlay).items():
            if variable.identity not in first_values:
                first_values[variable.identity] = self._record(variable)
            self.first_values[key] = first_values[variable.identity]
        for watch in (each.holder for each in self.variables() if each.is_cache):
            identities, names = inputs_of(watch, cls, overlay)
            inputs = [each for each in self.first_values.values() if each.variable.identity in identities]
            inputs += [each for each in self.first_values.values() if each.variable.name in names]  # as in ``cls.x``
            attributes = {name for name in dir(cls) if not hasattr(inspect.getattr_static(cls, name), "__get__")}
            may_vary = not names.isdisjoint(_VARYING_NAMES | attributes - {*dir(object)})
            watch.has_changed_inputs = (lambda: True) if may_vary else partial(self._is_any_changed, inputs)
            watch.can_save = self.can_save

    def _is_any_changed(self, inputs: list[FirstValue]) -> bool:
        return any(
            first.variable.holder.changed_results()  # `read` would recurse between two caches
            if first.variable.is_cache
            else self._is_changed(first, self._read(first.variable))
            for first in inputs
        )

    def can_save(self, value: Any) -> bool:
        """Return whether a value can be saved as a part of the object."""
        return self._pickled_size(value, allows_owner=True) is not None

    def _record(self, variable: Variable) -> FirstValue:
        value = self._read(variable)
        digest, duplicate = None, UNBOUND
        size = self._pickled_size(value, allows_owner=variable.is_hidden)
        if size is not None:
            with suppress(Exception):  # hashing and copying run the value's own methods
                digest = content_digest(value)
                if size <= _MAX_COPY_BYTES and value is not UNBOUND:
                    duplicate = copy.deepcopy(value)
        return FirstValue(variable, value, digest, duplicate)

    def _read(self, variable: Variable) -> Any:
        value = variable.read()
        if not (variable.is_attributes or variable.is_cache):
            return value

        def is_saved(key: Any, part: Any) -> bool:
            if variable.is_hidden and isinstance(part, CODE_TYPES):
                return False
            return all(self._pickled_size(each, allows_owner=variable.is_hidden) is not None for each in (key, part))

        return {key: part for key, part in value.items() if is_saved(key, part)}

    def _pickled_size(self, value: Any, *, allows_locks: bool = True, allows_owner: bool = False) -> int | None:
        """Return None for a value that a snapshot must not include. Code counts as nothing.

        A descriptor or a cached method may keep values for the object. Elsewhere it belongs to a registry of instances.
        """
        # A library's client, unlike a container, belongs to the process if it has a lock.
        may_hold_locks = allows_locks and type(value).__module__ in ("builtins", "collections")

        def visit(obj: Any) -> tuple[Any, ...] | None:
            kind = type(obj)
            if kind is self._cls and allows_owner:
                return tuple, ()
            if kind is self._cls or str(kind.__module__).partition(".")[0] in PACKAGES_OF_HANDLES:
                raise TypeError
            is_code = issubclass(kind, CODE_TYPES) and obj is not tuple
            return (tuple, ()) if is_code or (may_hold_locks and is_lock_class(kind)) else reduce_weak(obj)

        try:
            return len(pickle_with_visitor(value, visit))
        except Exception:
            return None

    def _is_changed(self, first: FirstValue, value: Any) -> bool:
        if value is UNBOUND or (value is first.value and self._is_tracked_elsewhere(value)):
            return False
        if first.digest is None or self._pickled_size(value, allows_owner=first.variable.is_hidden) is None:
            return False
        return content_digest(value) != first.digest

    def _is_tracked_elsewhere(self, value: Any) -> bool:
        if issubclass(type(value), (*CODE_TYPES, MethodType)):
            return True
        is_container = issubclass(type(value), (dict, list, set))
        return not is_container and any(each.variable.holder is value for each in self.first_values.values())

    def is_data(self, value: Any) -> bool:
        """Return whether a value can be saved, and holds no lock."""
        return self._pickled_size(value, allows_locks=False) is not None

    def variables(self) -> list[Variable]:
        return [first.variable for first in self.first_values.values()]

    def saved_variables(self) -> list[Variable]:
        """Return those that an atomic command rolls back. Caches come first, while their inputs still show changes."""
        return sorted(self.saved_by_key().values(), key=lambda variable: not variable.is_cache)

    def saved_by_key(self) -> dict[VariableKey, Variable]:
        return {key: first.variable for key, first in self.first_values.items() if first.digest is not None}

    def changed_values(self) -> dict[VariableKey, Any]:
        """Return the variables that differ from their first values and can be saved."""
        changed = {}
        for key, first in self.first_values.items():
            value = self._read(first.variable)
            if first.variable.applies and self._is_changed(first, value):
                # A snapshot cannot preserve the identity of a constant, which is of no use for the variable itself.
                is_constant = value is first.value and id(value) in self._constants and not is_sentinel(value)
                changed[key] = copy.copy(value) if is_constant else value
        return changed

    def adopt(self, values: Mapping[VariableKey, Any]) -> None:
        """Set those of the given variables that the class has."""
        for key in self.first_values.keys() & values.keys():
            self.first_values[key].variable.write(values[key])

    def restore(self, values: Mapping[VariableKey, Any]) -> None:
        """Set the given variables, and reset all others to their first values."""
        self._reset(self.changed_values().keys() - values.keys())
        self.adopt(values)

    def _reset(self, keys: Iterable[VariableKey]) -> None:
        copies: dict[int, Any] = {}  # by the ID of a first value, which several modules may have imported
        for key in sorted(keys, key=lambda key: not self.first_values[key].variable.is_cache):
            first = self.first_values[key]
            if first.value is UNBOUND:
                first.variable.unbind()
            elif first.variable.is_attributes and first.copy is not UNBOUND:
                added = self._read(first.variable).keys() - first.copy.keys()
                first.variable.write(copy.deepcopy(first.copy))
                for name in added:
                    del first.variable.read()[name]
            elif first.copy is not UNBOUND:
                first.variable.write(copies.setdefault(id(first.value), copy.deepcopy(first.copy)))

    @contextmanager
    def with_first_values(self, keys: Iterable[VariableKey] | None = None) -> Iterator[None]:
        """Let the block work on copies of the first values of the given variables, or of all that have changed."""
        keys = self.changed_values() if keys is None else keys
        current = {key: self._read(self.first_values[key].variable) for key in keys}
        self._reset(current)
        try:
            yield
        finally:
            self.adopt(current)

    def check_iterators(self) -> None:
        for (_, name), first in self.first_values.items():
            if first.digest is None:
                check_iterator(self._cls, name, first.value)
