"""Roll back the class attributes and globals that an atomic command has changed."""

from __future__ import annotations

import copy
import io
import pickle
from collections.abc import Collection
from contextlib import suppress
from typing import Any, NoReturn

from rayraft.machine.code.variables import CODE_TYPES, UNBOUND, Variable, one_per_attribute
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.state import RollbackFailed

_MIN_TABLE_BYTES = 16 << 10  # smaller values are copied together, which keeps what they share


class VariableCheckpoint:
    """The values of some variables at one moment, with copies that show changes in place."""

    def __init__(self, variables: Collection[Variable]) -> None:
        self._values = [(variable, variable.read()) for variable in one_per_attribute(variables)]
        self._attribute_names = [(each.read(), set(each.read())) for each in variables if each.is_attributes]
        # By the ID of a value. What must keep its identity is its own copy.
        self._copies: dict[int, Any] = {id(each.holder): each.holder for each in variables}
        for _, value in self._values:
            if type(value) is object or issubclass(type(value), CODE_TYPES):
                self._copies[id(value)] = value
        self._tables: dict[int, bytes] = {}  # by the ID of a value; loaded only for a rollback
        for _, value in self._values:
            try:
                if table := _pickle_table(value):
                    self._tables[id(value)] = table
                else:
                    self._copies[id(value)] = copy.deepcopy(value, self._copies)
            except MemoryError as error:  # the other nodes may have a copy
                raise RollbackFailed("this node lacks the memory to copy a global for an atomic command") from error
            except Exception:  # such as a connection, which belongs to the process
                self._copies[id(value)] = value

    def roll_back(self) -> None:
        self._copies |= {key: pickle.loads(table) for key, table in self._tables.items()}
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


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> NoReturn:
        raise TypeError("not a built-in value")


def _pickle_table(value: Any) -> bytes | None:
    """Pickle a large container of built-in values, which is many times as fast as `copy.deepcopy`."""
    if type(value) in (dict, list, set):
        with suppress(TypeError, RecursionError):
            stream = io.BytesIO()
            _PlainPickler(stream, 5).dump(value)
            if stream.tell() > _MIN_TABLE_BYTES:
                return stream.getvalue()
    return None
