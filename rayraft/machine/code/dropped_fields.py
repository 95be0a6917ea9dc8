"""Keep the values that a caller's older class drops from a result, and send them back with the same object.

An object with a ``__dict__`` carries a field that its class does not know. One with slots has no room for it, so the
value waits here while the object is in use. Otherwise writing the object back would reset the field to its default.
"""

import sys
import weakref
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

from rayraft.machine.code.callers import fields_at_risk
from rayraft.machine.code.outlines import Outline, outline_of
from rayraft.machine.pickling.arguments import PICKLE_PROTOCOL, ValuePickler
from rayraft.machine.pickling.buffer_streams import Part
from rayraft.machine.pickling.unpickling import LOADS_OVERRIDE, ResultUnpickler, loads_with_unpickler

type Values = dict[str, Any] | list[Any]  # by name or by position, as in the object's state


class _DroppedValues:
    """The dropped values of each object, by its ID, because equal objects may have come from different rows."""

    def __init__(self) -> None:
        self.by_id: dict[int, Values] = {}
        self._references: dict[int, weakref.ref[Any]] = {}
        self._pinned: dict[int, Any] = {}  # objects that allow no weak reference, so that their IDs are not reused
        self._release_at = 0

    def add(self, obj: Any, values: Values) -> None:
        key = id(obj)
        self.by_id[key] = values
        try:
            self._references[key] = weakref.ref(obj, lambda _: self._forget(key))
        except TypeError:
            self._pinned[key] = obj

    def release_unused(self) -> None:
        """Forget the objects that only the pins keep alive. Waiting until they double keeps the total time linear."""
        if len(self._pinned) < self._release_at:
            return
        probe = {0: object()}
        obj = probe.get(0)
        unused = sys.getrefcount(obj)
        for key in [*self._pinned]:  # an object comes before its parts, so forgetting it releases them in this pass
            obj = self._pinned.get(key)  # holding it keeps another thread from reusing the ID meanwhile
            if sys.getrefcount(obj) <= unused:
                self._forget(key)
        self._release_at = 2 * len(self._pinned)

    def _forget(self, key: int) -> None:
        for table in (self.by_id, self._references, self._pinned):
            table.pop(key, None)


_dropped = _DroppedValues()


class _ListingUnpickler(ResultUnpickler):
    """Fills ``objects`` with every object and container of a result, in the order of the pickle."""

    def __init__(self, objects: list[Any], data: bytes | list[Part]) -> None:
        super().__init__(data)
        self._objects = objects

    def _load_value(self) -> Any:
        value = super()._load_value()
        self._objects[:] = self.memo.copy().values()
        return value


def keep_dropped_fields(result: Any, pickled: bytes | list[Part], versions: Iterable[tuple[type, Outline]]) -> Any:
    """Return ``result``, or an equal one whose objects go back with the fields of the group's ``versions``."""
    at_risk = {id(cls): fields for cls, theirs in versions if (fields := fields_at_risk(cls, theirs))}
    if not at_risk or LOADS_OVERRIDE.get() is not None:  # an override has its own copies of the classes
        return result
    _dropped.release_unused()
    memo: list[Any] = []
    result = loads_with_unpickler(pickled, partial(_ListingUnpickler, memo), is_plain=False)
    for obj, state in pairwise(memo):  # a pickle has each object just before the dict or list with its state
        cls = type(obj)
        if id(cls) in at_risk and (values := _values_of(at_risk[id(cls)], state, outline_of(cls).positions)):
            _dropped.add(obj, values)
            ValuePickler.dispatch_table[cls] = _reduce_with_dropped
    return result


def _values_of(fields: list[str], state: Any, known: Sequence[str]) -> Values:
    if type(state) is dict:
        return {name: state[name] for name in fields if name in state}
    is_positional = type(state) is list and len(state) == len(known) + len(fields)
    return state[len(known) :] if is_positional else []


def _reduce_with_dropped(obj: Any) -> Any:
    make, arguments, state, *items = obj.__reduce_ex__(PICKLE_PROTOCOL)
    match state, _dropped.by_id.get(id(obj)):
        case (dict(), dict() as values):
            state = values | state
        case (list(), list() as values):
            state = state + values
        case ((attributes, dict() as slots), dict() as values):  # the state of a class without ``__getstate__``
            state = attributes, values | slots
    return make, arguments, state, *items
