"""Roll back the class attributes and globals that an atomic command has changed."""

import copy
import gc
import io
import pickle
from collections.abc import Collection
from contextlib import suppress
from operator import is_
from typing import Any, NoReturn

from rayraft.machine.code.variables import CODE_TYPES, UNBOUND, Variable, one_per_attribute
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.pickling.state import RollbackFailed
from rayraft.util.plain_trees import plain_tree

_TABLE_TYPES = dict, list, set
_IMMUTABLE_CONTAINERS: frozenset[type] = frozenset({tuple, frozenset})
_MIN_TABLE_BYTES = 16 << 10  # smaller values are copied together, which keeps what they share


class VariableCheckpoint:
    """The values of some variables at one moment, with copies that show changes in place."""

    def __init__(self, variables: Collection[Variable]) -> None:
        variables = [each for each in variables if each.applies]
        self._values = [(variable, variable.read()) for variable in one_per_attribute(variables)]
        self._attribute_names = [(each.read(), set(each.read())) for each in variables if each.is_attributes]
        # By the ID of a value. What must keep its identity is its own copy.
        self._copies: dict[int, Any] = {id(each.holder): each.holder for each in variables}
        for _, value in self._values:
            if type(value) is object or issubclass(type(value), CODE_TYPES):
                self._copies[id(value)] = value
        self._tables: dict[int, bytes] = {}  # by the ID of a value; loaded only for a rollback
        for _, value in self._values:
            if id(value) in self._copies or id(value) in self._tables:
                continue
            try:
                if (flat := _copy_flat_table(value)) is not None:
                    self._copies[id(value)] = flat
                elif table := _pickle_table(value):
                    self._tables[id(value)] = table
                else:
                    self._copies[id(value)] = copy.deepcopy(value, self._copies)
            except MemoryError as error:  # the other nodes may have a copy
                raise RollbackFailed("this node lacks the memory to copy a global for an atomic command") from error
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
        if (table := self._tables.pop(id(value), None)) is not None:
            self._copies[id(value)] = value if table == _pickle_table(value) else pickle.loads(table)
        duplicate = self._copies[id(value)]
        if duplicate is value or _has_same_items(duplicate, value):
            return value
        with suppress(Exception):  # a value that cannot be hashed is not state
            if content_digest(duplicate) != content_digest(value):
                return duplicate
        return value


def _copy_flat_table(value: Any) -> Any:
    """Return a shallow copy of a container whose items cannot change, or None for any other value."""
    if type(value) not in _TABLE_TYPES:
        return None
    duplicate = value.copy()
    items = tuple(gc.get_referents(duplicate))
    return duplicate if plain_tree(items, container_types=_IMMUTABLE_CONTAINERS) else None


def _has_same_items(one: Any, other: Any) -> bool:
    """Return whether two tables hold the very same objects, which is much faster than hashing them."""
    if type(one) not in _TABLE_TYPES or type(one) is not type(other) or len(one) != len(other):
        return False
    return all(map(is_, one, other)) and (type(one) is not dict or all(map(is_, one.values(), other.values())))


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> NoReturn:
        raise TypeError("not a built-in value")


def _pickle_table(value: Any) -> bytes | None:
    """Pickle a large container of built-in values, which is many times as fast as `copy.deepcopy`."""
    if type(value) in _TABLE_TYPES:
        with suppress(TypeError, RecursionError):
            stream = io.BytesIO()
            _PlainPickler(stream, 5).dump(value)
            if stream.tell() > _MIN_TABLE_BYTES:
                return stream.getvalue()
    return None
