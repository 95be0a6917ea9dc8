"""Copies and compares large trees of built-in values in bulk, without a Python call for each container."""

import operator
from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any, Final
from uuid import UUID

from rayraft.util.plain_trees import CONTAINER_TYPES, PLAIN_TYPES, plain_tree

MIN_TREE_LENGTH: Final = 64  # a shorter container gains too little, but the longer ones in it are still found
_LEAF_TYPES: Final = PLAIN_TYPES | {date, datetime, time, timedelta, Decimal, UUID}  # all are immutable


def containers_in(value: Any) -> list[Any] | None:
    """Return all dicts, lists and tuples of a long container, or None if it is short or holds other mutable objects."""
    if type(value) not in CONTAINER_TYPES or len(value) < MIN_TREE_LENGTH:
        return None
    tree = plain_tree(value, leaf_types=_LEAF_TYPES)
    return None if tree is None else tree.containers


class TreeSnapshot:
    """Shallow copies of the dicts and lists in some trees."""

    def __init__(self) -> None:
        self.containers: dict[int, Any] = {}  # by ID, each after a parent
        self._dicts: list[dict[Any, Any]] = []
        self._lists: list[list[Any]] = []
        self._dict_copies: list[dict[Any, Any]] = []
        self._list_copies: list[list[Any]] = []

    def add(self, value: Any) -> bool:
        """Copy a value if `containers_in` accepts it, and return whether it did."""
        containers = containers_in(value)
        if containers is None:
            return False
        self.containers.update(zip(map(id, containers), containers, strict=True))
        dicts = [each for each in containers if type(each) is dict]
        lists = [each for each in containers if type(each) is list]
        self._dicts += dicts
        self._lists += lists
        self._dict_copies += map(dict.copy, dicts)
        self._list_copies += map(list.copy, lists)
        return True

    def contents(self) -> Iterator[tuple[Any, Any]]:
        """Yield each container once, after a parent, with the content that it had."""
        copies = dict(zip(map(id, self._dicts + self._lists), self._dict_copies + self._list_copies, strict=True))
        for key, container in self.containers.items():
            yield container, copies.get(key, container)

    def has_changed(self) -> bool:
        """Compare by identity, because replacing an object with an equal one changes what the workflow shares."""
        containers, copies = self._dicts + self._lists, self._dict_copies + self._list_copies
        if [*map(len, containers)] != [*map(len, copies)] or not _have_same_items(containers, copies):
            return True
        return not _have_same_items(map(dict.values, self._dicts), map(dict.values, self._dict_copies))


def _have_same_items(containers: Iterable[Iterable[Any]], others: Iterable[Iterable[Any]]) -> bool:
    return all(map(operator.is_, chain.from_iterable(containers), chain.from_iterable(others)))
