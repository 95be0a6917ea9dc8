"""A second pass over a state, which finds all its arrays and tensors. It runs on demand, and copies no array data."""

import sys
from bisect import bisect_right
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from rayraft.machine.pickling.fidelity.losses import SHARED_MEMORY, Report
from rayraft.machine.pickling.fidelity.regions import (
    MAX_OVERLAP_WORK,
    Region,
    allocation_of,
    bounds_of,
    bytes_at,
    shared_regions,
)
from rayraft.machine.pickling.locks import is_lock_class

# Pickles the state with a `reducer_override`, and returns a test of whether a bytearray was part of it.
type Traversal = Callable[[Callable[[Any], Any]], Callable[[bytearray], bool]]
_SKIP = tuple, ()


class Survey:
    """Lookups use addresses, because ``__getstate__`` may create new views in each pass."""

    def __init__(self, traverse: Traversal, report: Report) -> None:
        self.is_done = False
        self._traverse = traverse
        self._report = report
        self._arrays: list[Any] = []
        self._in_pandas: dict[int, Any] = {}
        self._in_indexes: dict[int, Any] = {}
        self._tensors: dict[int, list[Any]] = {}  # by the address of their storage
        self._sliced_storages: set[int] = set()
        self._regions: list[Region] = []

    def region_of(self, array: Any) -> Region | None:
        self.run()
        return _find(self._regions, array)

    def has_only_small_slices(self, storage: Any) -> bool:
        """Return whether the tensors of a storage leave most of it unused, and overlap nothing."""
        self.run()
        memory = exported_memory(storage)
        return storage.data_ptr() in self._sliced_storages and (memory is None or self.region_of(memory) is None)

    def run(self) -> None:
        """Find the arrays that share memory, once, and report those that will not share it after loading."""
        if self.is_done:
            return
        self.is_done = True
        is_in_state = self._traverse(self._visit)
        plain, others = [], []
        for array in self._arrays:
            if is_plain_array(array) and id(array) not in self._in_pandas:
                plain.append(array)
            else:
                others.append(array)
        buffers = {id(each): each for each in map(allocation_of, plain) if type(each) is bytearray}
        held = [sys.modules["numpy"].frombuffer(each, "B") for each in buffers.values() if is_in_state(each)]
        for address, tensors in self._tensors.items():
            storages = {storage._cdata: storage for storage in (each.untyped_storage() for each in tensors)}
            plain += [memory for memory in map(exported_memory, storages.values()) if memory is not None]
            if _are_small_slices(tensors):
                self._sliced_storages.add(address)
        self._regions = shared_regions(plain + held)
        for array in held:
            if (region := _find(self._regions, array)) is not None:
                region.buffer = allocation_of(array)
        if others:
            self._report_lost_sharing(plain + held, others)

    def _report_lost_sharing(self, plain: list[Any], others: list[Any]) -> None:
        """Report the arrays that overlap one of the ``others``, which are pickled as copies.

        Nothing is lost between pandas objects, which copy on write, or with an index, which is immutable. Nor is
        anything lost between read-only arrays.
        """
        plain_ids = set(map(id, plain))
        indexed = {bounds_of(each) for each in self._in_indexes.values() if each.nbytes}
        overlap = sys.modules["numpy"].may_share_memory
        for region in shared_regions(plain + others):
            members = [each for each in region.members if bounds_of(each) not in indexed]
            copied = [each for each in members if id(each) not in plain_ids]
            for array in members:
                if id(array) in self._in_pandas:
                    continue
                partners = (each for each in copied if each is not array)
                changing = (each for each in partners if each.flags.writeable or array.flags.writeable)
                if any(overlap(array, each, MAX_OVERLAP_WORK) for each in changing):
                    self._report(array, SHARED_MEMORY)

    def _visit(self, obj: Any) -> Any:
        kind = type(obj)
        if is_subclass(kind, "numpy", "ndarray"):
            if obj.nbytes:
                self._arrays.append(obj)
            return NotImplemented if obj.dtype.hasobject else _SKIP
        if is_subclass(kind, "torch", "Tensor"):
            if is_dense_tensor(obj):
                self._tensors.setdefault(obj.untyped_storage().data_ptr(), []).append(obj)
            return tuple, ([vars(obj), obj.grad if obj.is_leaf else None],)
        if is_pandas_class(kind):
            if is_subclass(kind, "pandas", "Index"):
                self._collect_index_arrays(obj)
            return collect_arrays(obj.__reduce_ex__(5), self._in_pandas)
        return _SKIP if is_lock_class(kind) else NotImplemented

    def _collect_index_arrays(self, index: Any) -> None:
        """An index holds its values directly, or in an extension array."""
        if is_subclass(type(index), "pandas", "MultiIndex") or is_subclass(type(index), "pandas", "RangeIndex"):
            return  # the first consists of other indexes, and the second has no array
        collect_arrays(index.array.__reduce_ex__(5), self._in_indexes)


def _find(regions: list[Region], array: Any) -> Region | None:
    if not regions:
        return None
    start, end = bounds_of(array)
    position = bisect_right(regions, start, key=lambda region: region.start)
    return regions[position - 1] if position and end <= regions[position - 1].end else None


def _are_small_slices(tensors: list[Any]) -> bool:
    if 2 * sum(each.nbytes for each in tensors) >= tensors[0].untyped_storage().nbytes():
        return False
    extents = []
    for each in tensors:
        last = sum((length - 1) * stride for length, stride in zip(each.shape, each.stride(), strict=True))
        extents.append((each.data_ptr(), each.data_ptr() + (last + 1) * each.element_size()))
    return all(one[1] <= other[0] for one, other in pairwise(sorted(extents)))


def is_subclass(cls: type, module: str, name: str) -> bool:
    """Like `issubclass`, without importing the module."""
    return module in sys.modules and issubclass(cls, getattr(sys.modules[module], name, ()))


def is_plain_array(array: Any) -> bool:
    """Return whether an array is fully described by its bytes, dtype and layout."""
    return type(array) is sys.modules["numpy"].ndarray and not array.dtype.hasobject


def is_dense_tensor(tensor: Any) -> bool:
    torch = sys.modules["torch"]
    is_wrapper = type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if is_wrapper or torch.nn.parameter.is_lazy(tensor):
        return False
    return bool(tensor.is_cpu and tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested))


def exported_memory(storage: Any) -> Any:
    """Return a storage as an array if NumPy may share it, which PyTorch records by making it non-resizable."""
    if storage.resizable() or storage.device.type != "cpu" or not storage.nbytes() or "numpy" not in sys.modules:
        return None
    return bytes_at(storage.data_ptr(), storage.nbytes(), storage)


def is_pandas_class(cls: type) -> bool:
    return str(cls.__module__).partition(".")[0] == "pandas" and not issubclass(cls, type)


def collect_arrays(reduced: Any, arrays: dict[int, Any]) -> Any:
    """Add the arrays in a pandas object's reduce tuple to ``arrays``, by ID, and return the tuple."""
    parts, seen = [reduced], set()
    for part in parts:  # grows during iteration
        if isinstance(part, sys.modules["numpy"].ndarray):
            arrays[id(part)] = part
        elif type(part) in (tuple, list, dict) and id(part) not in seen:
            seen.add(id(part))
            parts.extend(part.values() if type(part) is dict else part)
    return reduced
