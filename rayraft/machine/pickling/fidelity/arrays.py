"""Pickle NumPy arrays so that those that share memory still do after loading.

1. An array that fills its own allocation is written at once. Only other arrays need the `Survey`, which
   also reports the sharing that is lost.
2. A shared region is written once, and its arrays as views of it. Any other slice is written as a copy.
3. These pickles name only `numpy.ndarray` and `numpy.dtype`, which NumPy 1 and 2 have in common.
4. The arrays inside pandas objects are copies. Pandas shares memory until the first write, and does not pickle that
   bookkeeping, so a write to one restored frame would otherwise change another.
"""

import sys
from pickle import PickleBuffer
from typing import Any

from rayraft.machine.pickling.fidelity.deferred import Deferred, followed_by
from rayraft.machine.pickling.fidelity.regions import Region, address_of, allocation_of, bounds_of, bytes_at
from rayraft.machine.pickling.fidelity.survey import Survey, collect_arrays, is_plain_array

# `ndarray.resize` needs an array that owns its memory. Loading one takes a second copy, so each pickle has a budget.
OWNED_BYTES = 64 << 20
MIN_OWNED_COST = 64 << 10  # bounds the number of such arrays too


class ArrayReducer:
    """Reduces the arrays of one pickle."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._written: dict[int, Any] = {}  # the arrays of invariant 1, by the ID of their allocation
        self._in_pandas: dict[int, Any] = {}
        self._pandas_allocations: dict[int, Any] = {}  # those of the arrays written for pandas objects, by ID
        self._columns: dict[int, Any] = {}  # the arrays of pandas blocks, indexes and extension arrays, by ID
        self._owned_budget = OWNED_BYTES

    def reduce_pandas(self, obj: Any) -> Any:
        pandas = sys.modules["pandas"]
        holders = pandas.Index, pandas.api.extensions.ExtensionArray
        is_holder = isinstance(obj, holders) or type(obj).__module__.startswith("pandas.core.internals")
        copies_on_write = int(pandas.__version__.partition(".")[0]) >= 3
        reduced = obj.__reduce_ex__(5)
        return collect_arrays(
            self._unshared(reduced, {}) if is_holder and copies_on_write else reduced, self._in_pandas
        )

    def _unshared(self, part: Any, own: dict[int, Any]) -> Any:
        """Copy the arrays that another pandas object holds too (invariant 4). ``own`` has those of this one, by ID."""
        if type(part) in (tuple, list):
            return type(part)(self._unshared(each, own) for each in part)
        if type(part) is dict:
            return {key: self._unshared(each, own) for key, each in part.items()}
        if not isinstance(part, (sys.modules["numpy"].ndarray, sys.modules["pandas"].api.extensions.ExtensionArray)):
            return part
        if id(part) not in own:
            own[id(part)] = part.copy() if id(part) in self._columns else part
            self._columns[id(part)] = part
        return own[id(part)]

    def reduce(self, array: Any) -> Any:
        if id(array) in self._in_pandas:
            allocation = allocation_of(array)
            self._pandas_allocations[id(allocation)] = allocation
            if id(allocation) in self._written:
                self._survey.run()
            return self._reduce_copy(array, may_own=False)
        if not array.nbytes:
            return self._reduce_copy(array)
        if not self._survey.is_done:
            allocation = array if array.base is None else allocation_of(array)
            is_unseen = id(allocation) not in self._written and id(allocation) not in self._pandas_allocations
            if is_unseen and _fills(array, allocation):
                self._written[id(allocation)] = array
                return self._reduce_copy(array, allocation if type(allocation) is bytearray else None)
        region = self._survey.region_of(array)
        if region is None or not is_plain_array(array) or self._buffer_of(region) is array:
            return self._reduce_copy(array)
        return _with_flags(array, self.reduce_view(array, region))

    def reduce_view(self, array: Any, region: Region) -> tuple[Any, tuple[Any, ...]]:
        offset = address_of(array) - region.start
        return type(array), (array.shape, array.dtype, self._buffer_of(region), offset, array.strides)

    def _buffer_of(self, region: Region) -> Any:
        if region.buffer is None:
            written = [self._written.get(id(allocation_of(each))) for each in region.members]
            owners = [each for each in region.members if each.base is None and _fills(each, each)]
            for array in written + owners:
                if is_plain_array(array) and bounds_of(array) == (region.start, region.end):
                    region.buffer = array
                    return array
            memory = bytes_at(region.start, region.end - region.start, region.members)
            region.buffer = Deferred(type(memory), memory.shape, "B", PickleBuffer(memory))
        return region.buffer

    def _reduce_copy(self, array: Any, buffer: Any = None, *, may_own: bool = True) -> Any:
        kind, flags = type(array), array.flags
        if not is_plain_array(array) or array.nbytes <= 1:  # shorter bytes are interned, which breaks Python's pickler
            return NotImplemented if flags.writeable and array.nbytes > 1 else _with_flags(array, array.__reduce__())
        dense = array if flags.forc else array.copy("K")
        if buffer is None:
            is_exportable = flags.c_contiguous and array.dtype.kind in "biuf"
            buffer = PickleBuffer(dense if is_exportable else dense.ravel("K").view("B"))
        args = array.shape, array.dtype, buffer, 0, None if flags.c_contiguous else dense.strides
        if may_own and flags.owndata and array.nbytes <= self._owned_budget:
            self._owned_budget -= max(array.nbytes, MIN_OWNED_COST)
            return _with_flags(array, (kind.copy, (Deferred(kind, *args), "K")))
        return (kind, args) if flags.writeable else _with_flags(array, (kind, args))


def _fills(array: Any, allocation: Any) -> bool:
    """Return whether every other view of ``allocation`` can be rebuilt from ``array``."""
    flags, kind = array.flags, type(allocation)
    if not flags.forc or not (flags.writeable or kind is bytes):
        return False
    if kind is bytes or kind is bytearray:
        return bool(len(allocation) == array.nbytes)
    return kind is type(array) and bool(allocation.nbytes == array.nbytes)


def _with_flags(array: Any, reduced: Any) -> Any:
    if array.flags.writeable:
        return reduced
    return followed_by(reduced, sys.modules["numpy"].ndarray.setflags, False)
