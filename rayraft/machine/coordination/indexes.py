"""Containers that keep a command's cost independent of the number of items. They are stored as plain dicts.

A plain dict is no FIFO queue: finding its first item takes time proportional to the number of items removed before it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, MutableMapping
from typing import Any, TypeVar

Value = TypeVar("Value")


class TicketIndex(MutableMapping[str, Value]):
    """Maps tickets to values in order of assignment, and groups the tickets by a function of their values.

    The order of ``groups`` itself differs after a restart, so commands must not depend on it. Use `oldest`.
    """

    __slots__ = ("_arrivals", "_group_of", "_values", "groups")

    def __init__(self, group_of: Callable[[Value], Hashable], values: Mapping[str, Value]) -> None:
        self._group_of, self._arrivals = group_of, 0
        self._values: OrderedDict[str, Value] = OrderedDict()
        self.groups: dict[Any, OrderedDict[str, int]] = {}  # group -> ticket -> arrival number
        for ticket, value in values.items():
            self[ticket] = value

    def heads(self, groups: Iterable[Hashable]) -> list[tuple[int, str]]:
        """Return the arrival number and ticket of the oldest member of each of these groups."""
        return [next(iter(self.groups[group].items()))[::-1] for group in groups if group in self.groups]

    def oldest(self, groups: Iterable[Hashable]) -> str | None:
        """Return the oldest ticket in any of these groups."""
        return min(heads)[1] if (heads := self.heads(groups)) else None

    def __setitem__(self, ticket: str, value: Value) -> None:
        if ticket in self._values:
            del self[ticket]
        self._arrivals += 1
        self.groups.setdefault(self._group_of(value), OrderedDict())[ticket] = self._arrivals
        self._values[ticket] = value

    def __delitem__(self, ticket: str) -> None:
        group = self._group_of(self._values.pop(ticket))
        del self.groups[group][ticket]
        if not self.groups[group]:
            del self.groups[group]

    def pop(self, ticket: str, *default: Any) -> Any:
        if ticket not in self._values and default:  # the inherited method raises and catches, which is slow
            return default[0]
        value = self._values[ticket]
        del self[ticket]
        return value

    def __getitem__(self, ticket: str) -> Value:
        return self._values[ticket]

    def __contains__(self, ticket: object) -> bool:
        return ticket in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class SortedNames(dict[str, Value]):
    """A dict that can also list its keys in sorted order. Add keys only by assignment.

    The first listing builds the index, so commands pay for it only while somebody lists the keys.
    """

    _sorted: list[str] | None = None  # may contain deleted keys
    _added: list[str]  # the keys assigned since the last listing

    def __setitem__(self, name: str, value: Value) -> None:
        dict.__setitem__(self, name, value)
        if self._sorted is not None:
            self._added.append(name)
            if len(self._added) > len(self._sorted) // 16:  # sorting again is cheaper
                self._sorted = None

    def names(self, prefix: str, after: str) -> Iterator[str]:
        """Yield the keys that start with ``prefix`` and sort after ``after``."""
        if self._sorted is None or len(self._sorted) > 2 * len(self):
            self._sorted, self._added = sorted(self), []
        names = self._sorted
        while self._added:
            name = self._added.pop()
            names[bisect_left(names, name) : bisect_right(names, name)] = [name]
        for at in range(max(bisect_left(names, prefix), bisect_right(names, after)), len(names)):
            if not names[at].startswith(prefix):
                return
            if names[at] in self:
                yield names[at]


def without_indexes(fields: Iterable[Any]) -> tuple[Any, ...]:
    """Return the stored form of a primitive's fields."""
    return tuple([dict(each) if type(each) in (OrderedDict, TicketIndex) else each for each in fields])
