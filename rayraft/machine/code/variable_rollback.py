"""Roll back the class attributes and globals that an atomic command has changed."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

from rayraft.machine.code.variables import CODE_TYPES, UNBOUND, Variable
from rayraft.machine.hashing.content import content_digest

# A variable whose first value pickles to more is left out, because every atomic command would have to copy that table.
MAX_FIRST_VALUE_BYTES = 16 << 10


class VariableCheckpoint:
    """The values of some variables at one moment, with copies that show changes in place."""

    def __init__(self, variables: Collection[Variable]) -> None:
        self._values = [(variable, variable.read()) for variable in _one_per_attribute(variables)]
        self._attribute_names = [(each.read(), set(each.read())) for each in variables if each.is_attributes]
        # By the ID of a value. What must keep its identity is its own copy.
        self._copies: dict[int, Any] = {id(each.holder): each.holder for each in variables}
        for _, value in self._values:
            if type(value) is object or issubclass(type(value), CODE_TYPES):
                self._copies[id(value)] = value
        for _, value in self._values:
            try:
                self._copies[id(value)] = copy.deepcopy(value, self._copies)
            except Exception:  # such as a connection, which belongs to the process
                self._copies[id(value)] = value

    def roll_back(self) -> None:
        for attributes, names in self._attribute_names:
            for added in attributes.keys() - names:
                del attributes[added]
        for variable, value in self._values:
            earlier = self._earlier_state_of(value)
            if variable.read() is earlier:
                continue
            if earlier is UNBOUND:
                variable.unbind()
            else:
                variable.write(earlier)

    def _earlier_state_of(self, value: Any) -> Any:
        """Return the value itself unless it has changed, because other objects may refer to it."""
        duplicate = self._copies[id(value)]
        with suppress(Exception):  # a value that cannot be hashed is not state
            if duplicate is not value and content_digest(duplicate) != content_digest(value):
                return duplicate
        return value


def _one_per_attribute(variables: Iterable[Variable]) -> Iterator[Variable]:
    for variable in variables:
        if variable.is_attributes:
            attributes = variable.read()
            yield from (Variable(attributes, name) for name in attributes)
        else:
            yield variable
