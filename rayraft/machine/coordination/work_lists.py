"""The indexes over a ledger's work lists, which let a command ignore the lists that it does not affect."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from heapq import heappop, heappush
from typing import TypeAlias

Todo: TypeAlias = "OrderedDict[Hashable, int]"  # key -> attempt count; a plain dict is slow to pop from the front
ListNames: TypeAlias = dict[str, None]


class WorkLists:
    """Updates a ledger's ``todo`` and ``replaced``, and indexes them. It is rebuilt when the ledger is loaded.

    1. ``pending`` is the inverse of ``todo``.
    2. Every current list with a pending part is in the heap.
    3. ``_current_awaited`` holds exactly the current lists that have an awaited part.
    """

    def __init__(self, todo: dict[str, Todo], replaced: ListNames, names: Iterable[str]) -> None:
        self._todo, self._replaced = todo, replaced
        self._age = {name: age for age, name in enumerate(names)}
        self._rank = {name: rank for rank, name in enumerate(todo)}  # ascends with the position in ``todo``
        self._next_rank = len(todo)
        self._heap: list[tuple[int, str]] = []  # by age, possibly with stale entries
        self._in_heap: set[str] = set()
        self._singletons: dict[str, ListNames] = {}  # shared by the parts that are on one list only, to save memory
        self._awaited: dict[str, set[Hashable]] = {}  # by list, the parts for which workers wait
        self._current_awaited: set[str] = set()
        self.current = {name for name in self._age if name not in replaced}
        self.pending: dict[Hashable, ListNames] = {}
        self.away: dict[str, set[Hashable]] = {}  # by list, the parts that are neither pending nor done
        self.changed = {*self._age}  # the lists whose waiting workers may be due an answer
        for name, keys in todo.items():
            self._refresh(name)
            for key in keys:
                self._index(key, name)

    def make_current(self, name: str) -> None:
        self._age.setdefault(name, len(self._age))
        self._replaced.pop(name, None)
        self.current.add(name)
        self._refresh(name)

    def supersede(self, name: str) -> None:
        self._replaced[name] = None
        self.current.remove(name)
        self._refresh(name)

    def _refresh(self, name: str) -> None:
        self.changed.add(name)
        if name in self.current and name in self._todo and name not in self._in_heap:
            self._in_heap.add(name)
            heappush(self._heap, (self._age[name], name))
        if name in self.current and name in self._awaited:
            self._current_awaited.add(name)
        else:
            self._current_awaited.discard(name)

    def _index(self, key: Hashable, name: str) -> None:
        if (lists := self.pending.get(key)) is None:
            self.pending[key] = self._singletons.setdefault(name, {name: None})
        elif len(lists) == 1:
            self.pending[key] = {**lists, name: None}
        else:
            lists[name] = None

    def append(self, key: Hashable, name: str, attempts: int) -> None:
        """Make a part pending on a list."""
        if name not in self._todo:
            self._todo[name], self._rank[name] = OrderedDict(), self._next_rank
            self._next_rank += 1
            self._refresh(name)
        self._todo[name][key] = attempts
        self._index(key, name)

    def remove(self, key: Hashable) -> ListNames:
        """Remove a pending part from its lists, and return them in the order of ``todo``."""
        lists = dict.fromkeys(sorted(self.pending.pop(key), key=self._rank.__getitem__))
        for name in lists:
            del self._todo[name][key]
            if not self._todo[name]:
                del self._todo[name], self._rank[name]
        return lists

    def next_todo(self, name: str | None) -> Todo | None:
        """Return the pending parts of a list, by default of the oldest current list that has any."""
        if name is not None:
            return self._todo.get(name)
        while self._heap:
            if (oldest := self._heap[0][1]) in self.current and oldest in self._todo:
                return self._todo[oldest]
            self._in_heap.remove(heappop(self._heap)[1])
        return None

    def mark(self, key: Hashable, lists: Iterable[str], *, away: bool, awaited: bool) -> None:
        for name in lists:
            _set_membership(self.away, name, key, away)
            _set_membership(self._awaited, name, key, awaited)
            self._refresh(name)

    def is_awaited(self, name: str | None) -> bool:
        """Return whether a worker may still get a part, from the given list or from any current list."""
        return bool(self._current_awaited) if name is None else name in self._awaited

    def check(self, rebuilt: WorkLists) -> None:
        assert self.pending == rebuilt.pending, "1: each part knows its lists"
        assert self.current == rebuilt.current, "2: the current lists are known"
        assert {*self._heap} >= {*rebuilt._heap}, "2: and queued"
        assert (self.away, self._awaited) == (rebuilt.away, rebuilt._awaited), "3: each list knows its parts"
        assert self._current_awaited == self.current & self._awaited.keys(), "3: only current lists count"


def _set_membership(sets: dict[str, set[Hashable]], name: str, key: Hashable, is_member: bool) -> None:
    if is_member:
        sets.setdefault(name, set()).add(key)
    elif name in sets:
        sets[name].discard(key)
        if not sets[name]:
            del sets[name]
