"""Find the NumPy arrays that share memory, by address."""

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import combinations
from types import SimpleNamespace
from typing import Any

MAX_EXACT_MEMBERS = 32  # comparing all pairs is quadratic, so a larger region counts as shared
MAX_OVERLAP_WORK = 10_000  # candidate solutions for `numpy.may_share_memory`, which then assumes an overlap


@dataclass(slots=True)
class Region:
    """A range of addresses, and the arrays in it."""

    start: int
    end: int
    members: list[Any]
    buffer: Any = None  # what is pickled for the whole range

    def is_shared(self) -> bool:
        """Return whether any elements overlap. The columns of a matrix interleave, but do not overlap."""
        members, overlap = self.members, sys.modules["numpy"].may_share_memory
        if len(members) > MAX_EXACT_MEMBERS or sum(each.nbytes for each in members) > self.end - self.start:
            return True
        return any(overlap(one, other, MAX_OVERLAP_WORK) for one, other in combinations(members, 2))


def shared_regions(arrays: Iterable[Any]) -> list[Region]:
    regions: list[Region] = []
    for (start, end), array in sorted(((bounds_of(each), each) for each in arrays), key=lambda pair: pair[0]):
        if regions and start < regions[-1].end:
            regions[-1].end = max(regions[-1].end, end)
            regions[-1].members.append(array)
        else:
            regions.append(Region(start, end, [array]))
    return [region for region in regions if region.is_shared()]


def address_of(array: Any) -> int:
    return int(array.ctypes.data)


def bounds_of(array: Any) -> tuple[int, int]:
    first = address_of(array)
    if array.flags.forc:
        return first, first + array.nbytes
    spans = [(length - 1) * stride for length, stride in zip(array.shape, array.strides, strict=True)]
    return first + sum(min(span, 0) for span in spans), first + sum(max(span, 0) for span in spans) + array.itemsize


def bytes_at(start: int, size: int, owner: Any) -> Any:
    """Return an array over memory that ``owner`` keeps alive."""
    interface = {"version": 3, "typestr": "|u1", "shape": (size,), "data": (start, False)}
    return sys.modules["numpy"].asarray(SimpleNamespace(__array_interface__=interface, owner=owner))


def allocation_of(array: Any) -> Any:
    """Return the object that owns an array's memory."""
    while (base := array.obj if type(array) is memoryview else getattr(array, "base", None)) is not None:
        array = base
    return array
