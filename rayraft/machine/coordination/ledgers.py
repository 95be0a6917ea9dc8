"""The progress ledgers of batch jobs: which parts are done, and which workers hold the others."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from rayraft.machine.coordination.indexes import TicketIndex, without_indexes
from rayraft.machine.coordination.part_keys import keys_and_value, lacks_value, part_key
from rayraft.machine.coordination.places import process_of
from rayraft.machine.coordination.retries import Retrying
from rayraft.machine.coordination.work_lists import ListNames, Todo, WorkLists

if TYPE_CHECKING:
    from rayraft.machine.coordination.coordinator import Coordinator

Part: TypeAlias = tuple[Hashable, int]  # (key, attempt count)
SHARED: Final = ""  # the default work list, also used for parts that are added individually
Worker: TypeAlias = tuple[float | None, str | None, int | None]  # (TTL, work list, failure limit)
PATIENCE: Final = 8  # failures after which workers stop waiting for a part, though it is still retried


class PartValues(Retrying, kw_only=True):
    """Keeps the value that a worker gets for each unfinished part that is not its own `part_key`."""

    values: dict[Hashable, Any] = {}

    def _keep_value(self, key: Hashable, value: Any) -> None:
        if value is not key:
            self.values[key] = value

    def _id_and_value(self, item: Any) -> tuple[Any, Any]:
        value = self.values.get(item, item)
        return value, value


class Ledger(PartValues, dict=True):
    """The parts of one batch job.

    Each client has a work list of the parts that it needs done. Several lists can exist at once.

    1. A part is pending, held by one ticket, backing off, dead-lettered or done. Its state is the same in all lists.
    2. A worker with a list gets only the parts on that list. A released part is retried after all others.
    3. Workers wait only while a part that they could get is in progress or backing off, and has not failed too often.
    4. A worker without a list gets parts from every list that is not superseded. A newer list supersedes those with
       which it shares a part.
    5. Only unfinished parts have an entry in ``values``.
    """

    doing: TicketIndex[Part] = {}  # type: ignore[assignment]  # by ticket
    done: dict[Hashable, str | None] = {}  # part -> its `_newest` list
    todo: dict[str, Todo] = {}  # by list
    workers: TicketIndex[Worker] = {}  # type: ignore[assignment]  # waiting workers
    away: dict[Hashable, tuple[int, ListNames]] = {}  # neither pending nor done: (attempt count, lists)
    replaced: dict[str, None] = {}  # superseded lists
    sizes: dict[str, int] = {}  # the number of parts in each list

    def __post_init__(self) -> None:
        self.doing, self.workers = TicketIndex(itemgetter(0), self.doing), TicketIndex(itemgetter(1), self.workers)
        self.todo = {name: OrderedDict(todo) for name, todo in self.todo.items()}
        self.away = {key: (begun, dict.fromkeys(lists)) for key, (begun, lists) in self.away.items()}
        self._index = self._build_index()

    def _build_index(self) -> WorkLists:
        index = WorkLists(self.todo, self.replaced, self.sizes)
        for key, (_, lists) in self.away.items():
            index.mark(key, lists, away=True, awaited=self._is_awaited(key))
        return index

    def _key_and_value(self, sent: Any) -> tuple[Hashable, Any]:
        """Return the key of a part from a client, and its value. A known part keeps its key when a class is renamed."""
        keys, value = keys_and_value(sent)
        if len(keys) == 1:
            return keys[0], value
        known = (key for parts in (self.done, self.away, self._index.pending) for key in keys if key in parts)
        return next(known, keys[0]), value

    # --- work lists ---------------------------------------------------------------------------------------------------

    def plan(self, keys: list[Hashable], name: str, size: int | None, coord: Coordinator) -> None:
        """Add a batch job's unfinished work items to a work list. For a new list, ``size`` is its total length."""
        index, added = self._index, 0
        index.make_current(name)
        for key, value in map(self._key_and_value, keys):
            lists = self._lists_with(key)
            if lists and size is not None:
                for each in sorted((lists.keys() & index.current) - {name}):
                    index.supersede(each)
            if key in self.done:
                self.done[key] = self._newest([*lists, name])
                continue
            self._keep_value(key, value)
            if name in lists:
                continue
            added += 1
            if key in self.away:
                lists[name] = None
                index.mark(key, [name], away=True, awaited=self._is_awaited(key))
            else:
                index.append(key, name, self.todo[next(iter(lists))][key] if lists else 0)
        self.sizes[name] = self.sizes.get(name, 0) + added if size is None else size
        self._hand_out(coord)

    def _lists_with(self, key: Hashable) -> ListNames:
        if key in self.done:
            return {self.done[key] or SHARED: None}
        return self.away[key][1] if key in self.away else self._index.pending.get(key, {})

    def _newest(self, lists: Iterable[str]) -> str:
        """Return the list that the next one with the same part must supersede. It has superseded the others."""
        return max(lists, key=lambda name: (name in self._index.current, name != SHARED))

    def _lists(self, name: str | None) -> set[str]:
        """Return the work lists that a worker takes items from: ``name``, or all current lists if it is None."""
        return self._index.current if name is None else {name}

    def _is_awaited(self, key: Hashable) -> bool:
        """Return whether workers wait for a part that is neither pending nor done."""
        return key not in self.aside and (key not in self.resting or self.failures[key][0] < PATIENCE)

    # --- taking parts -------------------------------------------------------------------------------------------------

    def take(
        self,
        ticket: str,
        ttl: float | None,
        wait: bool,
        coord: Coordinator,
        limit: int | None = None,
        name: str | None = None,
    ) -> list[Any] | bool | None:
        """Claim a work item. Return it with its attempt count, None if the caller must wait, or False if there
        is none.
        """
        worker = ttl, name, limit
        if (part := self._give(ticket, worker, coord)) is not None:
            return part
        if not wait or not self._index.is_awaited(name):
            return False
        self.workers[ticket] = worker
        return None

    def _give(self, ticket: str, worker: Worker, coord: Coordinator) -> list[Any] | None:
        ttl, name, limit = worker
        todo = self._index.next_todo(name)
        if todo is None:
            return None
        key, begun = next(iter(todo.items()))
        self._take_out(key, begun + 1)
        self.doing[ticket] = key, begun + 1
        if limit:
            self.limits[ticket] = limit
        coord.begin(ticket, ttl)
        return [self.values.get(key, key), begun + 1]

    def _take_out(self, key: Hashable, begun: int) -> None:
        lists = self._index.remove(key)
        self.away[key] = begun, lists
        self._index.mark(key, lists, away=True, awaited=True)

    def move_to_front(self, name: Any, ticket: str) -> bool:
        key, _ = self._key_and_value(name)
        if self._end_own_backoff(key, ticket):
            self._come_back(key)
        lists = self._index.pending.get(key, {})
        for each in lists:
            self.todo[each].move_to_end(key, last=False)
        return bool(lists)

    def _come_back(self, key: Hashable, *, first: bool = False) -> None:
        begun, lists = self.away.pop(key)
        self._index.mark(key, lists, away=False, awaited=False)
        for name in lists:
            self._index.append(key, name, begun)
            if first:
                self.todo[name].move_to_end(key, last=False)

    def _hand_out(self, coord: Coordinator) -> None:
        """Give each waiting worker a work item, or notify it that none remain."""
        changed, self._index.changed = self._index.changed, set()
        if not self.workers:
            return
        heads = sorted(self.workers.heads([None, *changed]))
        while heads:
            _, ticket = heappop(heads)
            _, name, _ = worker = self.workers[ticket]
            if (part := self._give(ticket, worker, coord)) is not None:
                del self.workers[ticket]
                coord.tell(ticket, part)
                for head in self.workers.heads([name]):
                    heappush(heads, head)
            elif not self._index.is_awaited(name):
                for each in [*self.workers.groups[name]]:
                    del self.workers[each]
                    coord.tell(each, False)
                    coord.end(each)

    # --- finishing parts ----------------------------------------------------------------------------------------------

    def finish(self, ticket: str, coord: Coordinator) -> bool:
        """Mark the caller's work item as done. Return False if the caller no longer holds it."""
        part = self.doing.pop(ticket, None)
        if part is None:
            return False
        self.limits.pop(ticket, None)
        self._mark_done(part[0])
        coord.end(ticket)
        self._hand_out(coord)
        return True

    def _mark_done(self, key: Hashable) -> None:
        _, lists = self.away.pop(key)
        self._index.mark(key, lists, away=False, awaited=False)
        self.done[key] = self._newest(lists)
        self.values.pop(key, None)
        self.failures.pop(key, None)

    def leave(self, ticket: str, coord: Coordinator, error: str | None = None, *, begun: bool = True) -> None:
        if (part := self.doing.pop(ticket, None)) is not None:
            key, times = part
            if not begun:
                self.away[key] = times - 1, self.away[key][1]
            if error is None or self._set_back(key, ticket, error):
                self._come_back(key, first=not begun)
            elif not self._is_awaited(key):
                self._index.mark(key, self.away[key][1], away=True, awaited=False)
        self.limits.pop(ticket, None)
        self.workers.pop(ticket, None)
        coord.end(ticket)
        self._hand_out(coord)

    def wake(self, coord: Coordinator) -> None:
        for key in self._rested():
            self._come_back(key)
        self._hand_out(coord)

    # --- user operations ----------------------------------------------------------------------------------------------

    def drop(self, key: Hashable, coord: Coordinator) -> bool:
        """Skip a work item by marking it as done, and notify its worker. Return whether it was unfinished."""
        key, _ = self._key_and_value(key)
        if key in self.away:
            self._clear(key)
            for ticket in [*self.doing.groups.get(key, ())]:
                del self.doing[ticket]
                self.limits.pop(ticket, None)
                coord.tell(ticket, None)
                coord.end(ticket)
        elif key in self._index.pending:
            self._take_out(key, 0)
        else:
            return False
        self._mark_done(key)
        self._hand_out(coord)
        return True

    def retry(self, keys: Sequence[Hashable], name: str | None, coord: Coordinator) -> int:
        """Requeue parts that are done, backing off or dead-lettered. Return how many were requeued.

        Without ``keys``, requeue all failed parts. ``name`` is the caller's work list.
        """
        found = 0
        for key, value in map(self._key_and_value, keys or self._failed()):
            if key in self.done and not (value is key and lacks_value(key)):
                self._keep_value(key, value)
                lists = dict.fromkeys([self.done.pop(key) or SHARED, name or SHARED])
                self.away[key] = 0, lists
                for each in lists:
                    if each not in self.sizes:
                        self.sizes[each] = 0
                        self._index.make_current(each)
            elif key not in self.resting and key not in self.aside:
                continue
            self._clear(key)
            self._come_back(key)
            found += 1
        self._hand_out(coord)
        return found

    def waits(self, ticket: str) -> bool:
        return ticket in self.workers

    def answer(self, ticket: str) -> Any:
        part = self.doing.get(ticket)
        return None if part is None else [self.values.get(part[0], part[0]), part[1]]

    def counts(self, name: str | None) -> dict[str, int]:
        """Return the number of work items in each state, for one work list or for all current lists."""
        lists = self._lists(name)
        todo = {key for each in lists for key in self.todo.get(each, ())}
        away = {key for each in lists for key in self._index.away.get(each, ())}
        resting, aside = (sum(key in state for key in away) for state in (self.resting, self.aside))
        # A held part counts even if its list is superseded.
        doing = len(self.doing) if name is None else len(away) - resting - aside
        found = {"todo": len(todo) + resting, "doing": doing}
        found["done"] = len(self.done) if name is None else max(0, self.sizes.get(name, 0) - len(todo) - len(away))
        return {**found, "failed": aside} if aside else found

    def summary(self) -> dict[str, Any]:
        return {**self.counts(None), "workers": [process_of(ticket) for ticket in self.doing]}

    def dump(self) -> tuple[Any, ...]:
        todo = {name: dict(todo) for name, todo in self.todo.items()}
        away = {key: (begun, tuple(lists)) for key, (begun, lists) in self.away.items()}
        return without_indexes(
            todo if each is self.todo else away if each is self.away else each for each in super().dump()
        )

    @classmethod
    def load(cls, values: tuple[Any, ...]) -> Ledger:
        if len(values) == 4:  # the first stored format: one list, and only a TTL per worker
            doing, done, todo, ttls = values
            workers = {ticket: (ttl, None, None) for ticket, ttl in ttls.items()}
            away = {key: (begun, (SHARED,)) for key, begun in doing.values()}
            sizes = {SHARED: len(todo) + len(away) + len(done)}
            values = doing, done, {SHARED: todo} if todo else {}, workers, away, {}, sizes
        made: Ledger = super().load(values)
        if len(values) <= cls.__struct_fields__.index("values"):
            made._replace_parts_with_keys()
        return made

    def _replace_parts_with_keys(self) -> None:
        """Migrate a ledger that is keyed by the parts themselves. Unequal parts stay distinct."""
        keys: dict[Hashable, Hashable] = {}
        used: set[Hashable] = set()
        for part in dict.fromkeys(chain(self.done, self.away, *self.todo.values())):
            key = part_key(part)
            key = keys[part] = (key, "duplicate", len(used)) if key in used else key
            used.add(key)
            if part not in self.done:
                self._keep_value(key, part)

        def by_key(parts: dict[Any, Any]) -> Any:
            return {keys[part]: value for part, value in parts.items()}

        self.todo = {name: OrderedDict(by_key(todo)) for name, todo in self.todo.items()}
        for field in "done", "away", "aside", "failures", "resting":
            setattr(self, field, by_key(getattr(self, field)))
        self.deadlines = [(due, turn, keys.get(part)) for due, turn, part in self.deadlines]
        self.doing.update({ticket: (keys[part], begun) for ticket, (part, begun) in self.doing.items()})
        self._index = self._build_index()

    def check(self) -> None:
        super().check()
        todo = {key for each in self.todo.values() for key in each}
        doing = [key for key, _ in self.doing.values()]
        assert sorted(map(repr, self.away)) == sorted(map(repr, [*doing, *self.resting, *self.aside])), "1: one state"
        assert len(todo | self.away.keys() | self.done.keys()) == len(todo) + len(self.away) + len(self.done), "1: one"
        assert self.values.keys() <= todo | self.away.keys(), "5: only unfinished parts have values"
        assert all(self.todo.values()), "2: no list without a part"
        self._index.check(self._build_index())
        for _, name, _ in self.workers.values():
            assert self._index.is_awaited(name), "3: for a reason"
            assert not any(each in self.todo for each in self._lists(name)), "3: nobody waits for what is there"
