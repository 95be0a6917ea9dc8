"""Keep the links between an object and the test's variables, which outlive a restart and so are not in a snapshot."""

import copy
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from rayraft.machine.api.decorators import marked_methods
from rayraft.machine.code.global_state import GlobalState
from rayraft.machine.code.variables import Variable, VariableKey, names_used_by, one_per_attribute, variables_of
from rayraft.machine.instance import Instance
from rayraft.machine.pickling.fidelity.deferred import Deferred
from rayraft.machine.pickling.reach import reachable_ids
from rayraft.machine.pickling.recursion import substituting


class Links(GlobalState):
    """Saves only what descriptors and weak dictionaries keep for parts of the object. Their other entries stay."""

    def __init__(self, instance: Instance) -> None:
        super().__init__(instance.cls, None, empty=True)
        self._instance = instance
        self._entries: dict[VariableKey, Any] = {}
        self._variables = {key: each for key, each in variables_of(instance.cls, None).items() if not each.is_cache}
        self._used = names_used_by(instance.cls, None, *marked_methods(instance.cls))

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Add the links to the snapshot that the block writes. An upgrade carries none over."""
        tables = self._tables()
        parts = reachable_ids(self._instance.obj, skipped=(FunctionType,)) if tables else set()
        entries = {key: [pair for pair in table.items() if _is_part(pair[0], parts)] for key, table in tables.items()}
        self._entries = {key: pairs for key, pairs in entries.items() if pairs}
        try:
            with self._saving_references():
                yield
        finally:
            self._entries = {}

    def _saving_references(self) -> AbstractContextManager[None]:
        """Pickle each global container as a reference to its variable. One that only ``__init__`` uses is copied."""
        values = {key: each.read() for key, each in self._variables.items() if each.name in self._used}
        keys = {id(value): key for key, value in values.items() if type(value).__hash__ is None}

        @cache  # a container may hold itself
        def reference(key: VariableKey) -> Deferred:
            return Deferred(_read, self._cls, key, copy.copy(values[key]))

        if not keys:
            return nullcontext()
        return substituting(lambda part: reference(keys[id(part)]) if id(part) in keys else part)

    def changed_values(self) -> dict[VariableKey, Any]:
        return self._entries

    def restore(self, values: Mapping[VariableKey, Any]) -> None:
        self.adopt(values)

    def adopt(self, values: Mapping[VariableKey, Any]) -> None:
        for key, table in self._tables().items():
            table.update(values.get(key, ()))

    def _tables(self) -> dict[VariableKey, Any]:
        variables = self._variables.items()
        named = {(scope, each.name): each for (scope, _), whole in variables for each in one_per_attribute([whole])}
        return {key: each.read() for key, each in named.items() if _is_table(each)}


def _is_table(variable: Variable) -> bool:
    kind = type(variable.read())
    return kind is WeakKeyDictionary or (variable.is_hidden and issubclass(kind, dict))


def _is_part(key: Any, parts: set[int]) -> bool:
    kind: Any = type(key)
    return id(key) in parts and kind.__hash__ is object.__hash__


def _read(cls: type, key: VariableKey, saved: Any) -> Any:
    """Return the ``saved`` copy if the test has since patched the code that leads to the variable."""
    variable = variables_of(cls, None).get(key)
    return saved if variable is None else variable.read()
